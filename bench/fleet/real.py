"""The stage with real processes: the servers, and simulated agents in `worker.py` processes.

`__main__.py` has put this process into its own namespaces, so it may change addresses, the firewall and mounts.
"""

import json
import math
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import Any

from bench.fleet.layout import Layout, address_of
from bench.fleet.stage import Used
from bench.fleet.tokens import MANAGEMENT, SERVER_SETTINGS, token_of
from bench.processes import ENVIRONMENT, Failure, Fleet, Node, eventually, rss_mb
from bench.raft.writes import Line
from rostra.wire.caller import Caller
from rostra.wire.codec import encode_value
from tests.support.slow_sync import SlowSync, compiled

#: The number of agents per process that enroll, or fetch their first results, at a time.
GENTLY = 4


@contextmanager
def real_stage(layout: Layout, per_process: int, *, has_slow_disks: bool = False) -> Iterator[Real]:
    servers = Servers(layout)
    if has_slow_disks:
        servers.add_slow_disks()
    with servers as fleet:
        stage = Real(layout, fleet)
        try:
            if layout.has_acls:
                stage.create_tokens()
            stage.spawn(math.ceil(layout.agents / per_process))
            yield stage
        finally:
            for worker in stage.workers:
                worker.kill()
                worker.wait()


class Servers(Fleet):
    """The voters and read replicas of a layout."""

    def __init__(self, layout: Layout) -> None:
        super().__init__(servers=layout.voters, clients=0, keep=True, extra=SERVER_SETTINGS if layout.has_acls else {})
        self.disks: dict[str, SlowSync] = {}
        self._voters = self.servers
        self._replicas = layout.servers[layout.voters :]
        own = ("-node=", "-bind=", "-client=", "-data-dir=", "-bootstrap-expect=")
        common = [argument for argument in self["s1"].arguments if not argument.startswith(own)]
        for number, name in enumerate(self._replicas, layout.voters + 1):
            address = f"127.0.2.{number}"
            data_dir = self.directory / name
            arguments = [f"-node={name}", f"-bind={address}", f"-client={address}", f"-data-dir={data_dir}"]
            self.nodes[name] = Node(name, address, True, self.directory, [*arguments, *common, "-non-voting-server"])

    def add_slow_disks(self) -> None:
        """Give each server a disk that a scenario can slow down. Call this before the servers start."""
        library = compiled(self.directory)
        if library is None:
            raise Failure("a slow disk needs a C compiler")
        for name, node in self.nodes.items():
            self.disks[name] = SlowSync(library, self.directory / f"{name}.disk")
            node.environment = node.environment | self.disks[name].env

    def settle(self, within_s: float = 60.0) -> None:
        leader = eventually("a leader", within_s, lambda: self.leader(self._voters))
        for name in self._replicas:
            admit = partial(leader.ask, "POST", f"/v1/operator/raft/peer?name={name}")
            eventually(f"{name} is admitted", within_s, lambda admit=admit: admit()[0] == 200, every_s=0.5)
        super().settle(within_s)


class Real:
    """A `Stage` of real processes and sockets."""

    now = staticmethod(time.monotonic)
    sleep = staticmethod(time.sleep)

    def __init__(self, layout: Layout, fleet: Fleet) -> None:
        self.layout = layout
        self.fleet = fleet
        self.servers = list(fleet.nodes)
        self.workers: list[subprocess.Popen[str]] = []
        self._operator = Caller(MANAGEMENT if layout.has_acls else "").packed()
        self._log = fleet.directory / "agents.log"

    def create_tokens(self) -> None:
        with self._line(eventually("a leader", 30, self.fleet.leader).name) as line:
            for agent in range(self.layout.agents):
                kind, args = encode_value(token_of(self.layout, agent))
                line.ask("write", ("tokens", agent + 1, agent + 1), kind, args, self._operator)

    def spawn(self, processes: int) -> None:
        # Agents have disks of their own: their syncs must not wait with those of the servers.
        keys = self.fleet.directory / "agents"
        keys.mkdir()
        _run("mount", "-t", "tmpfs", "agents", str(keys))
        for first in range(processes):
            with open(self._log, "a") as log:
                command = [sys.executable, "-m", "bench.fleet.worker"]
                pipe = subprocess.PIPE
                worker = subprocess.Popen(
                    command, stdin=pipe, stdout=pipe, stderr=log, text=True, env=ENVIRONMENT, start_new_session=True
                )
            self.workers.append(worker)
            given = {
                "layout": asdict(self.layout),
                "numbers": list(range(first, self.layout.agents, processes)),
                "config_file": str(self.fleet.directory / "agents.json"),
                "directory": str(keys),
                "joins": [node.address for node in self.fleet.servers],
            }
            print(json.dumps(given), file=worker.stdin, flush=True)

    def populate(self) -> None:
        self.tell("start", at_once=GENTLY)
        self.tell("watch", at_once=GENTLY // 2, with_dns=self.layout.has_dns)
        self.sleep(2.0)

    def tell(self, order: str, **arguments: Any) -> list[Any]:
        return self._order(self.workers, order, arguments)

    def ask(self, order: str, **arguments: Any) -> Any:
        return self._order(self.workers[:1], order, arguments)[0]

    def _order(self, workers: list[subprocess.Popen[str]], order: str, arguments: dict[str, Any]) -> list[Any]:
        try:
            for worker in workers:
                print(json.dumps([order, arguments]), file=worker.stdin, flush=True)
            return [json.loads(worker.stdout.readline()) for worker in workers]
        except BrokenPipeError, ValueError:
            raise Failure(f"a process of agents ended at {order!r}:\n{self._log.read_text()[-2000:]}") from None
        except Failure as error:  # the alarm
            raise Failure(f"{error}: the agents are still at {order!r}:\n{self._log.read_text()[-2000:]}") from None

    def used(self, server: str) -> Used:
        node = self.fleet[server]
        if not (server_pid := node.server_pid()):
            raise Failure(f"the server process of {server} does not run")
        return Used(sum(map(cpu_s, node.tree())), rss_mb(server_pid))

    def metrics(self, server: str) -> dict[str, Any]:
        def ask() -> Any:
            with self._line(server) as line:
                return line.ask("act", "server.metrics", {}, self._operator)

        return eventually(f"the numbers of {server}", 120, ask, every_s=0.2)

    def _line(self, server: str) -> Line:
        return Line((self.fleet[server].data_dir / "server" / "socket").read_text().strip(), server)

    def agents_used(self) -> tuple[float, int]:
        read = (Path(f"/proc/{worker.pid}/io").read_text().split()[1] for worker in self.workers)
        return sum(cpu_s(worker.pid) for worker in self.workers), sum(map(int, read))

    def kill(self, server: str) -> None:
        self.fleet[server].kill()
        self.servers.remove(server)

    def start(self, server: str) -> None:
        self.fleet[server].start()
        self.servers = sorted([*self.servers, server])

    def stall(self, processes: int, seconds: float) -> None:
        """Give the last processes of agents no CPU time for a while. Their kernel still accepts connections."""
        for worker in self.workers[-processes:]:
            worker.send_signal(signal.SIGSTOP)
        self.sleep(seconds)
        for worker in self.workers[-processes:]:
            worker.send_signal(signal.SIGCONT)

    def cut(self, agents: int) -> None:
        if not agents:
            _run("nft", "delete table ip cut")
            return
        span = f"{address_of(0)}-{address_of(agents - 1)}"
        rules = f"type filter hook input priority 0; ip saddr {span} drop; ip daddr {span} drop;"
        _run("nft", f"table ip cut {{ chain input {{ {rules} }}; }}")


def cpu_s(pid: int) -> float:
    """Return the CPU time of all threads of a process."""
    return time.clock_gettime(~pid << 3 | 2)


def _run(*command: str) -> None:
    try:
        subprocess.run(command, check=True, capture_output=True, text=True)
    except FileNotFoundError:
        raise Failure(f"{command[0]} is not installed") from None
    except subprocess.CalledProcessError as error:
        raise Failure(f"{' '.join(command)}: {error.stderr.strip()}") from None
