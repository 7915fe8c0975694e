"""Run one Envoy of this host, including its hot restarts. If Envoy exits, `proxies/supervisor.py` restarts it.

In a hot restart, the new process first receives all its xDS resources, and then takes over the sockets of the old
process. The old process tells its clients to reconnect, and exits after `END_S` seconds.

The drain time is long if this process can reset single connections (`resets.py`). Otherwise draining is the only way
to close a denied connection, so it is short.
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import socket
from collections.abc import AsyncIterator, Callable
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from rostra.agent.envoy.admin import ask_admin, short_path
from rostra.agent.envoy.resets import Resetter
from rostra.agent.envoy.short_drain import UNREPORTED
from rostra.agent.xds.program import RESET_OBSTACLE, user_ids
from rostra.runtime import log as _log
from rostra.runtime import syscalls
from rostra.runtime.lifeline import Child, child_process
from rostra.runtime.tasks import TaskExited
from rostra.wire.errors import Timeout

#: How long connections drain after their listener changes.
DRAIN_S = 86_400
SHORT_DRAIN_S = 60
#: How long a process outlives its successor's start.
END_S = 86_400
SHORT_END_S = 90
STOP_WITHIN_S = 1.0
LOOK_S = 0.25

log = _log.get("agent.proxies")


@dataclass(eq=False)
class EnvoyProcess:
    """One Envoy and its hot restarts. `python()` returns the interpreter of the Rostra version installed now."""

    wanted: dict[str, Any]
    python: Callable[[], str]
    task: asyncio.Task[None] | None = None
    is_stale: bool = field(default=False, init=False)
    #: Whether denied connections of the newest process are reset. If not, that process must not drain for long.
    _resets: bool = field(default=False, init=False)

    def __post_init__(self) -> None:
        self._resetter = Resetter(self._mark_stale)

    def _mark_stale(self) -> None:
        self.is_stale = True

    async def live(self) -> None:
        """Run Envoy, and hot restart it whenever `is_stale` is set.

        If the newest Envoy process exits, stop the older ones that are still draining, and raise TaskExited.
        """
        directory = Path(self.wanted["directory"])
        base_id = 1 + secrets.randbelow(1 << 27)
        directory.mkdir(0o700, exist_ok=True)
        async with AsyncExitStack() as lives:
            await lives.enter_async_context(self._resetter.serving(directory))
            lives.callback(Path(f"/dev/shm/envoy_shared_memory_{base_id}0").unlink, missing_ok=True)  # noqa: S108
            # By epoch, the predecessors that may still be told to exit. Envoy names their sockets by epoch modulo 3.
            predecessors: dict[int, Child] = {}

            async def lives_on(child: Child) -> None:
                for ended in [epoch for epoch, predecessor in predecessors.items() if predecessor.has_ended]:
                    del predecessors[ended]
                    lives.enter_context(_standing_in(directory / f"restart_parent_{base_id}{ended % 3}"))
                await _lives_on(child)

            for epoch in range(1 << 16):
                self.is_stale = False
                predecessors.pop(epoch - 3, None)
                child = await lives.enter_async_context(self._process(directory, base_id, epoch))
                log.info("Envoy started", envoy=directory.name, pid=child.pid, epoch=epoch)
                if epoch:
                    while not await _has_taken_over(directory, epoch):
                        await lives_on(child)
                    log.info("Envoy has taken over", envoy=directory.name, pid=child.pid)
                while not (self.is_stale and await _has_taken_over(directory, epoch)):
                    await lives_on(child)
                predecessors[epoch] = child

    @asynccontextmanager
    async def _process(self, directory: Path, base_id: int, epoch: int) -> AsyncIterator[Child]:
        wanted = self.wanted
        obstacle = self._resetter.obstacle if wanted.get("resets") else UNREPORTED
        drain_s = SHORT_DRAIN_S if obstacle else DRAIN_S
        end_s = END_S if self._resets and not obstacle else SHORT_END_S  # this applies to the predecessor
        self._resets = not obstacle
        *start, settings = wanted["start"]
        with open(syscalls.memfd_create("bootstrap"), "wb", buffering=0) as file:  # noqa: ASYNC230 - it is memory
            file.write(json.dumps([*start, settings | {RESET_OBSTACLE: obstacle}]).encode())
            program = ["-P", "-m", "rostra.connect_proxy.xds.program", str(directory), str(wanted["memory_mb"] << 20)]
            flags = (
                f"{file.fileno()} -l warning --skip-deprecated-logs --concurrency {wanted['threads']} "
                f"--base-id {base_id} --restart-epoch {epoch} --socket-path ./restart --drain-strategy immediate "
                f"--drain-time-s {drain_s} --parent-shutdown-time-s {end_s} --skip-hot-restart-parent-stats "
                "--file-flush-interval-msec 500"
            )
            for left in directory.glob("restart_*") if not epoch else ():
                left.unlink()
            async with child_process(
                [self.python(), *program, *flags.split()], STOP_WITHIN_S, (file.fileno(),)
            ) as child:
                self._resetter.add(child)
                yield child


def _standing_in(path: Path) -> socket.socket:
    """Bind the hot restart socket of an Envoy that has exited, so that its successor can still send messages there.

    A successor that cannot send its parent the request to exit stalls, and then aborts (envoyproxy/envoy#7468).
    """
    deaf = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    with suppress(OSError), short_path(path) as short:  # at worst the successor is restarted
        path.unlink(missing_ok=True)
        deaf.bind(short)
        os.chown(path, *user_ids(), follow_symlinks=False)
    return deaf


async def _lives_on(child: Child) -> None:
    """Wait `LOOK_S` seconds. Raises TaskExited if the child process exits during that time."""
    with suppress(TimeoutError):
        async with asyncio.timeout(LOOK_S):
            raise TaskExited(f"exit status {await child.wait()}")


async def _has_taken_over(directory: Path, epoch: int) -> bool:
    """Return whether the Envoy of this restart epoch has reached the state LIVE.

    The next hot restart must wait for that state, or the new process would exit at once.
    """
    with suppress(Timeout):
        result = json.loads(await ask_admin(directory, "server_info"))
        return bool(result["state"] == "LIVE" and result["command_line_options"]["restart_epoch"] == epoch)
    return False
