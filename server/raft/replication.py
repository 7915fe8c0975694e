"""The leader's side of log replication: sends AppendEntries with flow control, and handles the followers' responses.

Every AppendEntries carries a *round*: the leader's clock (CLOCK_BOOTTIME, ns) when the message was sent, made strictly
increasing. Followers echo the round in their responses. The leader lease starts at the latest round that a majority has
echoed, and that round confirms the reads that arrived before it (ReadIndex). Rounds also distinguish responses to old
messages from responses to new ones. A follower's acknowledgement is held back until the entries are durable on the
leader too, because pysyncobj always counts the leader toward the majority and would commit too early.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Callable, Iterable
from operator import itemgetter

from msgspec import Struct, field
from pysyncobj.node import Node

from rostra.server.raft.configuration import Member
from rostra.server.raft.messages import Message
from rostra.server.raft.persistence.journal import Journal
from rostra.server.raft.pysyncobj_adapter import SyncObjAdapter, server
from rostra.server.raft.write_timer import WriteTimer

#: The size limit for one append, which has at least one entry.
MESSAGE_BYTES = 128 << 10
#: The size limit for unacknowledged data per follower.
WINDOW_BYTES = 512 << 10

NEVER = -1
#: The minimum interval between two samples, and so the precision of the lag.
SAMPLE_NS = 100_000_000
#: The samples cover at least five minutes. A longer lag is reported as the age of the oldest sample.
SAMPLES_MAX = 3000


class Follower(Struct):
    """The leader's replication state for one follower, in this term."""

    node: Node
    up: bool = False
    echoed: int = NEVER  # the latest round that it has answered
    reset_floor: int = NEVER  # resets that respond to rounds up to this one are outdated
    votes: bool = True
    told_commit: int = 0  # on the current connection
    highest_commit: int = 0  # that it was ever sent
    is_commit_withheld: bool = False
    recovers_until_ns: int = 0  # it has asked not to lead until then; kept across terms
    streaming: str = ""  # ID of the snapshot that is being sent; no entries are sent meanwhile
    flight: deque[tuple[int, int]] = field(default_factory=deque)  # (last index, bytes) of unanswered messages
    flight_bytes: int = 0
    held: deque[Message] = field(default_factory=deque)  # answers that wait for our own disk

    def forget_flight(self) -> None:
        self.flight.clear()
        self.flight_bytes = 0
        self.held.clear()


class PeerStatus(Struct, frozen=True):
    """The replication status of another server, for autopilot and operators."""

    id: str
    suffrage: str
    is_up: bool
    match_index: int
    lag_entries: int
    lag_s: float  # the age of the oldest entry that it lacks
    last_contact_s: float
    snapshot_progress: float | None  # 0 to 1 while it is sent a snapshot
    is_recovering: bool  # it gave up leadership because it was slow


class Replication:
    """Replicates the leader's log to the followers.

    `send(peer_id, message)` queues a message for a follower. `deliver(node, message)` passes a follower's response to
    pysyncobj.
    """

    def __init__(
        self,
        syncobj: SyncObjAdapter,
        journal: Journal,
        *,
        clock: Callable[[], int],
        send: Callable[[str, Message], None],
        deliver: Callable[[Node, Message], None],
        needs_snapshot: Callable[[str], None],
    ) -> None:
        self._syncobj = syncobj
        self._journal = journal
        self._clock = clock
        self._send = send
        self._deliver = deliver
        self._needs_snapshot = needs_snapshot
        self.followers: dict[str, Follower] = {}
        self._other_voters = 0
        self._begun_lsn: int | None = None  # the journal's lsn at the first message of this leadership
        self._began_alone = False
        self._lag = LagClock()
        self.timer = WriteTimer(clock)
        self.round = 0
        #: Set when a message should go out without waiting for the next heartbeat.
        self.is_due = False

    def set_members(self, others: Iterable[tuple[str, bool]]) -> None:
        """Set the followers, as pairs of (ID, whether it votes)."""
        old = self.followers
        self.followers = {}
        for peer_id, votes in others:
            follower = self.followers[peer_id] = old.get(peer_id) or Follower(server(peer_id))
            follower.votes = votes
        self._other_voters = sum(follower.votes for follower in self.followers.values())
        self.is_due = True

    @property
    def has_other_voters(self) -> bool:
        return self._other_voters > 0

    # -- the life of a leadership and of a link

    def lead(self) -> None:
        """Reset all followers on becoming the leader: earlier responses no longer count."""
        self._begun_lsn = None
        self._began_alone = not self._other_voters
        self._lag = LagClock()
        self.timer = WriteTimer(self._clock)
        for follower in self.followers.values():
            follower.echoed = follower.reset_floor = NEVER
            follower.told_commit = 0
            follower.streaming = ""
            follower.forget_flight()

    def link_up(self, peer_id: str) -> None:
        follower = self.followers.get(peer_id)
        if follower is None:  # a non-member, see `RaftLog.introduce`
            return
        follower.up = True
        follower.told_commit = 0
        follower.streaming = ""
        follower.forget_flight()
        if self._syncobj.is_leader():
            matched = self._syncobj.match_index(follower.node)
            if matched:  # messages in flight are lost; acknowledgements stay valid
                self._syncobj.set_next_index(follower.node, matched + 1)
            self.is_due = True

    def link_down(self, peer_id: str) -> None:
        follower = self.followers.get(peer_id)
        if follower is not None:
            follower.up = False
            follower.streaming = ""
            follower.forget_flight()

    # -- sending

    def new_round(self) -> int:
        self.round = max(self._clock(), self.round + 1)
        return self.round

    def send_appends(self) -> int:
        """Send each connected follower a heartbeat, or as many new entries as flow control allows.

        Return the round: the timestamp that these messages carry.
        """
        if self._begun_lsn is None:
            self._begun_lsn = self._journal.lsn  # the term and its no-op are among the records up to here
        if self._began_alone and self._journal.durable_lsn < self._begun_lsn:
            # A sole voter requests no votes, so nothing has waited for the disk yet. After a power failure now, it
            # would lead the same term again with different entries.
            self.is_due = True
            return self.round
        self.is_due = False
        current = self.new_round()
        if current >= self._lag.due_ns:
            self._lag.sample(self._journal.durable_index, current)
        for peer_id, follower in self.followers.items():
            if follower.up:
                self._send_to(peer_id, follower, current)
        return current

    def _send_to(self, peer_id: str, follower: Follower, current: int) -> None:
        syncobj = self._syncobj
        journal = self._journal
        last = journal.last_index
        next_index = syncobj.next_index(follower.node)
        if 1 < journal.first_index >= next_index and not follower.streaming:
            self._needs_snapshot(peer_id)  # the entries that it lacks are compacted
        # H12: send such a follower one message per call, instead of looping for a whole heartbeat interval.
        next_index = min(max(next_index, journal.first_index + 1), last + 1)
        commit = syncobj.commit_index()
        if (applied := syncobj.applied_index()) < commit:  # so that a silent follower stays among `not_ahead`
            commit = min(commit, max(applied, syncobj.match_index(follower.node)))
        is_first = True
        while True:
            entries = []
            if next_index <= last and follower.flight_bytes < WINDOW_BYTES and not follower.streaming:
                entries = journal.entries_from(next_index, MESSAGE_BYTES)
            if not entries and not is_first:
                break
            self._send(
                peer_id,
                {
                    "type": "append_entries",
                    "term": syncobj.term(),
                    "commit_index": commit,
                    "prevLogIdx": next_index - 1,
                    "prevLogTerm": journal.term_at(next_index - 1),
                    "r": current,
                    "entries": entries,
                },
            )
            is_first = False
            if not entries:
                break
            next_index = entries[-1][1] + 1
            size = sum(len(entry[0]) for entry in entries)
            follower.flight.append((next_index - 1, size))
            follower.flight_bytes += size
        syncobj.set_next_index(follower.node, next_index)
        follower.told_commit = commit
        follower.highest_commit = max(follower.highest_commit, commit)
        follower.is_commit_withheld = commit < syncobj.commit_index()

    def not_ahead(self) -> list[str]:
        """Return the followers that this server has not allowed to apply more entries than it has applied itself."""
        applied = self._syncobj.applied_index()
        return [peer_id for peer_id, follower in self.followers.items() if follower.highest_commit <= applied]

    def has_unannounced_commit(self) -> bool:
        """Return whether a connected follower has not been sent the current commit index."""
        commit = self._syncobj.commit_index()
        return any(follower.up and follower.told_commit < commit for follower in self.followers.values())

    # -- answers

    def on_answer(self, peer_id: str, message: Message) -> None:
        """Handle a follower's response to an append. The caller has checked the term, and that this server leads."""
        follower = self.followers[peer_id]
        follower.echoed = max(follower.echoed, message["r"])
        if message["reset"]:
            # H11: one reset is honoured per flight. The others answer messages that were sent before it was known.
            if message["r"] <= follower.reset_floor:
                return
            follower.reset_floor = self.round
            follower.forget_flight()
            self.is_due = not follower.streaming
            self._deliver(follower.node, message)
            return
        if self.timer.index and message["success"]:
            self.timer.acknowledged(peer_id, message["next_node_idx"] - 1)
        # H19: pysyncobj counts the leader as having its whole log, so hold the response until that is durable.
        if message["success"] and message["next_node_idx"] - 1 > self._journal.durable_index:
            follower.held.append(message)
            # pysyncobj must still see that the follower is alive, or a slow disk would cost the leadership.
            message = {**message, "success": False}
        self._accept(follower, message)

    def release_held(self) -> None:
        """Pass on to pysyncobj the followers' acknowledgements that were waiting for the leader's own disk sync."""
        if not self._syncobj.is_leader():
            return
        durable = self._journal.durable_index
        if self.timer.index:
            self.timer.durable(durable)
        for follower in self.followers.values():
            while follower.held and follower.held[0]["next_node_idx"] - 1 <= durable:
                message = follower.held.popleft()
                if message["term"] == self._syncobj.term():
                    self._accept(follower, message)

    def _accept(self, follower: Follower, message: Message) -> None:
        before = self._syncobj.next_index(follower.node)
        self._deliver(follower.node, message)
        if not message["success"] or not self._syncobj.is_leader():
            return
        # pysyncobj moves the next index back to the acknowledged one, and would resend what is in flight.
        self._syncobj.set_next_index(follower.node, max(before, self._syncobj.next_index(follower.node)))
        while follower.flight and follower.flight[0][0] < message["next_node_idx"]:
            follower.flight_bytes -= follower.flight.popleft()[1]
            self.is_due |= follower.is_commit_withheld
        if self._syncobj.next_index(follower.node) <= self._journal.last_index:
            self.is_due = True

    def heard(self, peer_id: str, round_: int) -> None:
        """Record that a follower responded to a snapshot chunk that was sent at time `round_`.

        The response confirms this server's leadership, just as a heartbeat response does.
        """
        follower = self.followers[peer_id]
        follower.echoed = max(follower.echoed, round_)

    def recovers(self, peer_id: str, for_ms: int) -> None:
        """Record that another server asks not to lead for this long."""
        if (follower := self.followers.get(peer_id)) is not None:
            follower.recovers_until_ns = self._clock() + for_ms * 1_000_000

    def has_snapshot(self, peer_id: str, index: int) -> None:
        """Resume replication after `index`, because the follower has installed a snapshot up to there."""
        follower = self.followers[peer_id]
        follower.streaming = ""
        follower.forget_flight()
        self._syncobj.set_match_index(follower.node, index)
        self._syncobj.set_next_index(follower.node, index + 1)
        self.is_due = True

    # -- what a majority has answered

    def quorum_round(self) -> int:
        """Return the send time (round) of the latest message that a majority of the voters has acknowledged.

        The leader counts toward that majority, so for a sole voter the result is the current time.
        """
        needed = (self._other_voters + 1) // 2
        if needed == 0:
            return self._clock()
        echoes = sorted((f.echoed for f in self.followers.values() if f.votes), reverse=True)
        return echoes[needed - 1]

    def status(self, member: Member, snapshot_progress: float | None) -> PeerStatus:
        """Return a member's replication status. The progress fields are meaningful only if this server is the
        leader.
        """
        follower = self.followers[member.id]
        match = self._syncobj.match_index(follower.node)
        return PeerStatus(
            id=member.id,
            suffrage=member.suffrage,
            is_up=follower.up,
            match_index=match,
            lag_entries=max(0, self._journal.last_index - match),
            lag_s=self._lag.lag_s(match, self._clock()),
            last_contact_s=self._syncobj.last_response_age_s(follower.node) if self._syncobj.is_leader() else 0.0,
            snapshot_progress=snapshot_progress,
            is_recovering=self._clock() < follower.recovers_until_ns,
        )


class LagClock:
    """Measures a follower's lag in time: for how long the leader has stored the oldest entry that the follower lacks.

    Samples of the leader's durable index over time, in one term.
    """

    def __init__(self) -> None:
        self._samples: deque[tuple[int, int]] = deque(maxlen=SAMPLES_MAX)  # (index, time in ns), oldest first
        #: The caller skips `sample` until this time.
        self.due_ns = 0

    def sample(self, index: int, now_ns: int) -> None:
        self.due_ns = now_ns + SAMPLE_NS
        if not self._samples or index > self._samples[-1][0]:
            self._samples.append((index, now_ns))

    def lag_s(self, match_index: int, now_ns: int) -> float:
        """Return the lag of a follower that has acknowledged the entries up to `match_index`."""
        at = bisect_right(self._samples, match_index, key=itemgetter(0))
        return (now_ns - self._samples[at][1]) / 1e9 if at < len(self._samples) else 0.0
