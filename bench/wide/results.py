"""The result of a row, and what follows from all results: validity, ratios, means and growth."""

from collections.abc import Sequence
from dataclasses import dataclass
from enum import StrEnum
from statistics import geometric_mean
from typing import NamedTuple

from bench.wide.rows import Mode, Row

#: No row should have a lower ratio.
RATIO_MIN = 0.5
#: Two results are comparable if their sizes differ by at most the factor, or by at most the allowance.
_BYTES_FACTOR = 2.0
_BYTES_ALLOWANCE = 512
_ITEMS_FACTOR = 1.1
#: A row is flagged if its time grows this much faster than its result, and by at least `_GROWTH_MS_MIN`.
_GROWTH_FACTOR = 2.0
_GROWTH_MS_MIN = 1.0


class Clock(StrEnum):
    WALL = "wall"
    CPU = "cpu"


class Group(NamedTuple):
    """The rows of one geometric mean."""

    title: str
    modes: tuple[Mode, ...]
    target: float | None = None


GROUPS = (
    Group("after a change, writes and commands", (Mode.CHANGED, Mode.WRITE, Mode.COMMAND), 1.1),
    Group("repeated reads", (Mode.REPEATED,), 2.5),
    Group("first reads", (Mode.FIRST,)),
    Group("only reads after a change", (Mode.CHANGED,)),
    Group("only writes", (Mode.WRITE,)),
    Group("only commands", (Mode.COMMAND,)),
)


@dataclass(frozen=True, slots=True)
class Timing:
    """The medians of one side, and the size of its last result."""

    wall_ms: float
    cpu_ms: float
    samples: int
    size_bytes: int
    items: int | None = None

    def ms(self, clock: Clock) -> float:
        return self.wall_ms if clock is Clock.WALL else self.cpu_ms


@dataclass(frozen=True, slots=True)
class Result:
    row: Row
    size: str
    rostra: Timing | None = None
    consul: Timing | None = None
    failure: str = ""

    @property
    def problem(self) -> str:
        """Why the row is invalid, or ""."""
        ours, theirs = self.rostra, self.consul
        if ours is None or theirs is None or self.row.case.sizes_differ:
            return self.failure
        if not _are_close(ours.items or 0, theirs.items or 0, _ITEMS_FACTOR):
            return f"Rostra's result has {ours.items} items, and Consul's {theirs.items}"
        if not _are_close(ours.size_bytes, theirs.size_bytes, _BYTES_FACTOR, _BYTES_ALLOWANCE):
            return f"Rostra's result has {ours.size_bytes} bytes, and Consul's {theirs.size_bytes}"
        return ""

    def ratio(self, clock: Clock) -> float | None:
        """Return Consul's time divided by Rostra's, or None if the row is invalid or Rostra's own."""
        if self.rostra is None or self.consul is None or self.problem:
            return None
        return self.consul.ms(clock) / self.rostra.ms(clock)


class Growth(NamedTuple):
    """One of Rostra's own rows at both sizes."""

    row: Row
    small: Timing
    large: Timing

    @property
    def of_result(self) -> float:
        return max(self.large.size_bytes, 1) / max(self.small.size_bytes, 1)

    def of_time(self, clock: Clock) -> float:
        return self.large.ms(clock) / self.small.ms(clock)

    def excess(self, clock: Clock) -> float:
        """Return how many times faster the time grows than the result."""
        return self.of_time(clock) / max(self.of_result, 1)

    def is_flagged(self, clock: Clock) -> bool:
        return self.excess(clock) > _GROWTH_FACTOR and self.large.ms(clock) - self.small.ms(clock) > _GROWTH_MS_MIN


def ranked(results: Sequence[Result], clock: Clock) -> list[tuple[float, Result]]:
    """Return the valid rows that Consul has too, each after its ratio, the worst first."""
    rated = [(ratio, result) for result in results if (ratio := result.ratio(clock))]
    return sorted(rated, key=lambda pair: pair[0])


def ratios_of(group: Group, results: Sequence[Result], clock: Clock) -> list[float]:
    return [ratio for ratio, result in ranked(results, clock) if result.row.mode in group.modes]


def mean(group: Group, results: Sequence[Result], clock: Clock) -> float | None:
    ratios = ratios_of(group, results, clock)
    return geometric_mean(ratios) if ratios else None


def growths(results: Sequence[Result], clock: Clock) -> list[Growth]:
    """Return Rostra's own rows that are valid at both sizes, the fastest growth first."""
    own = [(result.row, result.size, result.rostra) for result in results if result.rostra and not result.row.is_shared]
    small = {(row.name, row.mode): timing for row, size, timing in own if size == "small"}
    found = [
        Growth(row, small[row.name, row.mode], timing)
        for row, size, timing in own
        if size == "large" and (row.name, row.mode) in small
    ]
    return sorted(found, key=lambda growth: -growth.excess(clock))


def _are_close(one: int, other: int, factor: float, allowance: int = 0) -> bool:
    low, high = sorted((one, other))
    return high <= max(low * factor, low + allowance)
