"""The parts of `threading` and `queue` that block, for simulated threads.

Events, semaphores, timers, futures and thread pools are Python's own, because they are built from these.
"""

import math
import queue
import threading
from collections import deque
from collections.abc import Callable
from typing import Any

from tests.sim.system.kernel.scheduler import Thread, block, kernel


def wait_until(waiters: list[Thread], is_done: Callable[[], object], timeout_s: float | None) -> bool:
    """Block among `waiters` until `is_done()`. Return False after the timeout. None and -1 mean no timeout."""
    until = math.inf if timeout_s is None or timeout_s == -1 else kernel.monotonic_s + timeout_s
    while not is_done():
        if kernel.monotonic_s >= until:
            return False
        thread = kernel.thread
        waiters.append(thread)
        block(until - kernel.monotonic_s)
        waiters.remove(thread)
    return True


def wake_all(waiters: list[Thread]) -> None:
    for thread in waiters:
        thread.wake()


class Lock:
    def __init__(self) -> None:
        self._depth = 0
        self._waiters: list[Thread] = []

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._depth and not (blocking and wait_until(self._waiters, lambda: not self._depth, timeout)):
            return False
        self._depth = 1
        return True

    def release(self) -> None:
        if not self._depth:
            raise RuntimeError("release unlocked lock")
        self._depth -= 1
        if self._waiters:
            wake_all(self._waiters)

    def locked(self) -> bool:
        return self._depth > 0

    def __enter__(self) -> bool:
        return self.acquire()

    def __exit__(self, *_: object) -> None:
        self.release()

    def _at_fork_reinit(self) -> None:
        """Do nothing. Python's logging calls this in a forked process."""


class RLock(Lock):
    _owner: Thread | None = None

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        if self._depth and self._owner is kernel.thread:
            self._depth += 1
            return True
        if not super().acquire(blocking, timeout):
            return False
        self._owner = kernel.thread
        return True


class Condition:
    def __init__(self, lock: Lock | None = None) -> None:
        self._lock = lock or RLock()
        self._waiting: list[list[Thread]] = []

    def __enter__(self) -> bool:
        return self._lock.acquire()

    def __exit__(self, *_: object) -> None:
        self._lock.release()

    def acquire(self, blocking: bool = True, timeout: float = -1) -> bool:
        return self._lock.acquire(blocking, timeout)

    def release(self) -> None:
        self._lock.release()

    def wait(self, timeout: float | None = None) -> bool:
        depth = self._lock._depth
        self._lock._depth = 1
        self._lock.release()
        waiter: list[Thread] = []
        self._waiting.append(waiter)
        is_notified = wait_until(waiter, lambda: not any(one is waiter for one in self._waiting), timeout)
        self._waiting = [one for one in self._waiting if one is not waiter]
        self._lock.acquire()
        self._lock._depth = depth
        return is_notified

    def wait_for(self, predicate: Callable[[], Any], timeout: float | None = None) -> Any:
        until = kernel.monotonic_s + (math.inf if timeout is None else timeout)
        while not (result := predicate()) and kernel.monotonic_s < until:
            self.wait(until - kernel.monotonic_s)
        return result

    def notify(self, n: int = 1) -> None:
        for waiter in self._waiting[:n]:
            wake_all(waiter)
        del self._waiting[:n]

    def notify_all(self) -> None:
        self.notify(len(self._waiting))

    def _at_fork_reinit(self) -> None:
        """Do nothing. Python's threading calls this in a forked process."""


class SimpleQueue:
    def __init__(self) -> None:
        self._items: deque[Any] = deque()
        self._waiters: list[Thread] = []

    def __class_getitem__(cls, _: object) -> type:
        return cls

    def put(self, item: object) -> None:
        self._items.append(item)
        wake_all(self._waiters)

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        if not self._items and not wait_until(self._waiters, lambda: self._items, timeout if block else 0):
            raise queue.Empty
        return self._items.popleft()

    def get_nowait(self) -> Any:
        return self.get(block=False)


class Local:
    """Replaces `threading.local`. The scheduler loads a thread's attributes, so that their use stays fast."""

    def __new__(cls) -> Local:
        local = super().__new__(cls)
        kernel.thread_locals.append(local)
        return local

    def load(self, thread: Thread) -> None:
        attributes = thread.locals.get(id(self))
        if attributes is None:
            self.__dict__ = thread.locals[id(self)] = {}
            self.__init__()
        else:
            self.__dict__ = attributes


def start(thread: Any) -> None:
    def run() -> None:
        try:
            thread.run()
        finally:
            thread.is_simulated_alive = False
            wake_all(thread.joiners)

    thread.is_simulated_alive = True
    thread.joiners = []
    kernel.process.start_thread(run)


def join(thread: Any, timeout: float | None = None) -> None:
    wait_until(thread.joiners, lambda: not thread.is_simulated_alive, timeout)


def install() -> None:
    threading.Lock = Lock
    threading.RLock = RLock
    threading.Condition = Condition
    threading.local = Local
    threading.Thread.start = start
    threading.Thread.join = join
    threading.Thread.is_alive = lambda thread: getattr(thread, "is_simulated_alive", False)
    queue.SimpleQueue = SimpleQueue
