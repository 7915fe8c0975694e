"""Supervised background tasks, and waits with a time limit.

Every component with background work keeps its tasks in its own `Tasks` group. `Tasks.start` runs a task that is
expected to finish. If that task raises, the exception is logged and reported to the component. `Tasks.supervise` runs a
task that must not finish. If that task exits, it is restarted with backoff, unless the component has set an `on_crash`
callback to end the process instead.

No task fails silently or outlives `Tasks.stop`, and tests/unit/test_owners.py checks that no other module creates
tasks. Threads are not supervised: an uncaught exception in a thread ends the process (`exit_on_thread_crash`).
"""

from __future__ import annotations

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine
from typing import Self, TypeVar

from rostra.runtime import log as _log
from rostra.runtime.backoff import Backoff
from rostra.wire.errors import RostraError

T = TypeVar("T")

AGAIN_MIN_S = 0.2
AGAIN_MAX_S = 10.0
#: A task that ran this long before it exited resets its backoff, and its exit is logged again.
STEADY_S = 30.0
#: Repeated exits of a task for the same reason are logged once in this time.
SAY_AGAIN_S = 600.0
#: Exit status after a thread crash or a failure that threatens durability. The supervisor restarts the process.
EXIT_FAIL_STOP = 70


class TaskExited(Exception):
    """A supervised task exited for an expected reason, which is logged without a traceback."""


class Tasks:
    """The background tasks of one owner. Use as `async with Tasks("sync") as tasks`, or call `stop` yourself."""

    def __init__(self, owner: str, on_crash: Callable[[str, BaseException], None] | None = None) -> None:
        """Create a task group that logs under the name `owner`.

        `on_crash(name, error)` is called on the event loop after a task's crash was logged. If it is given, supervised
        tasks are not restarted.
        """
        self._log = _log.get(owner)
        self._on_crash = on_crash
        self._running: dict[asyncio.Task[object], str] = {}
        self.stopped = False

    def start(self, name: str, coro: Coroutine[object, object, T]) -> asyncio.Task[T]:
        """Run a coroutine as a task, until it ends or `stop` cancels it.

        If `stop` has already been called, close the coroutine and raise RuntimeError.
        """
        if self.stopped:
            coro.close()
            raise RuntimeError(f"task {name!r} started after its owner stopped")
        task = asyncio.get_running_loop().create_task(coro, name=name)
        self._running[task] = name
        task.add_done_callback(self._ended)
        return task

    def supervise(
        self,
        name: str,
        work: Callable[[], Coroutine[object, object, object]],
        *,
        first_s: float = AGAIN_MIN_S,
        most_s: float = AGAIN_MAX_S,
        steady_s: float = STEADY_S,
    ) -> asyncio.Task[None]:
        """Run `work()` until this owner stops. Whenever it returns or raises, log that and restart it with backoff."""
        return self.start(name, self._again(name, work, Backoff(first_s, most_s), steady_s))

    def __len__(self) -> int:
        return len(self._running)

    async def stop(self, grace_s: float = 5.0) -> None:
        """Cancel all tasks, newest first, and wait. A task that runs on after `grace_s` is logged and abandoned."""
        self.stopped = True
        current = asyncio.current_task()
        tasks = [t for t in reversed(self._running) if t is not current]
        for task in tasks:
            task.cancel()
        if not tasks:
            return
        _, stuck = await asyncio.wait(tasks, timeout=grace_s)
        for task in stuck:
            self._log.err("task does not stop", task=self._running.get(task, task.get_name()))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def _again(
        self, name: str, work: Callable[[], Coroutine[object, object, object]], backoff: Backoff, steady_s: float
    ) -> None:
        loop = asyncio.get_running_loop()
        said = ""
        said_at = 0.0
        while True:
            began = loop.time()
            try:
                await work()
                error: BaseException = TaskExited("it returned")
            except Exception as e:
                error = e
            except asyncio.CancelledError:
                if _is_wanted_end():
                    raise
                error = TaskExited("an operation that it awaited was cancelled")
            if _is_wanted_end():
                return
            if self._on_crash is not None:
                raise RuntimeError(f"{name} exited unexpectedly") from error
            now = loop.time()
            if now - began >= steady_s:
                said = ""
                backoff.reset()
            in_s = backoff.next_s()
            reason = str(error) or repr(error)
            if reason != said or now - said_at >= SAY_AGAIN_S:
                said = reason
                said_at = now
                is_ours = not isinstance(error, (TaskExited, OSError, RostraError))
                fields = {"exc_info": error} if is_ours else {}
                self._log.err("task exited; restarting", what=name, reason=reason, in_s=round(in_s, 2), **fields)
            await asyncio.sleep(in_s)

    def _ended(self, task: asyncio.Task[object]) -> None:
        name = self._running.pop(task, task.get_name())
        if task.cancelled():
            return
        error = task.exception()
        if error is None:
            return
        self._log.err("task crashed", task=name, exc_info=error)
        if self._on_crash is not None:
            self._on_crash(name, error)


def exit_on_thread_crash() -> None:
    """Make an uncaught exception in any thread end this process with status 70, so that it cannot go unnoticed."""

    def died(args: threading.ExceptHookArgs) -> None:
        if args.exc_type is SystemExit:
            return
        name = args.thread.name if args.thread is not None else "?"
        try:
            _log.get("threads").err("a thread died; exiting", thread=name, exc_info=args.exc_value)
        finally:
            os._exit(EXIT_FAIL_STOP)

    threading.excepthook = died


def describe_os_error(error: OSError) -> str:
    """Describe an OSError for an operator, as `file: reason`."""
    what = error.strerror or str(error)
    return f"{os.fsdecode(error.filename)}: {what}" if isinstance(error.filename, str | bytes) else what


def _is_wanted_end() -> bool:
    """Return whether the current task was asked to cancel."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0


async def wait_at_most(timeout_s: float | None, awaitable: Awaitable[object]) -> bool:
    """Wait for `awaitable`, and return True. After `timeout_s`, cancel it and return False. None means no limit."""
    try:
        async with asyncio.timeout(timeout_s):
            await awaitable
    except TimeoutError:
        return False
    return True
