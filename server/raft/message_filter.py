"""The message filter between the network and pysyncobj, which keeps pysyncobj from losing acknowledged writes.

pysyncobj assumes that messages are fresh, ordered, unique and of the current term. The filter drops stale messages, and
rewrites AppendEntries so that only a real conflict truncates the log. It limits a received commit index to the part of
the log that is known to match the leader's. To each response it adds the term and the heartbeat round that is being
answered. It does no I/O.
"""

from collections.abc import Callable
from functools import partial

from pysyncobj.node import Node

from rostra.server.raft.active_configuration import Membership
from rostra.server.raft.elections import Elections
from rostra.server.raft.messages import BadMessage, Message
from rostra.server.raft.persistence.journal import Journal
from rostra.server.raft.pysyncobj_adapter import BATCH, SyncObjAdapter, server
from rostra.server.raft.replication import Replication

#: Maximum plausible lead of a peer's term. No cluster holds this many elections while a server is down.
TERMS_AHEAD_MAX = 1 << 32

#: A follower whose log is full requests its missing entries only once per this many heartbeats.
FULL_ASKS_EVERY = 20


class BrokenInvariant(Exception):
    """A Raft invariant is violated. The process must stop before the damage spreads."""


class MessageFilter:
    def __init__(
        self,
        syncobj: SyncObjAdapter,
        journal: Journal,
        elections: Elections,
        replication: Replication,
        membership: Membership,
        *,
        snapshot: Callable[[str, Message], None],
        snapshot_answer: Callable[[str, Message], None],
        has_room: Callable[[], bool],
        send: Callable[[str, Message], None],
        deliver: Callable[[Node, Message], None],
    ) -> None:
        self._syncobj = syncobj
        self._journal = journal
        self._elections = elections
        self._replication = replication
        self._membership = membership
        self._has_room = has_room
        self._send = send
        self._deliver = deliver
        self._handlers: dict[str, Callable[[str, Message], None]] = {
            "append_entries": self._on_append,
            "next_node_idx": self._on_answer,
            "request_vote": self._on_request_vote,
            "response_vote": self._on_vote,
            "pre_vote": elections.on_pre_vote,
            "pre_vote_reply": elections.on_pre_vote_reply,
            "stale": self._on_stale,
            "timeout_now": elections.on_timeout_now,
            "snapshot": partial(self._on_chunk, snapshot),
            "snapshot_answer": partial(self._on_chunk_response, snapshot_answer),
        }
        # State of the append that is being handled: its round, and the next index that overrides pysyncobj's.
        self._round = 0
        self._answer_next: int | None = None
        self._is_news = False
        self._is_beyond = False  # the append begins after our last entry
        self._asked_full = 0
        self.dropped = 0

    # -- in

    def inbound(self, peer_id: str, message: Message) -> None:
        """Handle a decoded message. Raises BadMessage (close the link) or BrokenInvariant (stop the process)."""
        if max(message.get("term", 0), message.get("current", 0)) > self._syncobj.term() + TERMS_AHEAD_MAX:
            raise BadMessage("a term from the far future")  # it would be persisted, and exhaust the terms
        handle = self._handlers.get(message["type"])
        if handle is None:  # H17 H20: pysyncobj's forwarding and utility messages are not supported
            self.dropped += 1
            return
        handle(peer_id, message)

    def _on_append(self, peer_id: str, message: Message) -> None:
        syncobj = self._syncobj
        if message["term"] < syncobj.term():  # H13: pysyncobj would not respond
            self._reply_stale(peer_id)
            return
        if message["term"] == syncobj.term() and (syncobj.is_leader() or syncobj.leader_id() not in (None, peer_id)):
            if not self._may_lead(peer_id):
                raise BadMessage("a server that cannot lead speaks as a leader")
            raise BrokenInvariant(
                f"two leaders in term {syncobj.term()}: {peer_id} and {syncobj.leader_id()}. "
                "Is the data directory of a server in use twice?"
            )
        self._elections.heard_leader()
        self._round = message["r"]
        leader_commit = message["commit_index"]
        self._answer_next = None
        fits = False
        self._is_beyond = message.get("prevLogIdx", 0) > self._journal.last_index
        if "prevLogIdx" in message:
            fits = self._journal.term_at(message["prevLogIdx"]) == message["prevLogTerm"]
            message = self._only_conflicts(message)
        else:  # H1: it does not show that our log matches the leader's, so it commits nothing
            message = {**message, "commit_index": min(message["commit_index"], syncobj.commit_index())}
        entries = message.get("entries")
        self._is_news = bool(entries)
        self._deliver(server(peer_id), message)
        self._answer_next = None
        self._elections.note_commit(leader_commit)
        if entries and fits:  # else pysyncobj has asked for earlier entries
            self._membership.truncated(entries[0][1])
            self._membership.appended(entries)

    def _may_lead(self, peer_id: str) -> bool:
        """Return whether the peer is a voter in our member list, which may be outdated."""
        return any(member.id == peer_id and member.votes for member in self._membership.members)

    def _only_conflicts(self, message: Message) -> Message:
        """Return an AppendEntries message without the entries that this server already has.

        pysyncobj always truncates the log after `prevLogIdx`, so a repeated message would delete acknowledged entries
        (hazard H2).
        """
        journal = self._journal
        first = journal.first_index
        last = journal.last_index
        prev = message["prevLogIdx"]
        entries = message["entries"]
        if journal.term_at(prev) != message["prevLogTerm"]:
            if first <= prev <= self._syncobj.commit_index():
                raise BrokenInvariant(f"committed entry {prev} differs from the leader's")
            return message  # pysyncobj asks for earlier entries
        known = 0
        while known < len(entries) and journal.term_at(entries[known][1]) == entries[known][2]:
            known += 1
        # Limit the log in memory while apply lags; the leader resends the entries. No-ops and member lists are always
        # accepted, because no leader could be established without them.
        new = entries[known : known + 1]
        is_full = new and prev + known == last and new[0][0][:1] == BATCH and not self._has_room()
        if known == len(entries) or is_full:
            end = prev + known
            self._answer_next = end + 1
            return {
                **message,
                "entries": (),
                "prevLogIdx": last,
                "prevLogTerm": journal.term_at(last),
                "commit_index": min(message["commit_index"], end),
            }
        start = entries[known][1]
        if start <= self._syncobj.commit_index():
            raise BrokenInvariant(f"committed entry {start} differs from the leader's")
        return {
            **message,
            "entries": entries[known:],
            "prevLogIdx": start - 1,
            "prevLogTerm": journal.term_at(start - 1),
        }

    def _on_answer(self, peer_id: str, message: Message) -> None:
        if message["term"] != self._syncobj.term() or not self._syncobj.is_leader():  # H10: pysyncobj would count it
            self.dropped += 1
            return
        if not 1 <= message["next_node_idx"] <= self._journal.last_index + 1 or message["r"] > self._replication.round:
            raise BadMessage("an answer to something that was never sent")
        self._replication.on_answer(peer_id, message)

    def _on_request_vote(self, peer_id: str, message: Message) -> None:
        if message["term"] < self._syncobj.term():
            self._reply_stale(peer_id)
        elif self._elections.accepts_request_vote(message):
            self._deliver(server(peer_id), message)
        else:
            self.dropped += 1

    def _on_chunk(self, take: Callable[[str, Message], None], peer_id: str, message: Message) -> None:
        """Pass on a snapshot chunk from the known leader. Only heartbeats establish who the leader is."""
        if message["term"] < self._syncobj.term():
            self._reply_stale(peer_id)
        elif message["term"] == self._syncobj.term() and self._syncobj.leader_id() == peer_id:
            self._elections.heard_leader()
            take(peer_id, message)
        else:
            self.dropped += 1

    def _on_chunk_response(self, take: Callable[[str, Message], None], peer_id: str, message: Message) -> None:
        if message["term"] != self._syncobj.term() or not self._syncobj.is_leader():  # H10
            self.dropped += 1
            return
        if message["r"] > self._replication.round or message["index"] > self._syncobj.commit_index():
            raise BadMessage("an answer to something that was never sent")
        self._replication.heard(peer_id, message["r"])
        take(peer_id, message)

    def _on_vote(self, peer_id: str, message: Message) -> None:
        if self._elections.accepts_vote(peer_id, message):  # pysyncobj counts votes, not voters
            self._deliver(server(peer_id), message)

    def _on_stale(self, peer_id: str, message: Message) -> None:
        if message["term"] > self._syncobj.term():
            self._syncobj.adopt_term(message["term"])

    def _reply_stale(self, peer_id: str) -> None:
        """Send the current term to a peer whose term is outdated. pysyncobj would not respond to that peer."""
        self._send(peer_id, {"type": "stale", "term": self._syncobj.term()})

    # -- out

    def rewrite(self, message: Message) -> tuple[Message, bool]:
        """Convert an outgoing pysyncobj message to wire form, and return (message, flag).

        The flag is True if the message responds to an AppendEntries without new entries, such as a heartbeat. The
        leader then needs an immediate sign that this follower is alive.
        """
        message = self.outbound(message)
        return message, message["type"] == "next_node_idx" and not self._is_news

    def outbound(self, message: Message) -> Message:
        """Add the fields that pysyncobj omits to an outgoing message.

        A vote request gets the leadership transfer flag. A response to AppendEntries gets the term, the timestamp
        (round) of the request, and a corrected next index.
        """
        if message["type"] == "request_vote":
            return self._elections.about_request_vote(message)
        if message["type"] != "next_node_idx":
            return message
        next_index = message["next_node_idx"]
        if message["success"]:
            next_index = self._answer_next or next_index
        elif message["reset"] and self._is_beyond and not self._has_room() and self._asked_full % FULL_ASKS_EVERY:
            self._asked_full += 1
            message = {**message, "reset": False}  # else the leader would resend at once, in vain
        elif message["reset"]:
            self._asked_full += self._is_beyond and not self._has_room()
            # H11: our committed prefix always matches the leader's log, so one round trip replaces a search.
            next_index = min(next_index, self._syncobj.commit_index() + 1)
        return {**message, "next_node_idx": next_index, "term": self._syncobj.term(), "r": self._round}
