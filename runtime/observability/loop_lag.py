"""Measures how long callbacks block the event loop, from how late a periodic timer fires.

`/v1/agent/metrics` shows the result. The timer is also late when other processes have the CPU, so the time that this
thread waited for a CPU is subtracted. Each sample is also capped at the CPU time that the thread has used since the
previous sample.

A sample misses the part of a callback that ran before the timer was due. With the default interval of 100 ms, only one
in a hundred callbacks that take 3 ms is recorded as over 2 ms. That is enough to reveal frequent long callbacks, and
costs almost nothing. An idle loop is sampled only every `IDLE_TICK_S`.

For benchmarks (bench/agent/loop_lag.py), the environment variable ROSTRA_LOOP_TICK_MS sets a fixed interval. An
interval of 1 ms costs 3% CPU. With 0, every loop iteration is measured, and the loop never sleeps.
"""

import asyncio
import os
import time
from contextlib import suppress

from rostra.runtime.clocks.ticks import Pace
from rostra.runtime.observability.metrics import Histogram

DEFAULT_TICK_MS = 100
TICK_S = float(os.environ.get("ROSTRA_LOOP_TICK_MS") or DEFAULT_TICK_MS) / 1000
IDLE_TICK_S = 0.5


class LoopSteps:
    """A sampler of how long callbacks block the event loop. It adds its samples to a histogram from `start` until
    `stop`.
    """

    def __init__(self, seen: Histogram | None = None, *, tick_s: float = TICK_S) -> None:
        self.seen = seen or Histogram()
        self._tick_s = tick_s
        self._pace = Pace(tick_s, IDLE_TICK_S) if tick_s == DEFAULT_TICK_MS / 1000 else None
        self._handle: asyncio.TimerHandle | None = None
        self._due = 0.0
        self._used = 0.0
        self._waited = 0
        self._schedstat = -1

    def start(self) -> None:
        """Start measuring the running event loop. Must be called on that loop's thread."""
        self._loop = asyncio.get_running_loop()
        with suppress(OSError):  # a kernel that does not count it
            self._schedstat = os.open("/proc/thread-self/schedstat", os.O_RDONLY | os.O_CLOEXEC)
        self._arm()

    def stop(self) -> None:
        if self._handle is not None:
            self._handle.cancel()
            self._handle = None
        if self._schedstat >= 0:
            os.close(self._schedstat)
            self._schedstat = -1

    def _arm(self) -> None:
        pause_s = self._pace.next_s() if self._pace else self._tick_s
        self._due = time.perf_counter() + pause_s
        self._used = time.thread_time()
        self._waited = self._waited_ns()
        self._handle = self._loop.call_later(pause_s, self._tick)

    def _tick(self) -> None:
        late_s = time.perf_counter() - self._due
        used_s = time.thread_time() - self._used
        ran_s = late_s - (self._waited_ns() - self._waited) / 1e9
        step_ms = max(0.0, min(ran_s, used_s)) * 1000.0
        self.seen.add(step_ms)
        self._arm()

    def _waited_ns(self) -> int:
        """Return this thread's total wait for a CPU, the second number of its schedstat. Costs 1 µs."""
        return int(os.pread(self._schedstat, 96, 0).split()[1]) if self._schedstat >= 0 else 0
