"""Reading the counters that `hook/sitecustomize.py` keeps in each process."""

import os
import struct
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from bench.processes import eventually, is_running

WARM_UP = 4
SAMPLES = 40
_ENABLED_OFFSET = 16


class Cost(NamedTuple):
    calls: int
    bytecodes: int


def counting_environment(directory: Path) -> dict[str, str]:
    """Return the variables with which a process keeps its counters in `directory`."""
    paths = [str(Path(__file__).with_name("hook")), os.environ.get("PYTHONPATH")]
    return {"PYTHONPATH": os.pathsep.join(filter(None, paths)), "ROSTRA_COST_DIR": str(directory)}


class Counters:
    """The counters of several processes, as one sum."""

    def __init__(self, directory: Path, pids: Iterable[int]) -> None:
        self._files = [directory / str(pid) for pid in pids]

    def start(self) -> None:
        """Enable counting, and wait until it has begun. A process begins at its next timer."""
        for path in self._files:
            with path.open("r+b") as file:
                os.pwrite(file.fileno(), struct.pack("q", 1), _ENABLED_OFFSET)
        eventually("all processes count", 60, lambda: all(started for *_, started in self._read()))

    def cost(self, request: Callable[[int], object]) -> Cost:
        """Return the median cost of `request(number)`, including the work that follows its response."""
        samples = []
        before = self._wait_for_idle()
        for number in range(WARM_UP + SAMPLES):
            request(number)
            after = self._wait_for_idle()
            samples.append(Cost(after.calls - before.calls, after.bytecodes - before.bytecodes))
            before = after
        return sorted(samples[WARM_UP:])[SAMPLES // 2]

    def _read(self) -> list[tuple[int, ...]]:
        return [struct.unpack("4q", path.read_bytes()) for path in self._files]

    def _total(self) -> Cost:
        calls, bytecodes, *_ = zip(*self._read())
        return Cost(sum(calls), sum(bytecodes))

    def _wait_for_idle(self) -> Cost:
        return eventually("idle processes", 60, self._total_if_idle, every_s=0.002)

    def _total_if_idle(self) -> Cost | None:
        total = self._total()
        if is_running(int(path.name) for path in self._files):
            return None
        return total if total == self._total() else None
