"""Handles this server's changes between follower, candidate and leader.

`Role` implements pysyncobj's callbacks. When a leader steps down, it fails the pending writes, membership changes and
reads.
"""

from collections.abc import Callable
from dataclasses import dataclass, field

from rostra.runtime.observability import log as logging
from rostra.server.raft.amnesia import AmnesiaDetector
from rostra.server.raft.applying import Applier
from rostra.server.raft.configuration_change import ConfigurationChanges
from rostra.server.raft.elections import Elections
from rostra.server.raft.proposals import Proposals
from rostra.server.raft.pysyncobj_adapter import LEADER, SyncObjAdapter
from rostra.server.raft.read_index import ReadIndex
from rostra.server.raft.replication import Replication
from rostra.server.raft.snapshotting import Snapshots

log = logging.get("raft")


@dataclass(slots=True)
class _Counters:
    elections: int = 0
    leaderships: int = 0
    step_downs: int = 0


@dataclass(eq=False)
class Role:
    """Implements the callbacks through which pysyncobj starts elections, sends heartbeats and applies entries.

    Calls `on_role_change(is_leader, leader_id, term)` when any of those three values changes. `RaftLog` describes
    `on_read_state`.
    """

    syncobj: SyncObjAdapter
    elections: Elections
    replication: Replication
    applying: Applier
    amnesia: AmnesiaDetector
    snapshots: Snapshots
    proposals: Proposals
    changes: ConfigurationChanges
    reads: ReadIndex
    clock: Callable[[], int]
    on_role_change: Callable[[bool, str | None, int], None]
    on_read_state: Callable[[], None]
    led_ns: int = -(1 << 62)  # when this server was last the leader
    counters: _Counters = field(default_factory=_Counters)
    _role: tuple[bool, str | None, int] = (False, None, 0)

    def may_campaign(self) -> bool:
        allowed = self.elections.may_campaign()
        self.counters.elections += allowed
        return allowed

    def send_appends(self) -> None:
        self.replication.send_appends()

    def apply_committed(self) -> None:
        if self.syncobj.applied_index() < self.syncobj.commit_index():
            self.on_read_state()  # SHARED: before a result or the commit index leaves this process
        self.applying.run()

    def state_changed(self, old: int, new: int) -> None:
        if new == LEADER:
            self.counters.leaderships += 1
            self.replication.lead()
        elif old == LEADER:
            self.on_read_state()  # SHARED: before this server votes for another
            self.counters.step_downs += 1
            self.led_ns = self.clock()
            self.amnesia.note_acknowledged(self.replication.followers)
            self.snapshots.stop_sending()
            self.abandon("the leader has changed")

    def report(self) -> None:
        role = (self.syncobj.is_leader(), self.syncobj.leader_id(), self.syncobj.term())
        if role != self._role:
            self._role = role
            log.debug("raft role", is_leader=role[0], leader=role[1], term=role[2])
            self.on_role_change(*role)

    def abandon(self, why: str) -> None:
        """Fail all pending writes, membership changes and reads, because leadership has ended."""
        self.proposals.abandon(why)
        self.changes.abandon(why)
        self.reads.abandon()
