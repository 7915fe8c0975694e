"""Waits for a wall-clock time, such as a certificate's renewal, even if the clock is set or the machine suspended.

The event loop's timers use monotonic time, which notices neither a clock change nor a suspend. So a single timer polls
the wall clock for all waiters.
"""

import asyncio
import math
import time
from collections.abc import Callable

LOOK_S = 2.0


class WallClock:
    """Lets the tasks of one event loop wait for a wall-clock time. `now()` returns seconds since 1970."""

    def __init__(self, now: Callable[[], float] = time.time, *, look_s: float = LOOK_S) -> None:
        self.now = now
        self._look_s = look_s
        self._waiting: dict[asyncio.Timeout, tuple[float, float]] = {}
        self._timer: asyncio.TimerHandle | None = None

    async def until(self, end: float, unless: asyncio.Event, *, begin: float = -math.inf) -> bool:
        """Wait until the wall clock reaches the time `end`, and return True. This may be a few seconds late.

        Also return True if the clock is set back to before the time `begin`. Return False if the event `unless` is set
        first.
        """
        if not begin <= self.now() < end:
            return True
        try:
            async with asyncio.timeout(None) as limit:
                self._waiting[limit] = (begin, end)
                self._arm(end)
                await unless.wait()
                return False
        except TimeoutError:
            return True
        finally:
            self._waiting.pop(limit, None)

    def _arm(self, end: float) -> None:
        if self._timer is None:
            pause_s = max(0.0, min(self._look_s, end - self.now()))
            self._timer = asyncio.get_running_loop().call_later(pause_s, self._look)

    def _look(self) -> None:
        self._timer = None
        now = self.now()
        loop = asyncio.get_running_loop()
        for limit, (begin, end) in list(self._waiting.items()):
            if not begin <= now < end:
                del self._waiting[limit]
                limit.reschedule(loop.time())
        if self._waiting:
            self._arm(min(end for _, end in self._waiting.values()))
