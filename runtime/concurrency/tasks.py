"""Supervised background tasks, and waits with a time limit.

Every component with background work keeps its tasks in its own `Tasks` group. `Tasks.start` runs a task that is
expected to finish. `Tasks.supervise` runs a task that must not finish, and restarts it with backoff whenever it exits.
A task fails alone: its failure is logged, and becomes a condition under the task's name
(`runtime/observability/conditions.py`).

No task fails silently or outlives `Tasks.stop`, and tests/unit/test_owners.py checks that no other module creates
tasks. Threads are not supervised: an uncaught exception in a thread ends the process (`exit_on_thread_crash`).
"""

import asyncio
import os
import threading
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Self

from rostra.runtime.concurrency.backoff import Backoff
from rostra.runtime.observability import conditions, log_queue
from rostra.runtime.observability import log as _log
from rostra.wire.errors import RostraError

AGAIN_MIN_S = 0.2
AGAIN_MAX_S = 10.0
#: A task that ran this long before it exited resets its backoff, and its exit is logged again.
STEADY_S = 30.0
#: Repeated exits of a task for the same reason are logged once in this time.
SAY_AGAIN_S = 600.0
#: Exit status after a thread crash or a failure that threatens durability. The supervisor restarts the process.
EXIT_FAIL_STOP = 70
RESTART_REMEDY = "It restarts by itself. If this lasts, remove the cause; the process log has the details."

Work = Callable[[], Awaitable[object]]


class TaskExited(Exception):
    """A supervised task exited for an expected reason, which is logged without a traceback."""


#: The errors that a correct task can meet. Any other exception is a defect.
_EXPECTED = (TaskExited, OSError, RostraError)


class Tasks:
    """The background tasks of one owner. Use as `async with Tasks("sync") as tasks`, or call `stop` yourself."""

    def __init__(self, owner: str) -> None:
        """Create a task group that logs under the name `owner`."""
        self._log = _log.get(owner)
        self._running: dict[asyncio.Task[object], str] = {}
        self.stopped = False

    def start[T](self, name: str, coro: Coroutine[object, object, T]) -> asyncio.Task[T]:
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
        work: Work,
        *,
        first_s: float = AGAIN_MIN_S,
        most_s: float = AGAIN_MAX_S,
        steady_s: float = STEADY_S,
    ) -> asyncio.Task[None]:
        """Run `work()` until this owner stops. Whenever it returns or raises, log that and restart it with backoff."""
        backoff = Backoff(first_s, most_s)
        return self.start(name, _restart(name, work, backoff, steady_s, self._log, may_finish=False))

    def __len__(self) -> int:
        return len(self._running)

    async def finish(self, within_s: float) -> None:
        """Give the running tasks this time to end by themselves, and then stop."""
        if self._running:
            await asyncio.wait(list(self._running), timeout=within_s)
        await self.stop()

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

    def _ended(self, task: asyncio.Task[object]) -> None:
        name = self._running.pop(task, task.get_name())
        try:
            error = task.exception()
        except asyncio.CancelledError:
            # A task keeps this exception until it is retrieved. Its traceback leads to the task's owner: a cycle.
            return
        if error is not None:
            conditions.report_defect(name, error)


async def retry(name: str, work: Work) -> None:
    """Run `work()` until it returns. Whenever it raises, report that as `Tasks.supervise` does, and restart it."""
    await _restart(name, work, Backoff(AGAIN_MIN_S, AGAIN_MAX_S), STEADY_S, _log.get("tasks"), may_finish=True)


async def _restart(
    name: str, work: Work, backoff: Backoff, steady_s: float, log: _log.Log, *, may_finish: bool
) -> None:
    loop = asyncio.get_running_loop()
    last_reason = ""
    logged_at = 0.0
    try:
        while True:
            began = loop.time()
            try:
                await work()
                if may_finish:
                    return
                error: Exception = TaskExited("it returned")
            except Exception as e:
                error = e
            except asyncio.CancelledError:
                if _is_wanted_end():
                    raise
                error = TaskExited("an operation that it awaited was cancelled")
            if _is_wanted_end():
                return
            now = loop.time()
            if now - began >= steady_s:
                last_reason = ""
                backoff.reset()
            pause_s = backoff.next_s()
            if isinstance(error, _EXPECTED):
                reason = str(error) or repr(error)
                is_repeated = bool(last_reason)
                problem = f"it has exited {'repeatedly' if is_repeated else 'once'}: {reason}"
                conditions.record(name, problem, RESTART_REMEDY, is_critical=is_repeated, for_s=pause_s + steady_s)
                if reason != last_reason or now - logged_at >= SAY_AGAIN_S:
                    logged_at = now
                    log.err("task exited; restarting", what=name, reason=reason, in_s=round(pause_s, 2))
                last_reason = reason
            else:
                conditions.report_defect(name, error, restart_in_s=round(pause_s, 2))
            del error  # its traceback holds the task's variables
            await asyncio.sleep(pause_s)
    finally:
        if last_reason:  # the work is done, or no longer wanted
            conditions.clear(name)


def on_failure[T](task: asyncio.Task[T], react: Callable[[], object]) -> asyncio.Task[T]:
    """Call `react` if the task raises, to end whatever depends on the task. Return the task."""

    def ended(task: asyncio.Task[T]) -> None:
        if not task.cancelled() and task.exception() is not None:
            react()

    task.add_done_callback(ended)
    return task


def report_callback_errors() -> None:
    """Report the exceptions of the running event loop's callbacks. Its default handler would log their arguments."""

    def handle(loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if error is None:
            _log.get("asyncio").err(context["message"])
        elif isinstance(error, _EXPECTED):
            _log.get("asyncio").err("unhandled error", reason=str(error), exc_info=error)
        else:
            conditions.report_defect("event loop callbacks", error)

    asyncio.get_running_loop().set_exception_handler(handle)


def exit_on_thread_crash() -> None:
    """Make an uncaught exception in any thread end this process with status 70, so that it cannot go unnoticed."""

    def died(args: threading.ExceptHookArgs) -> None:
        if args.exc_type is SystemExit:
            return
        name = args.thread.name if args.thread is not None else "?"
        try:
            _log.get("threads").err("a thread died; exiting", thread=name, exc_info=args.exc_value)
        finally:
            log_queue.exit_now(EXIT_FAIL_STOP)

    threading.excepthook = died


def describe_os_error(error: OSError) -> str:
    """Describe an OSError for an operator, as `file: reason`."""
    what = error.strerror or str(error)
    return f"{os.fsdecode(error.filename)}: {what}" if isinstance(error.filename, str | bytes) else what


def _is_wanted_end() -> bool:
    """Return whether the current task was asked to cancel."""
    task = asyncio.current_task()
    return task is None or task.cancelling() > 0


async def finish_all(*work: Awaitable[None]) -> None:
    """Run `work` concurrently until all of it has ended, then raise the first error. A single item needs no task."""
    if len(work) == 1:
        await work[0]
        return
    for error in await asyncio.gather(*work, return_exceptions=True):
        if error is not None:
            raise error


def shield[T](inner: asyncio.Future[T]) -> asyncio.Future[T]:
    """Return a future that ends as `inner` does, and that can be cancelled without cancelling `inner`.

    If the waiter has left, an error of `inner` is left to its owner. `asyncio.shield` would log it as unhandled, even
    if it is an ordinary refusal.
    """
    if inner.done():
        return inner
    outer: asyncio.Future[T] = inner.get_loop().create_future()

    def pass_on(_: object) -> None:
        if outer.done():
            return
        if inner.cancelled():
            outer.cancel()
        elif (error := inner.exception()) is not None:
            outer.set_exception(error)
        else:
            outer.set_result(inner.result())

    inner.add_done_callback(pass_on)
    outer.add_done_callback(lambda _: inner.remove_done_callback(pass_on))
    return outer


async def wait_at_most(timeout_s: float | None, awaitable: Awaitable[object]) -> bool:
    """Wait for `awaitable`, and return True. After `timeout_s`, cancel it and return False. None means no limit."""
    try:
        async with asyncio.timeout(timeout_s):
            await awaitable
    except TimeoutError:
        return False
    return True
