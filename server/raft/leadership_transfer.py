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


class Handover:
    """One at a time: while `is_on`, nothing new goes into the log, so that the successor can be level."""

    def __init__(
        self, core: SyncObjAdapter, journal: Journal, links: Links, replication: Replication, timing: Timing
    ) -> None:
        self._core, self._journal, self._links, self._replication = core, journal, links, replication
        self._timing = timing
        self.is_on = False
        self.offers: dict[str, tuple[int, int]] = {}  # to whom -> (in which term, after which round)
        self.begun = 0

    async def to(self, heir: str, leads: Callable[[], bool]) -> None:
        """Offer leadership to the follower `heir` until this server does not lead any more. Raises Timeout."""
        core, journal, loop, term = self._core, self._journal, asyncio.get_running_loop(), self._core.term()
        deadline = loop.time() + 2 * self._timing.election_max_s
        node = self._replication.followers[heir].node
        self.is_on, offer_at = True, 0.0
        try:
            while loop.time() < deadline and leads() and core.term() == term:
                last = journal.last_index
                is_level = core.commit_index() == last and core.match_index(node) == last
                if is_level and loop.time() >= offer_at:
                    self.offers[heir] = (term, self._replication.round)
                    self.begun += offer_at == 0.0
                    self._links.post(heir, {"type": "timeout_now", "term": term})
                    self._links.flush()
                    offer_at = loop.time() + self._timing.election_min_s
                await asyncio.sleep(self._timing.heartbeat_s / 10)
        finally:
            self.is_on = False
        if leads() and core.term() == term:
            raise Timeout(f"leadership was offered to {heir}, which did not take it")

    def are_declined(self) -> bool:
        """Whether no election can come any more of any leadership that was offered.

        Within a link messages are in order, and an heir that stands for election answers nothing of the old term. So
        one that answers, in this term, what was sent after the offer has let it pass.
        """
        for heir, (term, round_) in list(self.offers.items()):
            follower = self._replication.followers.get(heir)
            if term != self._core.term() or (follower is not None and follower.echoed > round_):
                del self.offers[heir]
        return not self.offers


def choose_heir(peers: list[PeerStatus], wanted: str) -> str:
    """The id of `wanted`, or of the voter that is most up to date where none is. Raises Conflict."""
    able = [peer for peer in peers if peer.suffrage == "voter" and peer.is_up and wanted in ("", peer.id)]
    if not able:
        raise Conflict(f"leadership cannot go to {wanted or 'anyone'}: no such voting server can be reached")
    return max(able, key=lambda peer: peer.match_index).id
