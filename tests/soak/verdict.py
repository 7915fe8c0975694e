"""Judges the records of a soak run: no process grows in the second half, and no call fails outside injected faults.

Growth compares two windows: the last sixth of the first half (the baseline), and the last sixth of the second half. In
a two-hour run, these are the last ten minutes of each hour.
"""

from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from statistics import median

from tests.soak.records import Record

GROWTH_MAX = 0.05
WINDOWS_PER_RUN = 12
#: The measures that are compared, with their titles.
MEASURES = {
    "memory_bytes": "Memory",
    "heap_objects": "Heap objects",
    "descriptors": "Descriptors",
    "threads": "Threads",
    "tasks": "Tasks",
    "disk_bytes": "Disk",
}
#: Measures that rise and fall by more than GROWTH_MAX with the requests in progress or with Raft snapshots. They have
#: grown only if their final median also exceeds the baseline's peak.
FLUCTUATING = frozenset({"descriptors", "tasks", "disk_bytes"})
#: Shown but not judged: a pool starts a thread whenever its concurrency reaches a new peak, and one thread is over 5%.
INFORMATIVE = frozenset({"threads"})
#: What takes longer than an hour to reach its limit, with their titles. Samples state each one's limit as `NAME_max`.
LIMITED = {
    "registration_log_bytes": "Registration log",
    "flow_log_bytes": "Flow log",
    "health_history_bytes": "Health history",
    "envoy_bytes": "Memory of an Envoy",
}


@dataclass(frozen=True)
class Change:
    """The median of one measure of one process, in the baseline and in the final window."""

    process: str
    measure: str
    before: float
    after: float
    peak_before: float

    @property
    def growth(self) -> float:
        return (self.after - self.before) / max(self.before, 1)

    @property
    def is_excessive(self) -> bool:
        if self.measure in INFORMATIVE or (self.measure in FLUCTUATING and self.after <= self.peak_before):
            return False
        return self.growth > GROWTH_MAX


class Verdict:
    """The result of a run. It has passed if `problems` is empty."""

    def __init__(self, records: list[Record]) -> None:
        self._records: dict[str, list[Record]] = defaultdict(list)
        for record in records:
            self._records[record["kind"]].append(record)
        self.duration_s: float = max((record["t"] for record in records), default=0.0)
        self._window_s = self.duration_s / WINDOWS_PER_RUN
        #: By process: the samples of those that should run for the whole test.
        self.samples: dict[str, list[Record]] = defaultdict(list)
        for sample in self._records["sample"]:
            if not sample.get("is_transient"):
                self.samples[sample["process"]].append(sample)
        self.faults = self._records["fault"]
        self.failures = self._records["failure"]
        self.unexpected_failures = [failure for failure in self.failures if not self._is_during_fault(failure)]
        self.done: dict[str, int] = self._records["totals"][-1]["done"] if self._records["totals"] else {}
        self.changes: list[Change] = []
        self.problems: list[str] = []
        for process in sorted(self.samples):
            self.problems += self._judge_process(process)
        self.problems += self._judge_load()

    def _judge_process(self, process: str) -> Iterator[str]:
        samples = self.samples[process]
        if restarts := len({sample["pid"] for sample in samples}) - 1:
            yield f"{process}: restarted ({restarts}x)"
        for measure, title in MEASURES.items():
            if not any(measure in sample for sample in samples):
                continue
            before, after = (self._window(samples, measure, end) for end in (self.duration_s / 2, self.duration_s))
            if not before or not after:
                yield f"{process}: no samples of {title.lower()} to compare"
                continue
            change = Change(process, measure, median(before), median(after), max(before))
            self.changes.append(change)
            if change.is_excessive:
                yield f"{process}: {title.lower()} grew by {change.growth:.1%} (limit {GROWTH_MAX:.0%})"
        for measure, title in LIMITED.items():
            if over := [sample for sample in samples if sample.get(measure, 0) > sample.get(f"{measure}_max", 0)]:
                yield f"{process}: {title.lower()} has {over[-1][measure]} bytes (limit {over[-1][f'{measure}_max']})"

    def _judge_load(self) -> Iterator[str]:
        if not self._records["end"]:
            yield "the run has not finished"
        if not self.samples:
            yield "no process was sampled"
        yield from (f"{activity}: never succeeded" for activity, count in self.done.items() if not count)
        for activity, count in Counter(failure["activity"] for failure in self.unexpected_failures).items():
            first = next(failure for failure in self.unexpected_failures if failure["activity"] == activity)
            yield f"{activity}: {count} failed outside injected faults, first at {first['t']:.0f} s: {first['error']}"

    def _window(self, samples: list[Record], measure: str, end: float) -> list[float]:
        return [one[measure] for one in samples if end - self._window_s < one["t"] <= end and measure in one]

    def _is_during_fault(self, failure: Record) -> bool:
        return any(fault["t"] <= failure["t"] <= fault["until"] for fault in self.faults)
