"""All settings of Python's garbage collector and thread scheduler, for the agent, the server process and the proxy.

A garbage collection blocks the event loop. It is rarely needed, because requests and state changes create no reference
cycles, so reference counting frees their objects (tests/attack/test_cycles.py). So the agent collects rarely, and the
server process only when its memory has doubled.
"""

from __future__ import annotations

import gc
import resource
import sys
import time
from collections.abc import Callable
from typing import NamedTuple

#: Maximum time that one thread runs Python while another waits. Shorter than any time slice of wire/scheduler.py.
THREAD_SWITCH_INTERVAL_S = 0.0001
MEMORY_CHECK_INTERVAL_S = 5.0


def shorten_thread_switch_interval() -> None:
    """Keep the event loop and the disk threads from waiting long for each other.

    With Python's default of 5 ms, a busy loop delays each Raft log write by 20 to 100 ms, and a thread that encodes a
    snapshot blocks the loop for 5 ms at a time.
    """
    sys.setswitchinterval(THREAD_SWITCH_INTERVAL_S)


def collect_rarely() -> None:
    """Raise the garbage collector's thresholds, so that short-lived objects do not trigger a collection.

    A collection scans all young objects while the event loop is blocked: 300 blocking queries hold 40,000 objects,
    which take 8 ms. Imports, too, create many objects but little garbage.
    """
    gc.set_threshold(100_000, 20, 1000)


def freeze_startup_objects(*, collect_first: bool = True) -> None:
    """Exclude all existing objects, such as modules and classes, from future collections."""
    if collect_first:
        gc.collect()
    gc.freeze()


def disable_automatic_collection() -> None:
    """Turn the collector off, before a large state is loaded. The caller must run `collect_when_memory_doubles`."""
    freeze_startup_objects()
    gc.disable()


def resident_bytes() -> int:
    """Return the resident memory of this process. Raises OSError if no file descriptor is left."""
    with open("/proc/self/statm", "rb") as file:
        return int(file.read().split()[1]) * resource.getpagesize()


class MemoryUse(NamedTuple):
    """Two measures of memory, because neither is enough alone.

    Resident memory seldom shrinks after a collection, so a steady leak would double it again and again. The number of
    Python's allocated blocks does shrink, but counts a large buffer as one block.
    """

    resident_bytes: int
    blocks: int

    @classmethod
    def measure(cls) -> MemoryUse:
        return cls(resident_bytes(), sys.getallocatedblocks())


class DoublingCollector:
    """Runs a full garbage collection whenever memory use has doubled, so that reference cycles cannot leak for ever.

    A collection pauses the process for about 6 µs per service instance with a check: 0.1 s for 20,000 instances, and
    1.3 s for 200,000. Above about 60,000 instances the pause exceeds the shortest election timeout, and a leader may
    lose its leadership. No write is lost by that, and it is rare: it happens once per doubling of the state, and never
    at a constant size without a leak.
    """

    def __init__(
        self, measure: Callable[[], MemoryUse] = MemoryUse.measure, collect: Callable[[], int] = gc.collect
    ) -> None:
        self._measure, self._collect = measure, collect
        self._baseline: MemoryUse | None = None

    def check(self) -> int | None:
        """Collect garbage if memory use has doubled, and return the number of unreachable objects. Otherwise return
        None.

        The first call only records the baseline.
        """
        now = self._measure()
        self._baseline = self._baseline or now
        if all(used < 2 * before for used, before in zip(now, self._baseline)):
            return None
        unreachable = self._collect()
        self._baseline = self._measure()
        return unreachable


async def collect_when_memory_doubles() -> None:
    """Run a `DoublingCollector` until cancelled. Start it after the state is loaded, which is then the baseline."""
    import asyncio  # here, because the proxy imports this module, and loads neither asyncio nor logging

    from rostra.runtime import log

    collector = DoublingCollector()
    while True:
        started = time.perf_counter()
        try:
            unreachable = collector.check()
        except OSError:  # no file descriptor is left; the next check may have one
            unreachable = None
        if unreachable is not None:
            seconds = round(time.perf_counter() - started, 3)
            log.get("gc").info("memory has doubled; collected garbage", unreachable=unreachable, seconds=seconds)
        await asyncio.sleep(MEMORY_CHECK_INTERVAL_S)
