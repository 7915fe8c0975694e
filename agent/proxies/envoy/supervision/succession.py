"""Replace the process of a proxy without closing a connection. Envoy and the built-in proxy follow the same rules.

One process *serves*. A reload starts a *successor* beside it. Only when the successor has taken over does the previous
process *drain*: it stops listening, and ends with its last connection. A successor that exits or hangs is replaced. One
that merely waits, for its configuration or for a port, is kept until the next reload, because it may have connections.
"""

import asyncio
import mmap
from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any, Self

from rostra.connect_proxy.hot_restart import HANDSHAKES_S, RETIRED_S_MAX
from rostra.runtime.concurrency.backoff import Backoff
from rostra.runtime.concurrency.tasks import TaskExited, Tasks, wait_at_most
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as _log
from rostra.runtime.process.lifeline import Child

#: The limits on the draining processes of one proxy. A reload that would exceed one waits.
DRAINING_MAX = 8
DRAINING_BYTES_MAX = 1 << 30
#: A successor that has not taken over after this long is reported, and another reload may replace it.
SLOW_S = 10.0
#: A successor that shows no sign of life for this long is killed.
HUNG_S = 30.0
#: How long a successor serves beside its predecessor before it takes over.
TRIAL_S = 1
#: Within this time, a draining process closes its listeners. At most two processes may share a port.
SETTLE_S = HANDSHAKES_S + 0.5
RETRY_S = 1.0
RETRY_S_MAX = 15.0
STOP_WITHIN_S = 1.0
#: The prefix that the agent gives to the parts of `rostra connect proxies`.
UNIT_PREFIX = "proxies unit: "
_REMEDY = (
    "Find the cause in the log of rostra-proxies.service (or of the agent, if it runs the proxies), fix it, and reload "
    "that unit. A restart also replaces the process, but closes its connections."
)

log = _log.get("agent.proxies")


class Generation(ABC):
    """One process of a proxy. `resources` holds the process and all that must be released with it."""

    child: Child
    #: What the process is waiting for, while it is a successor.
    awaited = "it has not started"

    def __init__(self) -> None:
        self.resources = AsyncExitStack()

    @abstractmethod
    async def start(self, predecessor: Self | None) -> None:
        """Start the process, and set `child`. Raises OSError or TaskExited, and TimeoutError if something hangs."""

    @abstractmethod
    async def take_over(self, predecessor: Self) -> None:
        """Wait until this process serves all that its predecessor serves. Raises the same errors as `start`."""

    @abstractmethod
    async def drain(self) -> None:
        """Make the process stop listening. Return when it should be ended, unless it exits by itself."""

    def resume(self) -> None:  # noqa: B027 - optional
        """Take back what a failed successor has taken."""


class Succession[G: Generation]:
    """All processes of one proxy. Supervise `serve`, and call `close` after it has been cancelled."""

    def __init__(self, name: str, create: Callable[[Any], G]) -> None:
        self.name = name
        self.serving: G | None = None
        self._create = create
        self._part = _part_of(name)
        self._is_stale = asyncio.Event()
        self._draining: list[G] = []
        self._tasks = Tasks("agent.proxies")

    def reload(self) -> None:
        """Have a new process take over."""
        self._is_stale.set()

    async def serve(self) -> None:
        """Run the proxy. Raises TaskExited if the serving process exits, which leaves the draining ones running."""
        self._is_stale.clear()
        self.serving = self._create(self)
        backoff = Backoff(RETRY_S, RETRY_S_MAX)
        try:
            await self.serving.start(None)
            while True:
                await _while_running(self.serving, self._is_stale.wait())
                await _while_running(self.serving, self._wait_for_room(self.serving))
                self._is_stale.clear()
                if await self._replace(self.serving):
                    backoff.reset()
                    conditions.clear(self._part)
                    await _while_running(self.serving, asyncio.sleep(SETTLE_S))
                else:
                    await _while_running(self.serving, wait_at_most(backoff.next_s(), self._is_stale.wait()))
                    self._is_stale.set()
        finally:
            conditions.clear(self._part)
            await self.serving.resources.aclose()
            self.serving = None

    async def close(self) -> None:
        """Stop the draining processes."""
        await self._tasks.stop()
        for generation in self._draining:  # its task was cancelled before it began
            await generation.resources.aclose()

    async def _wait_for_room(self, serving: G) -> None:
        while limit := exceeded_limit([serving.child.pid], [one.child.pid for one in self._draining]):
            problem = f"the reload waits, because earlier processes still have connections (limit: {limit})"
            remedy = f"Wait for up to a day, or close the oldest connections with `kill {self._draining[0].child.pid}`."
            conditions.report(self._part, problem, remedy)
            await asyncio.sleep(RETRY_S)

    async def _replace(self, serving: G) -> bool:
        """Try one successor, and return whether it has taken over. No failure of it ends `serving`."""
        successor = self._create(self)
        try:
            await _while_running(serving, successor.start(serving))
            attempt = _first(successor.take_over(serving), self._until_superseded(successor), serving.child.wait())
            await _while_running(successor, attempt)
        except _Superseded:
            self._retire(successor)
            await asyncio.sleep(SETTLE_S)
        except BaseException as error:
            await successor.resources.aclose()
            if not isinstance(error, Exception):
                raise
            if isinstance(error, OSError | TaskExited):
                self._report("it hangs" if isinstance(error, TimeoutError) else str(error))
            else:
                conditions.report_defect(self._part, error)
        else:
            if not serving.child.has_ended:
                self.serving = successor
                self._retire(serving)
                return True
            self._retire(successor)
        serving.resume()
        return False

    async def _until_superseded(self, successor: G) -> None:
        await asyncio.sleep(SLOW_S)
        while not self._is_stale.is_set():
            self._report(successor.awaited)
            await wait_at_most(RETRY_S, self._is_stale.wait())
        raise _Superseded

    def _report(self, cause: str) -> None:
        problem = f"the new process has not taken over ({cause}), so the previous one keeps serving"
        conditions.report(self._part, problem, _REMEDY)

    def _retire(self, generation: G) -> None:
        self._draining.append(generation)
        self._tasks.start(f"draining {self.name}", self._drain(generation))

    async def _drain(self, generation: G) -> None:
        try:
            await _first(generation.drain(), generation.child.wait(), asyncio.sleep(RETIRED_S_MAX))
        finally:
            await generation.resources.aclose()
            self._draining.remove(generation)
            log.info("draining process ended", of=self.name, pid=generation.child.pid)


def exceeded_limit(serving_pids: list[int], draining_pids: list[int]) -> str:
    """Return the limit that a proxy would exceed if its serving processes drained too, or ""."""
    pids = serving_pids + draining_pids
    if draining_pids and len(pids) > DRAINING_MAX:
        return f"{DRAINING_MAX} processes"
    if draining_pids and sum(map(_resident_bytes, pids)) > DRAINING_BYTES_MAX:
        return f"{DRAINING_BYTES_MAX >> 20} MiB"
    return ""


def builtin_name(proxy_id: str) -> str:
    """Return the name of a built-in proxy's succession. The shared process has the ID ""."""
    return f"proxy {proxy_id or 'of all services'}"


def envoy_name(name: str) -> str:
    return f"Envoy {name}"


def reload_problems(*names: str) -> list[str]:
    """Return the problems of these successions, whether they run in this process or in `rostra connect proxies`."""
    found = {one.part.removeprefix(UNIT_PREFIX): one for one in conditions.current()}
    return [f"{part}: {found[part].problem}. {found[part].remedy}" for part in map(_part_of, names) if part in found]


class _Superseded(Exception):
    """Another reload was requested while a slow successor was waiting."""


def _part_of(name: str) -> str:
    return f"reload of {name}"


async def _while_running(generation: Generation, work: Coroutine[Any, Any, object]) -> None:
    """Await `work`. Raises TaskExited if the process exits first."""
    await _first(work, generation.child.wait())
    if generation.child.has_ended:
        raise TaskExited(f"exit status {await generation.child.wait()}")


async def _first(*works: Coroutine[Any, Any, object]) -> None:
    """Run the coroutines until one returns or raises, and cancel the others."""
    tasks = [asyncio.create_task(work) for work in works]
    for task in tasks:
        task.add_done_callback(_drop_cancellation)
    try:
        done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
    next(task for task in tasks if task in done).result()


def _drop_cancellation(task: asyncio.Task[object]) -> None:
    """Retrieve a task's CancelledError. Its traceback can lead back to the task through `asyncio.wait`: a cycle."""
    with suppress(asyncio.CancelledError):
        task.exception()


def _resident_bytes(pid: int) -> int:
    with suppress(OSError):
        return int(Path(f"/proc/{pid}/statm").read_text().split()[1]) * mmap.PAGESIZE
    return 0
