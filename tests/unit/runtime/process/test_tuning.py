"""The collection policies, and the rule that collector and thread settings are in one module."""

import asyncio
import gc
import re
import subprocess
import sys
import weakref
from pathlib import Path
from types import SimpleNamespace

import pytest

from rostra.runtime.process import tuning
from rostra.runtime.process.tuning import LeakDetector, MemoryUse
from tests.support.waiting import eventually

ROOT = Path(__file__).parents[4]


class Heap:
    """A process whose resident memory never shrinks, and which reuses what a collection has freed."""

    def __init__(self):
        self.rows = 0
        self.garbage = 0
        self.resident = 0
        self.detector = LeakDetector(lambda: self.rows, self.measure)

    def measure(self):
        blocks = 1000 + 13 * self.rows + self.garbage
        self.resident = max(self.resident, 120 * blocks)
        return MemoryUse(self.resident, blocks)


def test_leak_is_suspected_when_memory_has_doubled_and_not_before():
    heap = Heap()
    heap.garbage = 999
    assert not heap.detector.suspects_leak()
    heap.garbage = 1000
    assert heap.detector.suspects_leak()


def test_state_that_grows_and_shrinks_is_no_leak():
    heap = Heap()
    for heap.rows in (*range(0, 400_000, 1000), 0):
        assert not heap.detector.suspects_leak()


def test_steady_leak_stays_limited_although_resident_memory_never_shrinks():
    heap = Heap()
    for _ in range(100_000):
        heap.garbage += 1
        if heap.detector.suspects_leak():
            heap.garbage = 0
            heap.detector.reset()
    assert heap.resident == 120 * 2000


def test_leak_of_few_large_buffers_is_suspected():
    heap = Heap()
    heap.resident *= 2
    assert heap.detector.suspects_leak()


def test_young_cycles_are_freed_without_scanning_the_loaded_state():
    code = """
import asyncio, gc, weakref
from rostra.runtime.process import tuning

class Cycle:
    def __init__(self):
        self.itself = self

async def main():
    tuning.disable_automatic_collection()
    old = weakref.ref(Cycle())
    task = asyncio.create_task(tuning.collect_young_objects())
    await asyncio.sleep(0)
    young = weakref.ref(Cycle())
    while young():
        await asyncio.sleep(0.01)
    print("scanned" if old() is None else "skipped")
    gc.collect()
    print("freed" if old() is None else "leaked")

asyncio.run(main())
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=60, check=True)
    assert done.stdout.split() == ["skipped", "freed"]


async def test_agent_starts_no_automatic_collection_which_might_scan_old_objects():
    def note(phase, _):
        phases.append(phase)

    phases = []
    gc.enable()  # a server that an earlier test ran in this process has turned it off
    task = asyncio.create_task(tuning.collect_periodically())
    await asyncio.sleep(0)
    gc.callbacks.append(note)
    kept = [[] for _ in range(3 * gc.get_threshold()[0])]
    gc.callbacks.remove(note)
    del kept
    task.cancel()
    await asyncio.wait([task])
    assert phases == []
    assert gc.isenabled()


async def test_agent_frees_old_cycles_without_waiting_for_more_allocations(monkeypatch):
    monkeypatch.setattr(tuning, "PERIODIC_INTERVAL_S", 0.01)
    monkeypatch.setattr(tuning, "PERIODIC_BLOCKS_MAX", 1 << 62)
    cycle = Heap()  # its detector refers to it
    gc.collect()  # moves it to the oldest generation
    reference = weakref.ref(cycle)
    del cycle
    task = asyncio.create_task(tuning.collect_periodically())
    await eventually(lambda: reference() is None)
    task.cancel()


async def test_periodic_collection_skips_a_large_heap(monkeypatch):
    limit = tuning.PERIODIC_BLOCKS_MAX
    collected_at = []
    readings = [100, 100 + limit + 1, 100 + limit]  # the first is the baseline

    def blocks():
        return readings.pop(0) if readings else 1 << 62

    monkeypatch.setattr(tuning, "sys", SimpleNamespace(getallocatedblocks=blocks))
    monkeypatch.setattr(gc, "collect", lambda *young: young or collected_at.append(len(readings)))
    monkeypatch.setattr(tuning, "PERIODIC_INTERVAL_S", 0)
    task = asyncio.create_task(tuning.collect_periodically())
    await eventually(lambda: not readings)
    task.cancel()
    assert collected_at == [0]


@pytest.mark.parametrize(
    ("is_large", "readings", "expected"),
    [
        (False, [100, OSError("too many open files"), 199, 200], ["collect"]),
        (True, [100, 200, 200], ["step down", "collect"]),
        (True, [100, 200, 199], []),
    ],
    ids=["small process", "large process", "passing peak"],
)
async def test_leader_steps_down_before_a_long_collection(monkeypatch, is_large, readings, expected):
    done = []
    readings = list(readings)

    def resident_bytes():
        reading = readings.pop(0) if readings else 100
        if isinstance(reading, OSError):
            raise reading
        return reading

    async def step_down():
        done.append("step down")

    monkeypatch.setattr(tuning, "resident_bytes", resident_bytes)
    monkeypatch.setattr(tuning, "gc", SimpleNamespace(collect=lambda: done.append("collect")))
    monkeypatch.setattr(tuning, "MEMORY_CHECK_INTERVAL_S", 0)
    monkeypatch.setattr(tuning, "LONG_COLLECTION_DELAY_S", (0, 0))
    monkeypatch.setattr(tuning, "QUICK_BLOCKS_MAX", 0 if is_large else 1 << 62)
    task = asyncio.create_task(tuning.collect_leaks(lambda: 0, step_down))
    await eventually(lambda: not readings)
    task.cancel()
    assert done == expected


def test_thread_switch_interval_is_shorter_than_a_scheduler_slice():
    code = """
import sys
from rostra.runtime.process.tuning import shorten_thread_switch_interval
from rostra.wire.transport.scheduler import SLICE_S
before = sys.getswitchinterval()
shorten_thread_switch_interval()
print(before > SLICE_S > sys.getswitchinterval())
"""
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, timeout=30, check=True)
    assert done.stdout == "True\n"


def test_no_other_module_tunes_the_collector_or_threads():
    setting = re.compile(r"\b(import gc|from gc|setswitchinterval|stack_size)\b")
    packages = ("acl", "agent", "cli", "connect", "connect_proxy", "dns", "mesh", "runtime", "server", "wire")
    found = [path for name in packages for path in (ROOT / name).rglob("*.py") if setting.search(path.read_text())]
    assert found == [ROOT / "cli/main.py", ROOT / "runtime/process/tuning.py"]  # a command must not import the latter
