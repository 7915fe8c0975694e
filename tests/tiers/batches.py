"""Divides groups among pytest processes, and decides when the next process starts."""

from collections.abc import Iterable, Sequence
from itertools import groupby
from typing import NamedTuple

from tests.tiers.definitions import Group
from tests.tiers.times import Times

#: A start of pytest costs seconds, so short groups of one directory share a process, up to these limits.
BATCH_S = 120
BATCH_GROUPS_MAX = 25
#: Most tests wait more than they compute. Beyond one batch per core, another starts only while this much is idle.
IDLE_CORES_MIN = 0.3


class Batch(NamedTuple):
    groups: tuple[Group, ...]
    expected_s: float
    #: Whether its only group has failed before.
    is_repeat: bool = False

    @property
    def is_alone(self) -> bool:
        return self.is_repeat or self.groups[0].is_alone

    def __str__(self) -> str:
        if self.is_repeat:
            return f"{self.groups[0]}, repeated"
        others = len(self.groups) - 1
        return f"{self.groups[0]} and {others} more" if others else str(self.groups[0])


def make_batches(groups: Iterable[Group], times: Times) -> list[Batch]:
    """Return the batches in their order: the longest first, and those that need the machine alone last."""
    batches = []
    for _, related in groupby(sorted(groups, key=_kind), _kind):
        batch = Batch((), 0)
        for group in sorted(related):
            seconds = times.expected_s(group)
            if batch.groups and (batch.expected_s + seconds > BATCH_S or len(batch.groups) == BATCH_GROUPS_MAX):
                batches.append(batch)
                batch = Batch((), 0)
            batch = Batch((*batch.groups, group), batch.expected_s + seconds)
        batches.append(batch)
    return sorted(batches, key=lambda batch: (batch.is_alone, -batch.expected_s))


def may_start(batch: Batch, running: Sequence[Batch], cores: int, idle_cores: float, per_core_max: int) -> bool:
    if batch.is_alone:
        return not running
    if len(running) < cores:
        return True
    return len(running) < per_core_max * cores and idle_cores >= IDLE_CORES_MIN


def time_left_s(unfinished: Iterable[tuple[Batch, float]], parallelism: float) -> float:
    """Estimate the time for these batches, each of which has already run for the given seconds."""
    shared_s = [0.0]
    alone_s = 0.0
    for batch, spent_s in unfinished:
        left_s = max(0.0, batch.expected_s - spent_s)
        if batch.is_alone:
            alone_s += left_s
        else:
            shared_s.append(left_s)
    return max(sum(shared_s) / parallelism, *shared_s) + alone_s


def _kind(group: Group) -> tuple[bool, str]:
    return group.is_alone, group.directory
