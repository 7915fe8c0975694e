"""One `rostra lock` or `consul lock` on every host, all contending for the same lock.

The holder's program also takes a `flock` on a shared file, so the kernel detects two programs that run at once. While a
holder's host is the victim of a fault, only the lock command itself stops the program. `rostra lock` runs it under
drawn wrappers; `consul lock` would lose track of it.
"""

import asyncio
import random
import signal
import subprocess
import time
from pathlib import Path

from tests.support.isolation import inside
from tests.support.nodes import HTTP
from tests.support.processes import ROSTRA, Process, die_with_parent, eventually, send
from tests.support.wrappers import WRAPPERS
from tests.torture.hosts import Host, TortureCluster

ALONE = "the only holder"
OVERLAP = "a second holder"
HOLD_S = (1.0, 3.0)
POLL_S = 0.1
EXIT_S = 20.0
#: A program may need up to 5 s to stop.
STOPPING_S = 2
WRAPPERS_MAX = 3
#: Covers a lost session and its closed lock.
NEXT_HOLDER_S = 40.0


def holder_program(witness: Path) -> list[str]:
    """Return a command that prints ALONE or OVERLAP, and then runs until `STOPPING_S` after SIGTERM."""
    script = f"""
        exec 9>"$0"
        sleep 600 9>&- &
        trap "kill $!; sleep {STOPPING_S}; exit" TERM
        if flock --nonblock 9; then echo {ALONE}; else echo {OVERLAP}; fi
        wait
    """
    return ["sh", "-c", script, str(witness)]


class Locks:
    def __init__(self, cluster: TortureCluster, rng: random.Random, *, consul: str = "") -> None:
        """`consul` is the path of the real Consul, whose `lock` then makes up a third of the contenders."""
        self._cluster = cluster
        self._rng = rng
        self._consul = consul
        self._contenders: dict[Host, Process] = {}
        self.witness = cluster.directory / "lock-witness"
        self.holder: Host | None = None
        self.acquisitions = 0
        self.losses = 0
        self.violations: list[str] = []

    async def run(self) -> None:
        """Contend until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for host in self._cluster.hosts.values():
                tasks.create_task(self._contend(host, random.Random(self._rng.random())))

    def wait_for_next_holder(self) -> None:
        """Block until the lock is acquired again, which may take a session's TTL and a lock delay. Raises NotYet."""
        before = self.acquisitions
        eventually("the lock is acquired again", lambda: self.acquisitions > before, NEXT_HOLDER_S)

    def keep_holder(self) -> Host | None:
        """Return the current holder, if any, which then keeps the lock until its host's `busy` is reset."""
        holder = self.holder
        if holder is not None:
            holder.busy = True
        return holder

    def kill(self, host: Host) -> None:
        """Kill a host's contender and its program, as a power failure does."""
        process = self._contenders.get(host)
        if process is not None and process.popen.poll() is None:
            for pid in process.tree():
                send(pid, signal.SIGKILL)

    def _command(self, host: Host, rng: random.Random) -> list[str]:
        is_consul = self._consul and rng.random() < 1 / 3
        wrappers = [] if is_consul else rng.choices(list(WRAPPERS.values()), k=rng.randint(0, WRAPPERS_MAX))
        return [
            *inside(host.namespace),
            *([self._consul] if is_consul else ROSTRA),
            *("lock", f"-http-addr={host.address}:{HTTP}", "-shell=false", "lock"),
            *(word for wrapper in wrappers for word in wrapper),
            *holder_program(self.witness),
        ]

    async def _contend(self, host: Host, rng: random.Random) -> None:
        env = {"CONSUL_HTTP_TOKEN": host.token}
        while True:
            process = self._cluster.processes.start(self._command(host, rng), env=env, preexec_fn=die_with_parent)
            self._contenders[host] = process
            try:
                if await self._acquire(host, process):
                    await self._hold(host, process, rng.uniform(*HOLD_S))
            finally:
                process.send(signal.SIGTERM)
                await asyncio.to_thread(self._wait_for_exit, process)
            await asyncio.sleep(rng.uniform(*HOLD_S))

    async def _acquire(self, host: Host, process: Process) -> bool:
        while True:
            has_exited = process.popen.poll() is not None
            output = process.log
            if OVERLAP in output:
                self.violations.append(f"the lock had two running holders; the second was at {host.name}")
            if ALONE in output or OVERLAP in output:
                self.acquisitions += 1
                return True
            if has_exited:
                return False
            await asyncio.sleep(POLL_S)

    async def _hold(self, host: Host, process: Process, hold_s: float) -> None:
        self.holder = host
        until = time.monotonic() + hold_s
        while (host.busy or time.monotonic() < until) and process.popen.poll() is None:
            await asyncio.sleep(POLL_S)
        if "Lock lost" in process.log:
            self.losses += 1
        if self.holder is host:
            self.holder = None

    def _wait_for_exit(self, process: Process) -> None:
        """`consul lock` ignores SIGTERM while it waits for a response, which a silent agent never sends."""
        try:
            process.popen.wait(EXIT_S)
        except subprocess.TimeoutExpired:
            process.kill_tree()
