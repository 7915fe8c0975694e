"""Run the processes of one Envoy of this host. `succession.py` decides when each starts, drains and ends.

In a hot restart, the new process receives its xDS resources, and gets the listening sockets of the previous process
through `restart_relay.py`. Each process has its own admin socket, and `admin.sock` links to that of the serving one.

The drain time is long if this process can reset single connections (`resets.py`). Otherwise draining is the only way
to close a denied connection, so it is short.
"""

import asyncio
import json
import secrets
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from functools import partial
from pathlib import Path
from typing import Any, Self

from rostra.agent.proxies.envoy.admin import ADMIN_SOCKET, ask_admin
from rostra.agent.proxies.envoy.supervision.resets import Resetter
from rostra.agent.proxies.envoy.supervision.restart_relay import Relay, give_to_envoy, shared_memory
from rostra.agent.proxies.envoy.supervision.short_drain import UNREPORTED
from rostra.agent.proxies.envoy.supervision.succession import (
    HUNG_S,
    STOP_WITHIN_S,
    TRIAL_S,
    Generation,
    Succession,
    envoy_name,
)
from rostra.agent.proxies.xds.program import RESET_OBSTACLE
from rostra.runtime.concurrency.tasks import TaskExited
from rostra.runtime.observability import log as _log
from rostra.runtime.process import syscalls
from rostra.runtime.process.lifeline import child_process
from rostra.runtime.process.weak import weakly
from rostra.wire.errors import Timeout

#: How long connections drain after their listener changes.
DRAIN_S = 86_400
SHORT_DRAIN_S = 60
#: How long a process drains if its denied connections are not reset.
SHORT_END_S = 90
LOOK_S = 0.25
#: How often the connections of a draining process are counted.
COUNT_S = 2.0
_CONNECTIONS = r"^(server\.total_connections|listener\..*downstream_(pre_)?cx_active)$"
POLL_S = 30.0
#: The share of the memory limit by which Envoy may grow while it keeps replaced listeners.
GROWTH_MAX = 0.25
#: How many removed listeners Envoy may keep. Their stats slow down every request for stats.
REMOVED_MAX = 512
_REMOVED = "listener_manager.total_listeners_draining"
_ALLOCATED = "server.memory_allocated"
_GAUGES = r"^(server\.memory_allocated|listener_manager\.total_(listeners|filter_chains)_draining)$"

log = _log.get("agent.proxies")


class Envoy(Succession["_Process"]):
    """One Envoy and its hot restarts. `python()` returns the interpreter of the Rostra version installed now."""

    def __init__(self, name: str, wanted: dict[str, Any], python: Callable[[], str]) -> None:
        super().__init__(envoy_name(name), _Process)
        self.wanted = wanted
        self.python = python
        self.directory = Path(wanted["directory"])
        self.base_id = 1 + secrets.randbelow(1 << 27)
        self.resetter = Resetter(weakly(self.reload))
        self._resources = AsyncExitStack()

    @property
    def obstacle(self) -> str:
        """Why denied connections are not reset, or ""."""
        return self.resetter.obstacle if self.wanted.get("resets") else UNREPORTED

    async def serve(self) -> None:
        if not self._draining:  # otherwise their denied connections must still be reset
            await self._resources.aclose()
            self.directory.mkdir(0o700, exist_ok=True)
            _remove(self.directory, "restart_")
            self._resources.callback(shared_memory(self.base_id).unlink, missing_ok=True)
            await self._resources.enter_async_context(self.resetter.serving(self.directory))
        watch_memory = partial(reload_when_grown, self.directory, lambda: self.wanted["memory_mb"] << 20, self.reload)
        watching = self._tasks.supervise(f"memory of {self.name}", watch_memory)
        try:
            await super().serve()
        finally:
            watching.cancel()

    async def close(self) -> None:
        await super().close()
        await self._resources.aclose()


class _Process(Generation):
    def __init__(self, envoy: Envoy) -> None:
        super().__init__()
        self._envoy = envoy
        self._directory = envoy.directory
        self._wanted = envoy.wanted
        self._obstacle = envoy.obstacle
        self._prefix = f"restart_{secrets.token_hex(4)}"
        self._admin_socket = f"{self._prefix}_admin"
        self._epoch = 0

    async def start(self, predecessor: Self | None) -> None:
        if predecessor:
            await predecessor._wait_until_live()
            self._epoch = predecessor._epoch + 1
        else:
            self._link_admin_socket()
        envoy = self._envoy
        wanted = self._wanted
        self.resources.callback(_remove, self._directory, self._prefix)
        self._relay: Relay = Relay(self._directory / self._prefix, envoy.base_id, self._epoch)
        self.resources.enter_context(self._relay.serving(predecessor._relay if predecessor else None))
        *start, _admin, settings = wanted["start"]
        start += [f"unix://{self._admin_socket}", settings | {RESET_OBSTACLE: self._obstacle}]
        with open(syscalls.memfd_create("bootstrap"), "wb", buffering=0) as file:  # noqa: ASYNC230 - it is memory
            file.write(json.dumps(start).encode())
            program = [envoy.python(), "-P", "-m", "rostra.connect_proxy.xds.program", str(self._directory)]
            flags = (
                f"{wanted['memory_mb'] << 20} {file.fileno()} -l warning --skip-deprecated-logs "
                f"--concurrency {wanted['threads']} --base-id {envoy.base_id} --restart-epoch {self._epoch} "
                f"--socket-path ./{self._prefix} --drain-strategy immediate "
                f"--drain-time-s {SHORT_DRAIN_S if self._obstacle else DRAIN_S} --parent-shutdown-time-s {TRIAL_S} "
                "--skip-hot-restart-parent-stats --file-flush-interval-msec 500"
            )
            process = child_process([*program, *flags.split()], STOP_WITHIN_S, (file.fileno(),))
            self.child = await self.resources.enter_async_context(process)
        envoy.resetter.add(self.child)
        log.info("Envoy started", envoy=self._directory.name, pid=self.child.pid, epoch=self._epoch)

    async def take_over(self, predecessor: Self) -> None:
        while not (self._relay.is_accepting and self._relay.is_detached):
            await self._ask("server_info")
            self.awaited = "it waits for its configuration from the agent"
            await asyncio.sleep(LOOK_S)
        # Envoy also becomes ready if it has rejected a listener.
        while missing := await predecessor._listeners() - await self._listeners():
            self.awaited = f"it lacks {len(missing)} of the listeners"
            await asyncio.sleep(COUNT_S)
        self._link_admin_socket()
        log.info("Envoy has taken over", envoy=self._directory.name, pid=self.child.pid)

    async def drain(self) -> None:
        clock = asyncio.get_running_loop().time
        short_end_at = clock() + SHORT_END_S
        is_told = False
        while self._relay.is_accepting:
            if clock() > short_end_at and (self._obstacle or self._envoy.obstacle):
                return
            with suppress(OSError):
                if not is_told:
                    self._relay.drain()
                    is_told = True
                elif await self._is_idle():
                    return
            await asyncio.sleep(COUNT_S)

    def resume(self) -> None:
        with suppress(OSError):
            self._link_admin_socket()

    async def _wait_until_live(self) -> None:
        try:
            while json.loads(await self._ask("server_info"))["state"].endswith("INITIALIZING"):
                await asyncio.sleep(LOOK_S)
        except TimeoutError:
            raise TaskExited("the previous one does not respond at its admin socket") from None
        self._relay.is_accepting = True

    async def _listeners(self) -> set[str]:
        """Return the names of the proxies' listeners. Those of the bootstrap configuration may differ by process."""
        static = {one.get("name") for one in self._wanted["start"][-1].get("envoy_extra_static_listeners_json", ())}
        found = json.loads(await self._ask("listeners", format="json")).get("listener_statuses", ())
        return {one["name"] for one in found if ":" in one["name"]} - static

    async def _is_idle(self) -> bool:
        lines = (await self._ask("stats", filter=_CONNECTIONS, type="Gauges")).splitlines()
        return {line.rpartition(b" ")[2] for line in lines if not line.startswith(b"listener.admin.")} == {b"0"}

    async def _ask(self, page: str, **query: str) -> bytes:
        """Return a page of this process's admin API. Raises TimeoutError after `HUNG_S` without a response."""
        async with asyncio.timeout(HUNG_S):
            while True:
                with suppress(Timeout):
                    return await ask_admin(self._directory, page, socket_name=self._admin_socket, **query)
                await asyncio.sleep(LOOK_S)

    def _link_admin_socket(self) -> None:
        link = self._directory / f"{self._prefix}_link"
        link.symlink_to(self._admin_socket)
        give_to_envoy(link)
        link.replace(self._directory / ADMIN_SOCKET)


def _remove(directory: Path, prefix: str) -> None:
    with suppress(OSError):
        for path in directory.glob(f"{prefix}*"):
            path.unlink()


# Hot restart an Envoy before its replaced listeners exhaust its memory limit.
#
# Envoy frees a replaced listener only at the end of the drain time, even if it has no connections. A new process has
# none of them, and the previous one ends with its last connection.


async def reload_when_grown(directory: Path, limit_bytes: Callable[[], int], reload: Callable[[], None]) -> None:
    """Watch the serving process of the Envoy in `directory` until cancelled."""
    baseline = 0
    while True:
        await asyncio.sleep(POLL_S)
        with suppress(Timeout):
            page = await ask_admin(directory, "stats", filter=_GAUGES, type="Gauges")
            gauges = {name: int(value) for name, value in (line.split(": ") for line in page.decode().splitlines())}
            allocated = gauges.pop(_ALLOCATED, 0)
            if not (any(gauges.values()) and 0 < baseline <= allocated):
                baseline = allocated
            if gauges.get(_REMOVED, 0) > REMOVED_MAX or allocated - baseline > GROWTH_MAX * limit_bytes():
                log.info("reloading Envoy to free its replaced listeners", envoy=directory.name, bytes=allocated)
                baseline = allocated
                reload()
