"""What a measurement is given for one run, and what it returns."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path


@dataclass(frozen=True, slots=True)
class Run:
    """One run of a row. Both sides get the same `Run`, and so the same requests. Number 0 is the warm-up."""

    number: int
    duration_s: int
    directory: Path

    def only_for(self, side: str) -> Run:
        """Return this run with a directory of its own, for requests that hold a token or an ID of one side."""
        return replace(self, directory=self.directory / side / self.directory.name)  # the name is the random seed


@dataclass(frozen=True, slots=True)
class Sample:
    """The result of one run on one side.

    `value` has the unit of its row, and `cpu_us` is the CPU time of the measured processes per request. Any entry in
    `errors` invalidates the row. `command` repeats the load by hand.
    """

    value: float
    p99_ms: float | None = None
    cpu_us: float | None = None
    errors: dict[str, int] = field(default_factory=dict)
    details: dict[str, float] = field(default_factory=dict)
    command: str = ""


Sampler = Callable[[Run], Sample]


def nonzero(**counts: int) -> dict[str, int]:
    return {name: count for name, count in counts.items() if count}


def percentile(values: Sequence[float], percent: float) -> float:
    return sorted(values)[min(len(values) - 1, int(len(values) * percent / 100))]
