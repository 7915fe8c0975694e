"""Detects a server that has lost Raft entries that it acknowledged (*amnesia*). Such a server is ignored and told to
stop.

The first message on each connection lists the IDs of the sender's recent process starts, and its last durable log
index. `peer_history.py` compares that message with what this server knows about the sender. For that comparison, the
leader also records which entries each follower has acknowledged.
"""

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from rostra.runtime.observability import log as logging
from rostra.server.raft.messages import Message
from rostra.server.raft.peer_history import PeerHistory
from rostra.server.raft.pysyncobj_adapter import SyncObjAdapter, server
from rostra.server.raft.replication import Replication
from rostra.server.raft.transport import Links
from rostra.wire.values.shell import shell_words

log = logging.get("raft")


@dataclass(eq=False, repr=False)
class AmnesiaDetector:
    """Detects peers that have lost data. Calls `on_log_lost(reason)` if a member reports that this server lost data."""

    _syncobj: SyncObjAdapter
    _links: Links
    _replication: Replication
    _history: PeerHistory
    _on_log_lost: Callable[[str], None]
    lost: set[str] = field(default_factory=set)  # peers that have lost data; their messages are ignored

    def on_message(self, peer_id: str, message: Message) -> None:
        """Handle a "lived" or "outlived" message from a peer.

        "lived" lists the peer's recent process starts and its last log index, which are checked for signs of data loss.
        "outlived" reports that this server has lost data and must stop.
        """
        member = self._links.links[peer_id].member
        if message["type"] == "outlived":
            if peer_id in self._replication.followers:  # only a member may stop this server
                self._on_log_lost(f"{member.name} says: {message['reason']}")
            return
        if self._syncobj.is_leader():
            self.note_acknowledged([peer_id])
        problem = self._history.problem(member.key_hash, message)
        if problem:
            log.err(
                "a server lost acknowledged entries: ignoring it and telling it to stop",
                server=member.name,
                reason=problem,
                hint=(
                    f"replace it: `rostra operator raft remove-peer -id={shell_words(peer_id)}`, and an empty data"
                    " directory there"
                ),
            )
            self._links.post(peer_id, {"type": "outlived", "reason": problem})
            self._links.flush()
            self.lost.add(peer_id)
            self._syncobj.forget_match(server(peer_id))

    def link_down(self, peer_id: str) -> None:
        self.lost.discard(peer_id)
        if self._syncobj.is_leader():
            self.note_acknowledged([peer_id])

    def note_acknowledged(self, peer_ids: Iterable[str]) -> None:
        """Record the highest committed index that each of these followers has acknowledged.

        A follower whose log later ends before that index has lost data.
        """
        for peer_id in peer_ids:
            link = self._links.links.get(peer_id)
            if link is not None and peer_id in self._replication.followers:
                index = min(self._syncobj.match_index(link.node), self._syncobj.commit_index())
                self._history.acknowledged(link.member.key_hash, index)
