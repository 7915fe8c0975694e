"""Dispatches messages, connection changes and membership changes to the parts of the Raft layer."""

from collections.abc import Callable
from dataclasses import dataclass

from rostra.server.raft.active_configuration import Membership
from rostra.server.raft.amnesia import AmnesiaDetector
from rostra.server.raft.configuration import Members
from rostra.server.raft.elections import Elections
from rostra.server.raft.fail_stop import RunState, or_stop
from rostra.server.raft.message_filter import MessageFilter
from rostra.server.raft.messages import Message
from rostra.server.raft.peer_history import PeerHistory
from rostra.server.raft.persistence.journal import Journal
from rostra.server.raft.pysyncobj_adapter import SyncObjAdapter
from rostra.server.raft.read_index import ReadIndex
from rostra.server.raft.replication import Replication
from rostra.server.raft.snapshotting import Snapshots
from rostra.server.raft.transport import Links
from rostra.server.raft.turns import Turns

#: Messages that are accepted only from a follower of this server.
_RESPONSES = frozenset({"next_node_idx", "snapshot_answer"})


@dataclass(eq=False)
class PeerEvents:
    """Handles incoming messages, connection changes and membership changes.

    `starts` counts this server's starts, and `lineage` has the IDs of the latest ones. Both are sent on each new
    connection.
    """

    run_state: RunState
    turns: Turns
    node_id: str
    syncobj: SyncObjAdapter
    journal: Journal
    membership: Membership
    links: Links
    filter: MessageFilter
    replication: Replication
    elections: Elections
    reads: ReadIndex
    snapshots: Snapshots
    amnesia: AmnesiaDetector
    history: PeerHistory
    starts: int
    lineage: tuple[str, ...]
    on_members: Callable[[Members], None]

    @or_stop
    def on_message(self, peer_id: str, message: Message) -> None:
        if self.run_state.is_running:
            if message["type"] in _RESPONSES and peer_id not in self.replication.followers:
                return  # from a non-member, see `RaftLog.introduce`
            if peer_id in self.amnesia.lost:
                return
            if message["type"] in ("lived", "outlived"):
                self.amnesia.on_message(peer_id, message)
                return
            if message["type"] == "recovering":
                self.replication.recovers(peer_id, message["for_ms"])
                return
            self.filter.inbound(peer_id, message)
            self.reads.settle()
            self.turns.schedule()

    @or_stop
    def on_link(self, peer_id: str, is_up: bool) -> None:
        if not self.run_state.is_running:
            return
        if is_up:
            if self.lineage:
                last = self.journal.durable_index
                lived = {"type": "lived", "starts": self.starts, "lineage": self.lineage, "last_index": last}
                self.links.post(peer_id, lived)
            self.announce_recovery(peer_id)
            self.replication.link_up(peer_id)
        else:
            self.amnesia.link_down(peer_id)
            self.replication.link_down(peer_id)
            self.snapshots.stop_sending(peer_id)
            if self.syncobj.leader_id() == peer_id:
                self.elections.leader_link_lost()
        self.turns.schedule()

    def announce_recovery(self, peer_id: str) -> None:
        """Tell a peer for how long this server still avoids leadership, if it does."""
        if left_ms := self.elections.recovery_left_ms():
            self.links.post(peer_id, {"type": "recovering", "for_ms": left_ms})

    def on_members_changed(self) -> None:
        """Pass the new member list to every part that counts votes or has connections."""
        members = self.membership.members
        is_committed = self.run_state.is_running and self.membership.index <= self.syncobj.commit_index()
        accepted = self.membership.heard(is_settled=is_committed)
        others = [m for m in members if m.id != self.node_id]
        deciding = [m.id for m in others if m.votes]
        self.syncobj.set_peers(deciding, [m.id for m in others if not m.votes])
        self.replication.set_members((m.id, m.votes) for m in others)
        self.elections.set_voters(m.id for m in members if m.votes)
        self.links.set_members(accepted)
        self.history.forget_all_but({m.key_hash for m in accepted})
        for follower_id, follower in self.replication.followers.items():
            follower.up = self.links.links[follower_id].is_up
        self.on_members(members)
        if self.run_state.is_running:
            self.turns.schedule()
