"""Leadership goes to another server, which is told to stand for election at once.

It is offered only to a server that has every entry, and nothing new goes into the log meanwhile. From the offer on
another leader may be elected at any moment, so the lease is void until the heir has let the offer pass.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from rostra.server.raft.journal import Journal
from rostra.server.raft.pysyncobj_adapter import SyncObjAdapter, Timing
from rostra.server.raft.replication import PeerStatus, Replication
from rostra.server.raft.transport import Links
from rostra.wire.errors import Conflict, Timeout


class LeadershipTransfer:
    """One at a time: while `is_on`, nothing new goes into the log, so that the successor can be level."""

    def __init__(
        self, syncobj: SyncObjAdapter, journal: Journal, links: Links, replication: Replication, timing: Timing
    ) -> None:
        self._syncobj, self._journal, self._links, self._replication = syncobj, journal, links, replication
        self._timing = timing
        self.in_progress = False
        self.offers: dict[str, tuple[int, int]] = {}  # to whom -> (in which term, after which round)
        self.begun = 0

    async def to(self, transferee: str, leads: Callable[[], bool]) -> None:
        """Offer leadership to the follower `heir` until this server does not lead any more. Raises Timeout."""
        syncobj, journal, loop, term = self._syncobj, self._journal, asyncio.get_running_loop(), self._syncobj.term()
        deadline = loop.time() + 2 * self._timing.election_max_s
        node = self._replication.followers[transferee].node
        self.in_progress, offer_at = True, 0.0
        try:
            while loop.time() < deadline and leads() and syncobj.term() == term:
                last = journal.last_index
                is_caught_up = syncobj.commit_index() == last and syncobj.match_index(node) == last
                if is_caught_up and loop.time() >= offer_at:
                    self.offers[transferee] = (term, self._replication.round)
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
        """Whether no election can come any more of any leadership that was offered.

        Within a link messages are in order, and an heir that stands for election answers nothing of the old term. So
        one that answers, in this term, what was sent after the offer has let it pass.
        """
        for transferee, (term, round_) in list(self.offers.items()):
            follower = self._replication.followers.get(transferee)
            if term != self._syncobj.term() or (follower is not None and follower.echoed > round_):
                del self.offers[transferee]
        return not self.offers


def choose_transferee(peers: list[PeerStatus], wanted: str) -> str:
    """The id of `wanted`, or of the voter that is most up to date where none is. Raises Conflict."""
    able = [peer for peer in peers if peer.suffrage == "voter" and peer.is_up and wanted in ("", peer.id)]
    if not able:
        raise Conflict(f"leadership cannot go to {wanted or 'anyone'}: no such voting server can be reached")
    return max(able, key=lambda peer: peer.match_index).id
