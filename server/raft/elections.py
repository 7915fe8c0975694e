"""Election rules that pysyncobj lacks: pre-vote, leader stickiness, and counting each voter only once.

Let T be the shortest election timeout. For `STICKINESS` × T after hearing from the leader, a server votes for no one,
not even itself. The leader's lease lasts `LEASE` × T, counted from when the leader *sent* a message that a majority
acknowledged. `LEASE` is smaller than `STICKINESS`, so no other leader can be elected while a lease is valid. This holds
even if a machine is suspended, because the clock in use keeps running. A restarted server does not know when it last
heard from a leader, so it uses its start time instead.
"""

import random
import time
from collections.abc import Callable, Iterable

from rostra.server.raft.messages import Message
from rostra.server.raft.persistence.journal import Journal
from rostra.server.raft.pysyncobj_adapter import SyncObjAdapter, Timing

STICKINESS = 0.9
LEASE = 0.8

#: After granting a pre-vote, a server waits this long before requesting its own. Simultaneous elections split the
#: votes, which costs a whole election timeout.
YIELD_S = 0.08

#: Delay per rank among the voters, so that servers which lose their leader together do not campaign together.
RANK_S = 0.015

#: A server that is recovering lets this many of the longest election timeouts pass before it campaigns. It must
#: campaign in the end, because it may be the only one that can win.
RECOVERY_TIMEOUTS = 3

#: An election needs a sync at the candidate and one at a voter, and each may wait for an earlier sync.
ELECTION_SYNCS = 4


def boottime_ns() -> int:
    """Return the time in nanoseconds on the lease clock, which is monotonic and keeps running during a system
    suspend.
    """
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


class Elections:
    """This server's part in elections, as a candidate and as a voter."""

    def __init__(
        self,
        syncobj: SyncObjAdapter,
        journal: Journal,
        *,
        node_id: str,
        timing: Timing,
        clock: Callable[[], int],
        chance: random.Random,
        send: Callable[[str, Message], None],
        lease_valid: Callable[[], bool],
    ) -> None:
        self._syncobj = syncobj
        self._journal = journal
        self._node_id = node_id
        self._timing = timing
        self._clock = clock
        self._send = send
        self._lease_valid = lease_valid
        self._chance = chance
        self._voters: list[str] = []
        self._sticky_ns = int(timing.election_min_s * STICKINESS * 1e9)
        self._heard_ns = clock()
        #: When the leader last announced a commit index that this server has reached. None if it never has.
        self.caught_up_ns: int | None = None
        self._announced: tuple[int, int] | None = None  # a commit index that is not reached yet, and its time
        self._asked_term = 0
        self._grants: set[str] = set()
        self._ask_again_ns = 0
        self._votes: set[tuple[int, str]] = set()
        self._transfer_term = -1  # the term in which the leader offered leadership to this server
        self._recovers_until_ns = 0
        self._leaderless_ns: int | None = None  # since when it has left the election to the others
        self._led_term = -1  # the latest term in which it has heard from a leader
        self._undecided = (-1, 0)  # the latest term whose election has timed out, and when
        self.disk_hangs = False  # set by the driver
        self.sync_s = 0.0  # the duration of the latest sync, also set by the driver
        self.pre_votes = 0

    def set_voters(self, voters: Iterable[str]) -> None:
        """Set the IDs of all voters, which may include this server."""
        self._voters = sorted(voters)
        self._grants &= set(self._voters)

    @property
    def _votes_itself(self) -> bool:
        return self._node_id in self._voters

    def _rank(self, server_id: str) -> int:
        return self._voters.index(server_id) if server_id in self._voters else len(self._voters)

    # -- the leader

    def heard_leader(self) -> None:
        self._heard_ns = self._clock()
        self._led_term = self._syncobj.term()
        self._grants.clear()
        self._leaderless_ns = None

    def note_commit(self, leader_commit: int) -> None:
        """Record the commit index in the leader's message that has just been processed."""
        reached = self._syncobj.commit_index()
        if reached >= leader_commit:
            self.caught_up_ns = self._heard_ns
            self._announced = None
        elif self._announced is None:
            self._announced = leader_commit, self._heard_ns
        elif reached >= self._announced[0]:
            self.caught_up_ns = self._announced[1]
            self._announced = leader_commit, self._heard_ns

    def heard_age_s(self) -> float:
        return (self._clock() - self._heard_ns) / 1e9

    def is_sticky(self) -> bool:
        return self._clock() - self._heard_ns < self._sticky_ns

    def leader_link_lost(self) -> None:
        """Schedule an early election, because the connection to the leader broke and its process has probably exited.

        The election starts when leader stickiness ends, plus a delay that differs for each voter to avoid split votes.
        """
        sticky_s = max(0.0, self._timing.election_min_s * STICKINESS - self.heard_age_s())
        wait_s = sticky_s + 0.002 + self._rank(self._node_id) * RANK_S + self._chance.random() * RANK_S / 2
        if wait_s < self._syncobj.campaigns_in():
            self._syncobj.campaign_in(wait_s)

    # -- pre-vote

    def may_campaign(self) -> bool:
        """Run the pre-vote, and return whether to start an election. Called when the election deadline has passed."""
        if not self._votes_itself or self.disk_hangs:  # H21: a learner, a replica, or removed
            if not self.is_sticky():
                self._syncobj.forget_leader()  # so that rediscovery looks for one
            return False
        if len(self._voters) == 1:
            return True
        if self._transfer_term == self._syncobj.term():
            return True  # its leader has given up its lease
        if self._waits_for_slow_votes():
            return False
        if self.is_sticky():
            return False
        if self._leaves_election_to_others():
            self._syncobj.forget_leader()
            return False
        term = self._syncobj.term() + 1
        if self._asked_term == term and 2 * (len(self._grants) + 1) > len(self._voters):
            self._grants.clear()
            self._asked_term = 0
            return True
        now = self._clock()
        if now >= self._ask_again_ns:
            self._ask_again_ns = now + int(self._timing.election_min_s * self._chance.uniform(0.15, 0.3) * 1e9)
            self._asked_term = term
            self._grants.clear()
            self._syncobj.forget_leader()
            self.pre_votes += 1
            for peer_id in self._voters:
                if peer_id != self._node_id:
                    self._send(peer_id, self._about_log({"type": "pre_vote", "term": term}))
        return False

    def _waits_for_slow_votes(self) -> bool:
        """Return whether this term's election may still succeed. With slow disks, it outlasts the election timeout."""
        term = self._syncobj.term()
        if term == self._led_term:
            return False
        now = self._clock()
        if term != self._undecided[0]:
            self._undecided = (term, now)
        return (now - self._undecided[1]) / 1e9 < ELECTION_SYNCS * self.sync_s - self._timing.election_min_s

    def recover_for(self, seconds: float) -> None:
        self._recovers_until_ns = self._clock() + int(seconds * 1e9)

    def recovery_left_ms(self) -> int:
        return max(0, self._recovers_until_ns - self._clock()) // 1_000_000

    def _leaves_election_to_others(self) -> bool:
        if not self.recovery_left_ms():
            return False
        now = self._clock()
        if self._leaderless_ns is None:
            self._leaderless_ns = now
        return now - self._leaderless_ns < RECOVERY_TIMEOUTS * self._timing.election_max_s * 1e9

    def _about_log(self, message: Message) -> Message:
        last = self._journal[-1]
        return {**message, "last_log_index": last[1], "last_log_term": last[2]}

    def on_pre_vote(self, peer_id: str, message: Message) -> None:
        last = self._journal[-1]
        granted = (
            message["term"] > self._syncobj.term()
            and (message["last_log_term"], message["last_log_index"]) >= (last[2], last[1])
            and not self._syncobj.is_leader()
            and not self.is_sticky()
        )
        if granted:
            now = self._clock()
            asking = self._asked_term == message["term"] and now < self._ask_again_ns
            equal = (message["last_log_term"], message["last_log_index"]) == (last[2], last[1])
            if asking and equal and self._rank(self._node_id) < self._rank(peer_id):
                granted = False  # the peer asked at the same moment, and grants ours by the same rule
            else:
                self._asked_term = 0
                self._grants.clear()
                self._ask_again_ns = now + int(YIELD_S * (1 + self._chance.random() / 2) * 1e9)
        reply = {"type": "pre_vote_reply", "term": message["term"], "current": self._syncobj.term(), "granted": granted}
        self._send(peer_id, reply)

    def on_pre_vote_reply(self, peer_id: str, message: Message) -> None:
        if message["current"] > self._syncobj.term():
            self._syncobj.adopt_term(message["current"])
        elif message["granted"] and message["term"] == self._asked_term and peer_id in self._voters:
            self._grants.add(peer_id)

    # -- transfer

    def on_timeout_now(self, peer_id: str, message: Message) -> None:
        """Accept a leadership transfer: start an election now, even though the leader was heard from recently."""
        syncobj = self._syncobj
        if message["term"] == syncobj.term() and syncobj.leader_id() == peer_id and self._votes_itself:
            # Now or never: the leader takes a response to any later message as declining the offer.
            self._transfer_term = syncobj.term()
            syncobj.campaign_in(-1.0)
            syncobj.doTick(0)
            self._transfer_term = -1

    def about_request_vote(self, message: Message) -> Message:
        """Return pysyncobj's vote request with a `transfer` flag, which is True if a leadership transfer caused the
        election.
        """
        return {**message, "transfer": self._transfer_term == message["term"] - 1}

    # -- votes

    def accepts_request_vote(self, message: Message) -> bool:
        """Return whether to pass this vote request on to pysyncobj.

        A request is dropped while the current leader may still hold its lease, unless the election is a leadership
        transfer. The candidate need not be in this server's member list, because that list may be outdated.
        """
        if message["transfer"]:  # the leader has given up its lease for this election
            return True
        if self._syncobj.is_leader():
            return not self._lease_valid()
        return not self.is_sticky()

    def accepts_vote(self, peer_id: str, message: Message) -> bool:
        """Return whether to count a received vote. Only a voter's first vote in the current term is counted.

        pysyncobj alone would count a duplicate vote twice (hazard H18 in docs/internals/raft.md).
        """
        vote = (message["term"], peer_id)
        if message["term"] != self._syncobj.term() or peer_id not in self._voters or vote in self._votes:
            return False
        self._votes = {old for old in self._votes if old[0] == message["term"]} | {vote}
        return True
