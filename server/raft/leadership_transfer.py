"""Leadership transfer: the leader tells another voter, the transferee, to start an election at once.

That TimeoutNow message (the *offer*) is sent only when the transferee has every entry, and the leader appends no
entries during the transfer. After an offer, another leader may be elected at any moment, so the leader lease is invalid
until the transferee has declined.
"""

import asyncio
from collections.abc import Callable

from rostra.server.raft.persistence.journal import Journal
from rostra.server.raft.pysyncobj_adapter import SyncObjAdapter, Timing
from rostra.server.raft.replication import PeerStatus, Replication
from rostra.server.raft.transport import Links
from rostra.wire.errors import Conflict, Timeout


class LeadershipTransfer:
    """Runs the leader's leadership transfers, one at a time.

    While `in_progress` is True, the leader appends no entries, so that the target server can catch up.
    `on_offer()` runs when an offer has voided the lease, before the offer is sent.
    """

    def __init__(
        self,
        syncobj: SyncObjAdapter,
        journal: Journal,
        links: Links,
        replication: Replication,
        timing: Timing,
        on_offer: Callable[[], None],
    ) -> None:
        self._syncobj = syncobj
        self._journal = journal
        self._links = links
        self._replication = replication
        self._timing = timing
        self._on_offer = on_offer
        self.in_progress = False
        self.offers: dict[str, tuple[int, int]] = {}  # transferee -> (term, last round before the offer)
        self.begun = 0

    async def to(self, transferee: str, leads: Callable[[], bool]) -> None:
        """Send TimeoutNow to `transferee` once it has caught up, and repeat until this server is no longer the leader.

        Raises Timeout if this server still leads two election timeouts after its own disk had every entry.
        """
        syncobj = self._syncobj
        journal = self._journal
        loop = asyncio.get_running_loop()
        term = self._syncobj.term()
        deadline = loop.time() + 2 * self._timing.election_max_s
        node = self._replication.followers[transferee].node
        self.in_progress = True
        offer_at = 0.0
        try:
            while loop.time() < deadline and leads() and syncobj.term() == term:
                last = journal.last_index
                if journal.durable_index < last:  # this ends, because a leader with a stalled disk steps down
                    deadline = loop.time() + 2 * self._timing.election_max_s
                is_caught_up = syncobj.commit_index() == last and syncobj.match_index(node) == last
                if is_caught_up and loop.time() >= offer_at:
                    self.offers[transferee] = (term, self._replication.round)
                    self._on_offer()  # SHARED
                    self.begun += offer_at == 0.0
                    self._links.post(transferee, {"type": "timeout_now", "term": term})
                    self._links.flush()
                    offer_at = loop.time() + self._timing.election_min_s
                await asyncio.sleep(self._timing.heartbeat_s / 10)
        finally:
            self.in_progress = False
        if leads() and syncobj.term() == term:
            raise Timeout(f"leadership was offered to {transferee}, which did not take it")

    def are_declined(self) -> bool:
        """Return whether every TimeoutNow message (offer of leadership) was declined, so that none can still cause an
        election.

        Messages on a connection are ordered, and a candidate does not respond in the old term. So a transferee has
        declined once it responds, in this term, to a message that was sent after the offer.
        """
        for transferee, (term, round_) in list(self.offers.items()):
            follower = self._replication.followers.get(transferee)
            if term != self._syncobj.term() or (follower is not None and follower.echoed > round_):
                del self.offers[transferee]
        return not self.offers


def choose_transferee(peers: list[PeerStatus], wanted: str) -> str:
    """Return the ID of the server to transfer leadership to. Raises Conflict if no suitable voter is reachable.

    `wanted` is the ID of the requested server. If it is empty, the most up-to-date voter is chosen, and one that is
    recovering only if there is no other.
    """
    able = [peer for peer in peers if peer.suffrage == "voter" and peer.is_up and wanted in ("", peer.id)]
    if not able:
        raise Conflict(f"leadership cannot go to {wanted or 'anyone'}: no such voting server can be reached")
    return max(able, key=lambda peer: (not peer.is_recovering, peer.match_index)).id
