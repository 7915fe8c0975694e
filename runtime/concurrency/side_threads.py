"""Thread pools for optional work that waits for something outside the process, such as Vault or a metrics sink.

Many parts share the few threads of `asyncio.to_thread`, and an exit waits for those and for every `ThreadPoolExecutor`.
So each kind of work that may wait for long has daemon threads of its own.
"""

import asyncio
import errno
import threading
from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import Any


class SideThreads:
    """Up to `threads_max` threads, which exist while there is work. A call is queued only while its caller waits."""

    def __init__(self, threads_max: int, name: str) -> None:
        self._threads_max = threads_max
        self._name = name
        self._lock = threading.RLock()
        self._threads = 0
        self._waiting: dict[Future[Any], Callable[[], object]] = {}

    async def run[T](self, work: Callable[..., T], *args: object) -> T:
        """Return `work(*args)`. If the caller is cancelled, work that has begun continues, until the process exits.

        Raises OSError if no thread can be started.
        """
        future: Future[T] = Future()
        with self._lock:
            if self._threads < self._threads_max:
                self._start_thread()
            self._waiting[future] = partial(work, *args)
        try:
            return await asyncio.wrap_future(future)
        finally:
            with self._lock:
                self._waiting.pop(future, None)
            del future  # its exception refers to this frame

    def _start_thread(self) -> None:
        try:
            threading.Thread(target=self._work, name=self._name, daemon=True).start()
            self._threads += 1
        except RuntimeError:
            if not self._threads:
                raise OSError(
                    errno.EAGAIN, "cannot start a thread; raise TasksMax= of the unit, or ulimit -u"
                ) from None

    def _work(self) -> None:
        while True:
            with self._lock:
                if not self._waiting:
                    self._threads -= 1
                    return
                future = next(iter(self._waiting))
                work = self._waiting.pop(future)
            if future.set_running_or_notify_cancel():
                try:
                    future.set_result(work())
                except BaseException as error:
                    future.set_exception(error)
            del future, work
