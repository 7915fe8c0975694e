"""Applies committed entries in log order, and wakes the tasks that wait for an index.

Entries are applied in short time slices so that the event loop stays responsive. An entry is a batch of proposals, and
may be only partly applied at the end of a slice. Snapshots are taken and installed only between entries. Any exception
here ends the process (hazards H8 and H16 in docs/internals/raft.md).
"""

import asyncio
import heapq
import itertools
from collections.abc import Callable, Sequence

from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.server.raft.configuration import MEMBERSHIP
from rostra.server.raft.persistence.journal import Journal
from rostra.server.raft.proposals import Proposals
from rostra.server.raft.pysyncobj_adapter import BATCH, NO_OP, SyncObjAdapter
from rostra.server.raft.snapshotting import Snapshots
from rostra.wire.errors import Internal, NoLeader, Timeout

#: The time limit for applying in one turn.
APPLY_TURN_S = 0.001
#: The number of proposals between two checks of the time limit. A registration takes 0.1 to 0.3 ms.
APPLY_SLICE = 4


class Applier:
    """Applies committed entries to the state machine.

    `apply(proposals)` returns one result per finished proposal. If there are fewer results than proposals, the turn
    ends, and the others are passed again in the next one. After an entry's last proposal, `take_note()` returns what
    the journal stores about its results. `members_committed(index)` is called for each configuration entry. `perf` is
    a clock in seconds, and `schedule()` asks the Raft main loop to run again.
    """

    def __init__(
        self,
        syncobj: SyncObjAdapter,
        journal: Journal,
        proposals: Proposals,
        snapshots: Snapshots,
        *,
        apply: Callable[[Sequence[bytes]], Sequence[object]],
        take_note: Callable[[], bytes],
        members_committed: Callable[[int], None],
        perf: Callable[[], float],
        schedule: Callable[[], None],
    ) -> None:
        self._syncobj = syncobj
        self._journal = journal
        self._proposals = proposals
        self._snapshots = snapshots
        self._apply = apply
        self._take_note = take_note
        self._members_committed = members_committed
        self._perf = perf
        self._schedule = schedule
        self._partly: tuple[int, list[bytes], int, list[object]] | None = None  # (index, proposals, done, results)
        self._is_paused = False  # the state machine has ended the last turn
        self._waiters: list[tuple[int, int, asyncio.Future[None]]] = []
        self._sequence = itertools.count()

    @property
    def is_between_entries(self) -> bool:
        return self._partly is None

    def run(self) -> None:
        """Apply committed entries for about `APPLY_TURN_S` seconds, and schedule another call if entries remain."""
        syncobj = self._syncobj
        if self._snapshots.holds_apply:  # its end schedules another turn
            return
        # The end of a large command also ends the turn. Otherwise, a series of them would starve the waiting reads.
        until = self._perf() + (0 if self._is_paused else APPLY_TURN_S)
        self._is_paused = False
        while syncobj.applied_index() < syncobj.commit_index():
            index = syncobj.applied_index() + 1
            if self._apply_some(index, until):
                syncobj.set_applied_index(index)
                self._snapshots.note_applied(self._journal.cost(index))
            if self._is_paused or self._perf() >= until:
                break
        if syncobj.applied_index() < syncobj.commit_index():
            self._schedule()
        self.wake()

    def _apply_some(self, index: int, until: float) -> bool:
        """Apply entry `index`, or as much of it as time allows. Return whether it is fully applied."""
        if self._partly is None:
            command = self._journal.entry(index)[0]
            kind = command[:1]
            if kind == NO_OP:
                return True
            if kind == MEMBERSHIP:
                self._members_committed(index)
                return True
            if kind != BATCH:
                raise Internal(f"log entry {index} is of kind {command[0]}, which this release does not know")
            self._partly = (index, self._proposals.unpacked(index, command), 0, [])
        index, proposals, done, results = self._partly
        while done < len(proposals):
            part = proposals[done : done + APPLY_SLICE]
            outcome = self._apply(part)
            if len(outcome) > len(part):
                raise Internal(f"apply of {len(part)} proposals returned {len(outcome)} results")
            results += outcome
            done += len(outcome)
            self._is_paused = len(outcome) < len(part)
            if self._is_paused or (done < len(proposals) and self._perf() >= until):
                self._partly = (index, proposals, done, results)
                return False
        self._partly = None
        self._journal.annotate(index, self._take_note())
        self._proposals.answer(index, results)
        return True

    # -- who waits for an entry

    def reached(self, index: int) -> asyncio.Future[None]:
        """Return a future that completes when entry `index` is applied."""
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        heapq.heappush(self._waiters, (index, next(self._sequence), waiter))
        return waiter

    async def wait(self, index: int, timeout_s: float) -> None:
        """Wait until entry `index` is applied. Raises Timeout."""
        if not await wait_at_most(timeout_s, self.reached(index)):
            applied = self._syncobj.applied_index()
            raise Timeout(f"this server has applied {applied} of the log, not {index}, after {timeout_s:g} s")

    def wake(self) -> None:
        """Wake the waiters whose entry is applied, or is covered by an installed snapshot."""
        applied = self._syncobj.applied_index()
        while self._waiters and self._waiters[0][0] <= applied:
            waiter = heapq.heappop(self._waiters)[2]
            if not waiter.done():
                waiter.set_result(None)

    def stop(self) -> None:
        for _, _, waiter in self._waiters:
            if not waiter.done():
                waiter.set_exception(NoLeader("this server is stopping"))
        self._waiters.clear()
