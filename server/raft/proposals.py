"""Pending writes (proposals) on the leader: those that are queued, and those that are appended but not yet applied.

Only one Raft entry is uncommitted at a time. Proposals that arrive meanwhile are batched into the next entry (group
commit). A proposal fails with NoLeader if it will never be applied, and with Timeout if its outcome is unknown.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial

import msgpack

from rostra.runtime.observability import conditions
from rostra.runtime.observability.metrics import Histogram, counters_to_map, durations
from rostra.server.raft.persistence.journal import Journal
from rostra.server.raft.pysyncobj_adapter import BATCH
from rostra.wire.errors import Internal, NoLeader, RostraError, Timeout, TooLarge, overloaded
from rostra.wire.outcome import Outcome

#: One Raft entry carries up to this many proposals.
BATCH_ENTRIES_MAX = 1024
#: One Raft entry carries up to this many bytes; a single larger proposal has an entry of its own.
BATCH_BYTES_MAX = 512 << 10
PROPOSAL_BYTES_MAX = 2 << 20
#: Limit on queued bytes, above which proposals are refused.
PENDING_BYTES_MAX = 64 << 20


def fail_all(outcomes: Iterable[Outcome], error: Callable[[], RostraError]) -> None:
    for outcome in outcomes:
        if not outcome.done():
            outcome.set_exception(error())


@dataclass(slots=True)
class _Batch:
    """The proposals that this leader has appended as one Raft entry, and the callers that wait for their results."""

    term: int
    entries: list[bytes]
    outcomes: list[Outcome]
    started_s: float


@dataclass(slots=True)
class _Counters:
    proposals: int = 0
    batches: int = 0
    commit: Histogram = field(default_factory=durations)


class Proposals:
    """The leader's queue of proposals and its unapplied batches. `perf` is a clock in seconds."""

    def __init__(self, journal: Journal, perf: Callable[[], float]) -> None:
        self._journal = journal
        self._perf = perf
        self.pending: deque[tuple[bytes, Outcome]] = deque()
        self._pending_bytes = 0
        self._batches: dict[int, _Batch] = {}  # by index
        self._counters = _Counters()

    def add(self, entry: bytes, outcome: Outcome) -> None:
        if len(entry) > PROPOSAL_BYTES_MAX:
            outcome.set_exception(
                TooLarge(f"a log entry of {len(entry)} bytes; at most {PROPOSAL_BYTES_MAX} are allowed")
            )
        elif self._pending_bytes > PENDING_BYTES_MAX:
            outcome.set_exception(overloaded("too many writes wait for the disk or the followers"))
        else:
            self.pending.append((entry, outcome))
            self._pending_bytes += len(entry)

    def write(self, term: int) -> None:
        """Append the next batch of queued proposals to the log."""
        pending = self.pending
        entries = list[bytes]()
        outcomes = list[Outcome]()
        size = 0
        while pending and len(entries) < BATCH_ENTRIES_MAX:
            entry, outcome = pending[0]
            size += len(entry)
            if entries and size > BATCH_BYTES_MAX:
                break
            pending.popleft()
            self._pending_bytes -= len(entry)
            if not outcome.done():  # else the caller has given up
                entries.append(entry)
                outcomes.append(outcome)
        if entries:
            index = self._journal.last_index + 1
            self._journal.add(BATCH + msgpack.packb(entries), index, term)
            self._batches[index] = _Batch(term, entries, outcomes, self._perf())
            self._counters.batches += 1
            self._counters.proposals += len(entries)

    def unpacked(self, index: int, command: bytes) -> list[bytes]:
        """Return the proposals in log entry `index`."""
        batch = self._batches.get(index)
        if batch is not None and batch.term == self._journal.term_at(index):
            return batch.entries
        proposals: object = msgpack.unpackb(memoryview(command)[1:])
        if not isinstance(proposals, list) or not all(type(proposal) is bytes for proposal in proposals):
            raise Internal(f"log entry {index} is not a batch of proposals")
        return proposals

    def answer(self, index: int, results: list[object]) -> None:
        """Deliver the results of entry `index` to its proposers, if it was proposed on this server."""
        batch = self._batches.pop(index, None)
        if batch is None:
            return
        if self._journal.term_at(index) != batch.term:
            raise Internal(f"entry {index} was replaced while this server led term {batch.term}")
        self._counters.commit.add(self._perf() - batch.started_s)
        for outcome, result in zip(batch.outcomes, results):
            if not outcome.done():
                try:
                    outcome.set_result(result)
                except Exception as e:  # H15: a failing callback must not disturb apply
                    conditions.report_defect("results of writes", e)

    def abandon(self, why: str) -> None:
        """Fail appended proposals with Timeout and queued ones with NoLeader, because leadership has ended."""
        batches, self._batches = self._batches, {}
        pending = self.pending
        self.pending = deque()
        self._pending_bytes = 0
        for batch in batches.values():
            fail_all(batch.outcomes, partial(Timeout, f"{why}: the write may or may not have been done"))
        fail_all((outcome for _, outcome in pending), NoLeader)

    def metrics(self) -> dict[str, object]:
        return {"pending": len(self.pending), **counters_to_map(self._counters)}
