"""A clock that stands while this process does, for tests in which all parties share one loop.

A busy machine stops a process for tenths of a second, and at times for seconds. Servers in it then elect another
leader, sessions end, and answers come too late: all by right, and none of it is the subject of the test. Under `steady`
such a gap counts as one tick. All else takes its real time. The wall clock and `perf_counter` are left alone.
"""

import _socket
import asyncio
import socket
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
import uvloop
from pysyncobj import syncobj

socket.inet_ntop = _socket.inet_ntop  # importing the library breaks it, see server/raft/pysyncobj_adapter.py

#: The loop looks at the clock this often.
TICK_S = 0.01
#: A longer gap than this between two looks is a stall.
STALL_S = 0.04

_monotonic = time.monotonic
_clock_ns = time.clock_gettime_ns


class _Clock:
    """`time.monotonic`, less the stalls since `looked_s` was set."""

    def __init__(self) -> None:
        self.looked_s: float | None = None
        self.stalled_s = 0.0
        self.is_stopped = False
        self.lock = threading.RLock()

    def __call__(self) -> float:
        if self.looked_s is None:
            return _monotonic()
        with self.lock:
            now_s = _monotonic()
            if self.looked_s is not None:
                gap_s = now_s - self.looked_s
                self.looked_s = now_s
                if self.is_stopped:
                    self.stalled_s += gap_s
                elif gap_s > STALL_S:
                    self.stalled_s += gap_s - TICK_S
            return now_s - self.stalled_s


_clock = _Clock()


def install() -> None:
    """Before Rostra is imported: its parts keep `time.monotonic` as a default. Outside `steady` it is the real one."""
    time.monotonic = _clock


def set_stopped(is_stopped: bool) -> None:
    """Stop or resume the clock under `steady`, to exclude work that the test itself makes slow."""
    _clock()
    _clock.is_stopped = is_stopped


@contextmanager
def steady() -> Iterator[None]:
    """On the running loop. Timers of uvloop stay real ones, and only what it says of the time is steady."""
    loop = asyncio.get_running_loop()
    ticking: asyncio.TimerHandle

    def tick() -> None:
        nonlocal ticking
        ticking = loop.call_later(TICK_S, tick)
        _clock()

    def clock_ns(which: int) -> int:
        return round(_clock() * 1e9) if which == time.CLOCK_BOOTTIME else _clock_ns(which)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "clock_gettime_ns", clock_ns)  # leases
        patch.setattr(syncobj, "monotonicTime", _clock)  # elections
        patch.setattr(uvloop.Loop, "time", _clock)
        _clock.looked_s = _monotonic()
        ticking = loop.call_later(TICK_S, tick)
        try:
            yield
        finally:
            ticking.cancel()
            with _clock.lock:
                _clock.looked_s = None
                _clock.stalled_s = 0.0
