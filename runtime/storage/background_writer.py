"""Stores a file without letting a hung disk delay the change that it records.

A caller waits for its write, but only for a grace period. The change then applies, and the write continues in the
background. A condition says so until the disk has caught up.
"""

import asyncio
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from pathlib import Path

from rostra.runtime.observability import conditions

#: How long a change waits for the disk. A deny must apply within 10 s.
DISK_GRACE_S = 5.0
NO_RESPONSE = "the disk does not respond"
REMEDY = "Repair the disk before you restart the agent."


class BackgroundWriter:
    """The writes of one file, in order. A write that has not begun is replaced by a later one."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._part = f"writes of {path.name}"
        self._lock = threading.Lock()
        self._next: tuple[Callable[[], object], Future[OSError | None]] | None = None
        self._busy_since: float | None = None  # the start of the current write; None while there is no thread
        self._is_overdue = False

    async def write(self, store: Callable[[], object], *, grace_s: float | None = None) -> bool:
        """Run `store` in a thread, and return True when it has finished. Raises its OSError.

        Return False once any write has taken `DISK_GRACE_S`. `store` then still runs later. A caller that would rather
        go on passes a shorter `grace_s`, whose end is not reported as a condition.
        """
        with self._lock:
            if self._busy_since is None:
                self._start_thread()
            began = self._busy_since = self._busy_since or time.monotonic()
            outcome = self._next[1] if self._next else _uncancellable_future()
            self._next = store, outcome
        left_s = began + (DISK_GRACE_S if grace_s is None else grace_s) - time.monotonic()
        if left_s > 0:
            with suppress(TimeoutError):
                async with asyncio.timeout(left_s):
                    await asyncio.wrap_future(outcome)
        with self._lock:
            if not outcome.done():
                if grace_s is None:
                    self._is_overdue = True
                    self._report(NO_RESPONSE)
                return False
        if error := outcome.result():
            raise error
        return True

    def _start_thread(self) -> None:
        try:
            threading.Thread(target=self._work, name="background writer", daemon=True).start()
        except RuntimeError:
            raise BlockingIOError(0, "cannot start a thread; raise TasksMax= of the unit, or ulimit -u") from None

    def _work(self) -> None:
        while True:
            with self._lock:
                if self._next is None:
                    self._busy_since = None
                    return
                store, outcome = self._next
                self._next = None
                self._busy_since = time.monotonic()
            error = None
            try:
                store()
            except OSError as raised:
                error = raised
            with self._lock:
                outcome.set_result(error)
                if self._is_overdue and error:
                    self._report(error.strerror or str(error))
                elif self._is_overdue and self._next is None:
                    self._is_overdue = False
                    conditions.clear(self._part)

    def _report(self, reason: str) -> None:
        conditions.report(self._part, f"a change is in effect, but is not stored in {self._path}: {reason}", REMEDY)


def _uncancellable_future() -> Future[OSError | None]:
    future: Future[OSError | None] = Future()
    future.set_running_or_notify_cancel()
    return future
