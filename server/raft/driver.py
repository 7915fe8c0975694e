"""The main loop of the Raft layer. One iteration of the loop is called a *turn*.

A turn ticks the Raft library (pysyncobj), appends proposals to the log, sends messages and starts a disk sync. It also
completes the consistent reads for which a majority has confirmed the leadership. A turn runs after each message,
proposal, completed sync and connection change, and on a timer.
"""

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from rostra.runtime.observability.metrics import Histogram, durations
from rostra.server.raft.elections import Elections
from rostra.server.raft.fail_stop import RunState, or_stop
from rostra.server.raft.leadership_transfer import LeadershipTransfer
from rostra.server.raft.persistence.journal import Journal
from rostra.server.raft.persistence.storage import Storage
from rostra.server.raft.proposals import Proposals
from rostra.server.raft.pysyncobj_adapter import SyncObjAdapter, Timing
from rostra.server.raft.read_index import ReadIndex
from rostra.server.raft.replication import Replication
from rostra.server.raft.role import Role
from rostra.server.raft.snapshotting import Snapshots
from rostra.server.raft.stalls import StallDetector
from rostra.server.raft.transport import Links
from rostra.server.raft.turns import Turns

#: A follower writes to disk before it applies, but waits at most this long for the write.
APPLY_LATE_S = 0.001

#: The leader appends no more entries while this many committed ones are unapplied.
UNAPPLIED_MAX = 4

#: Maximum delay before followers are told the commit index, unless one asks for it. Under load the next batch carries
#: it sooner; a separate message would cost as much as the write.
COMMIT_NOTICE_S = 0.004


@dataclass(slots=True)
class _Counters:
    sync: Histogram = field(default_factory=durations)
    turn: Histogram = field(default_factory=durations)


@dataclass(eq=False)
class Driver:
    """Runs each iteration (turn) of the Raft main loop, and owns the timers that start turns. `perf` is a clock in
    seconds.
    """

    run_state: RunState
    turns: Turns
    role: Role
    syncobj: SyncObjAdapter
    journal: Journal
    storage: Storage
    links: Links
    replication: Replication
    elections: Elections
    proposals: Proposals
    reads: ReadIndex
    snapshots: Snapshots
    transfer: LeadershipTransfer
    stalls: StallDetector
    timing: Timing
    perf: Callable[[], float]
    counters: _Counters = field(default_factory=_Counters)
    _loop: asyncio.AbstractEventLoop = field(default_factory=asyncio.get_running_loop)
    _timer: asyncio.TimerHandle | None = None
    _notice: asyncio.TimerHandle | None = None
    _late: asyncio.TimerHandle | None = None
    _disk_first: bool = False

    def start(self) -> None:
        self.run_turn()
        self._on_timer()

    def stop(self) -> None:
        for handle in (self._timer, self._notice, self._late):
            if handle is not None:
                handle.cancel()

    @or_stop
    def run_turn(self) -> None:
        if not self.run_state.is_running:
            return
        started = self.perf()
        self._turn()
        self.role.on_read_state()
        self.counters.turn.add(self.perf() - started)

    def _turn(self) -> None:
        if self.stalls.was_paused():
            self._loop.call_later(self.timing.heartbeat_s / 5, self.turns.schedule)
            return
        syncobj = self.syncobj
        journal = self.journal
        replication = self.replication
        # A follower syncs before it applies, because the leader waits only for the sync. It does so in at most every
        # second turn.
        self._disk_first = not self._disk_first and not syncobj.is_leader() and journal.start_sync()
        if self._disk_first:
            self.links.flush()
            self.role.report()
            if syncobj.applied_index() < syncobj.commit_index():
                self._late = self._loop.call_later(APPLY_LATE_S, self.turns.schedule)
            return  # the end of the sync brings the next turn
        if self._late is not None:
            self._late.cancel()
            self._late = None
        replication.release_held()
        commit = syncobj.commit_index()
        last = journal.last_index
        # As the sole voter, pysyncobj would commit on append, so tick it only when the journal is durable.
        if replication.has_other_voters or journal.is_durable:
            syncobj.doTick(0)
        else:
            self.role.apply_committed()
            replication.is_due |= syncobj.heartbeat_is_due()
        if syncobj.is_leader():
            while self.proposals.pending and self._has_room():
                self.proposals.write(syncobj.term())
            if replication.timer.is_wanted and journal.last_index != last:
                replication.timer.begin(journal.last_index)
            if self.reads.waiting:
                self.reads.begin_round()
            elif journal.last_index != last or replication.is_due:
                syncobj.send_heartbeat()
            elif syncobj.commit_index() != commit and self._notice is None and replication.followers:
                self._notice = self._loop.call_later(COMMIT_NOTICE_S, self._send_commit)
        self.links.release()
        self.links.flush()
        journal.start_sync()  # inline, this calls on_durable, which schedules another turn
        if self.storage.disk is None and journal.last_index != last:
            self.turns.schedule()  # no sync will end and bring the turn that commits
        self.reads.settle()
        self.role.report()
        self.snapshots.take_if_due()

    def _has_room(self) -> bool:
        """Return whether the leader may append another batch of proposals.

        All earlier entries must be committed, and only a few of them may be unapplied. The log must not be full, and no
        leadership transfer may be in progress.
        """
        commit = self.syncobj.commit_index()
        return (
            commit >= self.journal.last_index
            and commit - self.syncobj.applied_index() < UNAPPLIED_MAX
            and self.snapshots.has_room
            and not self.transfer.in_progress
        )

    @or_stop
    def _on_timer(self) -> None:
        if not self.run_state.is_running:
            return
        self._timer = self._loop.call_later(self.timing.heartbeat_s / 2, self._on_timer)
        if not self.stalls.was_paused():
            self._watch_disk()
            self.links.check()
            self.snapshots.check()
            self.storage.report_position()
            self.turns.schedule()  # not a direct call, which would add another self-repeating turn under load

    def _watch_disk(self) -> None:
        others_vote = self.replication.has_other_voters
        hangs = self.elections.disk_hangs = self.stalls.disk_hangs(others_vote=others_vote)
        if hangs and others_vote and self.syncobj.is_leader():
            self.syncobj.step_down()

    def announce_commit(self) -> None:
        """Send the new commit index now instead of after the usual delay, because a follower is waiting for it."""
        if self._notice is not None:
            self._notice.cancel()
            self._send_commit()

    @or_stop
    def _send_commit(self) -> None:
        self._notice = None
        if self.run_state.is_running and self.syncobj.is_leader() and self.replication.has_unannounced_commit():
            self.syncobj.send_heartbeat()
            self.links.flush()

    @or_stop
    def on_durable(self, seconds: float) -> None:
        self.counters.sync.add(seconds)
        self.elections.sync_s = seconds
        if self.run_state.is_running:
            self.links.release()
            self.links.flush()
            self.turns.schedule()
