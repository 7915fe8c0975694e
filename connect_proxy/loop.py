"""The proxy's event loop: one thread and one epoll, with fair scheduling.

Each socket is registered once, edge-triggered and for all events. The proxy can therefore stop and resume reading from
a socket without a system call.

A handler reads one chunk at a time. If it has more to read, it queues itself with `Loop.again`, and continues after all
other handlers have run. A TLS handshake step costs a third of a millisecond. Such steps therefore have a separate queue
(`Loop.later_slow`), of which only a few run per iteration. Other threads schedule callbacks with `Loop.post`.
"""

import heapq
import itertools
import os
import select
import signal
import time
from collections import deque
from collections.abc import Callable
from typing import Final, Protocol

EDGE: Final = select.EPOLLIN | select.EPOLLOUT | select.EPOLLRDHUP | select.EPOLLET
LEVEL: Final = select.EPOLLIN
SLOW_STEPS_PER_TURN: Final = 8
_EVENTS_PER_TURN: Final = 512


class Waits(Protocol):
    """An object that can be given a deadline. Only the loop may set `deadline_s`."""

    deadline_s: float

    def expired(self) -> None: ...


class Loop:
    """An event loop that runs until `stop`. Only `post` and `stop` may be called from other threads."""

    def __init__(self, fault: Callable[[Exception, Callable[..., None] | None], None]) -> None:
        """Create the loop. If a callback raises, `fault(error, callback)` is called and the loop continues."""
        self._epoll = select.epoll()
        self._handlers: dict[int, Callable[[int], None]] = {}
        self._added: dict[int, Callable[[int], None]] = {}  # in this iteration
        self._level: set[int] = set()
        self._again: deque[Callable[[], None]] = deque()
        self._slow: deque[Callable[[], None]] = deque()
        self._timers: list[tuple[float, int, Callable[[], None]]] = []
        self._order = itertools.count()
        self._deadlines: dict[float, dict[Waits, float]] = {}
        self._posted: deque[Callable[[], object]] = deque()
        self._wake = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._signals: tuple[int, int] | None = None
        self._fault = fault
        self._is_stopping = False
        self.now = time.monotonic()
        self.again = self._again.append
        self.later_slow = self._slow.append
        self.add(self._wake, self._woken, LEVEL)

    def add(self, fd: int, handler: Callable[[int], None], events: int = EDGE) -> None:
        """Register a handler for `fd`. The handler takes effect in the loop's next iteration.

        The delay is needed because the current iteration may still hold events of a closed socket that had the same
        descriptor number.
        """
        self._added[fd] = handler
        if events == LEVEL:
            self._level.add(fd)
        self._epoll.register(fd, events)

    def remove(self, fd: int) -> None:
        """Unregister a descriptor before closing it. Its pending events are dropped."""
        if self._handlers.pop(fd, None) or self._added.pop(fd, None):
            self._level.discard(fd)
            self._epoll.unregister(fd)

    def forget(self, fd: int) -> None:
        """Drop the handler of a socket that is about to be closed.

        Closing the socket removes it from epoll, so no extra system call is needed.
        """
        self._handlers.pop(fd, None)
        self._added.pop(fd, None)

    @property
    def slow_steps(self) -> int:
        """Return how many steps wait in the queue of `later_slow`."""
        return len(self._slow)

    def call_later(self, delay_s: float, callback: Callable[[], None]) -> None:
        """Schedule a callback after a delay. The timer cannot be cancelled, so use this only for rare events."""
        heapq.heappush(self._timers, (time.monotonic() + delay_s, next(self._order), callback))

    def expect(self, who: Waits, within_s: float) -> None:
        """Set a deadline: call `who.expired()` after `within_s` seconds, unless `relieve` is called first.

        The deadline replaces any earlier deadline of the same object.
        """
        self.relieve(who)
        who.deadline_s = within_s
        self._deadlines.setdefault(within_s, {})[who] = self.now + within_s

    def relieve(self, who: Waits) -> None:
        if who.deadline_s:
            waiting = self._deadlines.get(who.deadline_s)
            if waiting is not None:
                waiting.pop(who, None)
            who.deadline_s = 0.0

    def post(self, callback: Callable[[], object]) -> None:
        """Run `callback` on the loop. Safe to call from any thread or a signal handler."""
        self._posted.append(callback)
        try:
            os.eventfd_write(self._wake, 1)
        except OSError:
            pass

    def wake_on_signals(self) -> None:
        """Make signals wake the loop. Call this on the main thread.

        Python runs signal handlers only between bytecodes. Without this call, a signal that arrives just before the
        loop blocks in epoll would not be handled until epoll returns.
        """
        ours, theirs = self._signals = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(theirs, warn_on_full_buffer=False)
        self.add(ours, self._signalled, LEVEL)

    def stop(self) -> None:
        self._is_stopping = True
        self.post(lambda: None)

    def run(self) -> None:
        poll = self._epoll.poll
        handlers = self._handlers
        again = self._again
        slow = self._slow
        while not self._is_stopping:
            if self._added:
                handlers.update(self._added)
                self._added.clear()
            events = poll(0 if again or slow else self._patience(), _EVENTS_PER_TURN)
            self.now = time.monotonic()
            current: Callable[..., None] | None = None
            try:
                for fd, mask in events:
                    current = handlers.get(fd)
                    if current is not None:
                        current(mask)
                for _ in range(len(again)):
                    current = again.popleft()
                    current()
                for _ in range(min(len(slow), SLOW_STEPS_PER_TURN)):
                    current = slow.popleft()
                    current()
                current = None
                if self._deadlines or self._timers:
                    self._run_due()
            except Exception as error:
                self._fault(error, current)
                self._tell_again(events)

    def close(self) -> None:
        """Release the loop's descriptors after `run`. Later posts are dropped."""
        self._epoll.close()
        wake, self._wake = self._wake, -1
        os.close(wake)
        if self._signals is not None:
            signal.set_wakeup_fd(-1)
            for fd in self._signals:
                os.close(fd)

    def _tell_again(self, events: list[tuple[int, int]]) -> None:
        """Re-arm the descriptors whose events were skipped because of an exception.

        Edge-triggered epoll would not otherwise report those events again.
        """
        for fd, _ in events:
            if fd in self._handlers and fd not in self._level:
                try:
                    self._epoll.modify(fd, EDGE)
                except OSError:
                    pass

    def _patience(self) -> float | None:
        """Return the seconds until the next timer or deadline, or None if there is none."""
        soonest = self._timers[0][0] if self._timers else None
        for waiting in self._deadlines.values():
            if waiting:
                at = next(iter(waiting.values()))  # equal delays: the oldest is the first
                soonest = at if soonest is None or at < soonest else soonest
        return None if soonest is None else max(0.0, soonest - time.monotonic())

    def _run_due(self) -> None:
        now = self.now
        while self._timers and self._timers[0][0] <= now:
            heapq.heappop(self._timers)[2]()
        for within_s, waiting in list(self._deadlines.items()):
            while waiting:
                who, at = next(iter(waiting.items()))
                if at > now:
                    break
                del waiting[who]
                who.deadline_s = 0.0
                who.expired()
            if not waiting:
                self._deadlines.pop(within_s, None)

    def _signalled(self, _mask: int) -> None:
        if self._signals is not None:
            os.read(self._signals[0], 64)

    def _woken(self, _mask: int) -> None:
        try:
            os.eventfd_read(self._wake)
        except BlockingIOError:
            pass
        posted = self._posted
        for _ in range(len(posted)):
            posted.popleft()()
