"""The collection policy of the server process, and the rule that collector and thread settings are in one module."""

import asyncio
import gc
import re
import subprocess
import sys
import weakref
from pathlib import Path

import pytest

from rostra.runtime import tuning
from rostra.runtime.tuning import DoublingCollector, MemoryUse
from tests.support.waiting import eventually

ROOT = Path(__file__).parents[3]


class Heap:
    """A process whose resident memory never shrinks, and which reuses what a collection has freed."""

    def __init__(self):
        self.live, self.garbage, self.resident, self.collections = 100, 0, 100, 0
        self.collector = DoublingCollector(self.measure, self.collect)
        assert self.collector.check() is None

    def measure(self):
        self.resident = max(self.resident, self.live + self.garbage)
        return MemoryUse(self.resident, self.live + self.garbage)

    def collect(self):
        found, self.garbage = self.garbage, 0
        self.collections += 1
        return found


def test_collects_when_memory_has_doubled_and_not_before():
    heap = Heap()
    heap.garbage = 99
    assert heap.collector.check() is None
    heap.garbage = 100
    assert heap.collector.check() == 100
    assert heap.collector.check() is None


def test_growing_state_is_collected_once_per_doubling():
    heap = Heap()
    for heap.live in range(100, 1601):
        heap.collector.check()
    assert heap.collections == 4


def test_steady_leak_stays_limited_although_resident_memory_never_shrinks():
    heap = Heap()
    for _ in range(10_000):
        heap.garbage += 1
        heap.collector.check()
    assert heap.resident == 200


def test_leak_of_few_large_buffers_is_collected():
    heap = Heap()
    heap.garbage, heap.resident = 1, 200
    assert heap.collector.check() == 1


async def test_task_frees_a_cycle_and_survives_a_failed_measurement(monkeypatch: pytest.MonkeyPatch):
    readings = [100, OSError("too many open files"), 199]

    def resident_bytes():
        reading = readings.pop(0) if readings else 200
        if isinstance(reading, OSError):
            raise reading
        return reading

    monkeypatch.setattr(tuning, "resident_bytes", resident_bytes)
    monkeypatch.setattr(tuning, "MEMORY_CHECK_INTERVAL_S", 0)
    was_enabled = gc.isenabled()
    gc.disable()
    cycle = weakref.ref(Heap())  # it refers to itself through its collector
    task = asyncio.create_task(tuning.collect_when_memory_doubles())
    try:
        assert cycle() is not None
        await eventually(lambda: cycle() is None)
        assert not readings
    finally:
        task.cancel()
        if was_enabled:
            gc.enable()


def test_thread_switch_interval_is_shorter_than_a_scheduler_slice():
    code = """
import sys
from rostra.runtime.tuning import shorten_thread_switch_interval
from rostra.wire.scheduler import SLICE_S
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
    assert found == [ROOT / "runtime/tuning.py"]
