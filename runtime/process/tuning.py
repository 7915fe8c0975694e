"""All settings of Python's garbage collector and thread scheduler, for the agent, the server process and the proxy.

A garbage collection blocks the event loop. It is rarely needed, because requests and state changes create no reference
cycles, and neither do ended watches, tasks and connections, so reference counting frees their objects
(tests/attack/test_cycles.py, tests/churn). So the agent and the server process scan only young objects: a scan of full
caches would stall DNS, and one of a large state would last longer than an election timeout. They scan all objects only
if they use far more memory than their data explains. An agent also does so while it is small.
"""

import gc
import resource
import sys
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import NamedTuple

#: Maximum time that one thread runs Python while another waits. Shorter than any time slice of
#: wire/transport/scheduler.py.
THREAD_SWITCH_INTERVAL_S = 0.0001
#: The oldest generation whose collection scans only new objects. Python 3.14.0 to 3.14.4 have an incremental collector,
#: in which generation 1 means a share of the old objects.
YOUNG_GENERATION = 0 if sys.version_info < (3, 14, 5) else 1
#: The intervals of young collections in a busy process, and in an idle one.
YOUNG_INTERVAL_S = 0.1
IDLE_YOUNG_INTERVAL_S = 0.25
AGENT_YOUNG_INTERVAL_S = 0.25
AGENT_IDLE_YOUNG_INTERVAL_S = 0.5
MEMORY_CHECK_INTERVAL_S = 5.0
#: With up to this many allocated blocks, a full collection takes about 0.15 s, well under an election timeout.
QUICK_BLOCKS_MAX = 600_000
#: The range of the random delay before a longer collection. Servers must not pause together, or the quorum is lost.
LONG_COLLECTION_DELAY_S = (60.0, 300.0)
PERIODIC_INTERVAL_S = 120.0
#: An agent that has allocated more blocks than this since its start skips periodic collections, which would be long.
PERIODIC_BLOCKS_MAX = 200_000


def shorten_thread_switch_interval() -> None:
    """Keep the event loop and the disk threads from waiting long for each other.

    With Python's default of 5 ms, a busy loop delays each Raft log write by 20 to 100 ms, and a thread that encodes a
    snapshot blocks the loop for 5 ms at a time.
    """
    sys.setswitchinterval(THREAD_SWITCH_INTERVAL_S)


def begin_imports() -> None:
    """Postpone garbage collection until `end_imports`, because imports create many objects but little garbage.

    The collector stays enabled, since a node may wait for its enrollment meanwhile, for any length of time.
    """
    gc.set_threshold(1_000_000)


def end_imports() -> None:
    """Exclude the imported modules from collections without scanning them, and collect rarely from now on."""
    gc.freeze()
    collect_rarely()


def collect_rarely() -> None:
    """Raise the garbage collector's thresholds, so that short-lived objects do not trigger a collection.

    A collection scans all young objects while the event loop is blocked: 300 blocking queries hold 40,000 objects,
    which take 8 ms. These thresholds apply until a task of this module takes the collections over.
    """
    gc.set_threshold(100_000, 20, 2**31 - 1)


def freeze_startup_objects(*, collect_first: bool = True) -> None:
    """Exclude all existing objects, such as modules and classes, from future collections."""
    if collect_first:
        gc.collect()
    gc.freeze()


async def collect_periodically() -> None:
    """Free an agent's young cycles, as `collect_young_objects` does, until cancelled.

    Also run a full collection every `PERIODIC_INTERVAL_S` while it is short. A larger agent relies on `collect_leaks`.
    Start this just before `freeze_startup_objects`. Automatic collections are off meanwhile, because those of an
    incremental collector scan old objects, whatever the thresholds.
    """
    import asyncio  # here, because the proxy imports this module, and loads neither asyncio nor logging

    from rostra.runtime.clocks.ticks import Pace

    at_start = sys.getallocatedblocks()
    pace = Pace(AGENT_YOUNG_INTERVAL_S, AGENT_IDLE_YOUNG_INTERVAL_S)
    full_at = time.monotonic() + PERIODIC_INTERVAL_S
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        while True:
            await asyncio.sleep(pace.next_s())
            gc.collect(YOUNG_GENERATION)
            if time.monotonic() < full_at:
                continue
            full_at = time.monotonic() + PERIODIC_INTERVAL_S
            if sys.getallocatedblocks() - at_start <= PERIODIC_BLOCKS_MAX:
                gc.collect()
    finally:
        if was_enabled:
            gc.enable()


def disable_automatic_collection() -> None:
    """Turn the collector off, before a large state is loaded. The caller must then run `collect_young_objects` and
    `collect_leaks`.
    """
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


#: A generous estimate of the memory of one row or watch. A service instance with a check is two rows and takes 3 kB.
MEMORY_PER_ROW = MemoryUse(resident_bytes=2048, blocks=16)


class LeakDetector:
    """Detects that memory use is twice what the state explains. `rows()` returns the size of the state.

    The expected use is that of the baseline, plus `MEMORY_PER_ROW` for each row added since.
    """

    def __init__(self, rows: Callable[[], int], measure: Callable[[], MemoryUse] = MemoryUse.measure) -> None:
        self._rows = rows
        self._measure = measure
        self.reset()

    def reset(self) -> None:
        """Take the current memory use as the baseline. Raises OSError like `resident_bytes`."""
        self._baseline = self._measure()
        self._baseline_rows = self._peak_rows = self._rows()

    def suspects_leak(self) -> bool:
        """Raises OSError like `resident_bytes`."""
        self._peak_rows = max(self._peak_rows, self._rows())  # a process keeps the pages of deleted rows
        added = self._peak_rows - self._baseline_rows
        measures = zip(self._measure(), self._baseline, MEMORY_PER_ROW)
        return any(used >= 2 * (before + added * per_row) for used, before, per_row in measures)


async def collect_young_objects() -> None:
    """Free the reference cycles among new objects, until cancelled. Start it after the state is loaded.

    An object is scanned once, so a pause is proportional to the work since the last one, and not to the state. Python's
    own thresholds cannot ensure that: they count allocations minus deallocations, which stays zero as rows change.
    """
    import asyncio  # here, because the proxy imports this module, and loads neither asyncio nor logging

    from rostra.runtime.clocks.ticks import Pace

    gc.freeze()
    gc.unfreeze()  # moves the loaded state to the oldest generation without scanning it
    pace = Pace(YOUNG_INTERVAL_S, IDLE_YOUNG_INTERVAL_S)
    while True:
        await asyncio.sleep(pace.next_s())
        gc.collect(YOUNG_GENERATION)


async def collect_leaks(rows: Callable[[], int], step_down: Callable[[], Awaitable[None]] | None = None) -> None:
    """Run a full collection whenever a `LeakDetector` suspects a leak, until cancelled.

    This frees the cycles that outlived `collect_young_objects`. It pauses the process for about 6 µs per service
    instance. So a large process first waits whether the suspicion lasts, and then awaits `step_down()`, which should
    transfer the leadership.
    """
    import asyncio
    import random

    from rostra.runtime.observability import log

    detector = None
    while True:
        with suppress(OSError):  # no file descriptor is left; the next check may have one
            detector = detector or LeakDetector(rows)
            is_due = detector.suspects_leak()
            if is_due and sys.getallocatedblocks() > QUICK_BLOCKS_MAX:
                await asyncio.sleep(random.uniform(*LONG_COLLECTION_DELAY_S))  # noqa: S311 - guards nothing
                is_due = detector.suspects_leak()
                if is_due and step_down is not None:
                    await step_down()
            if is_due:
                started = time.perf_counter()
                unreachable = gc.collect()
                seconds = round(time.perf_counter() - started, 3)
                log.get("gc").info("memory has doubled; collected garbage", unreachable=unreachable, seconds=seconds)
                detector.reset()
        await asyncio.sleep(MEMORY_CHECK_INTERVAL_S)
