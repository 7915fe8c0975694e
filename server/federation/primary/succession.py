"""Moves a secondary to the site that has succeeded its primary, without an operator.

Any linked site can announce a federation ID and a high epoch, so an announcement alone must not decide who owns this
site's ACLs. A primary's card therefore has *proofs*: hashes of its claim and its link CA, keyed with the ACL hash keys
that it has. Those keys reach a site only through replication, so only a member of the federation can make a proof, and
no other site can reuse one. A federation without ACLs has no such key, and any linked site may write there anyway.

Even a member cannot displace a primary that still works. A secondary switches by itself only if its primary has stepped
down, or if its link to the primary is down and the successor lacks none of its data.
"""

import asyncio
import hmac
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from hashlib import blake2b
from itertools import islice
from typing import Any

from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.federation.link.connections import LinkConnections
from rostra.server.federation.replication.consent import has_newer_data
from rostra.server.federation.replication.parts import Replication
from rostra.server.node.server_node import ServerNode
from rostra.server.state.engine.effects import Effects, PrimaryChanged, may_include
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.federation.link import ACCEPTED, ACTIVE, CONFLICT, GRANTS, LINKS_MAX, LinkRow
from rostra.server.state.federation.primary import PrimaryRow, has_reached_primary
from rostra.server.state.federation.promotion import ChangePrimary
from rostra.wire.errors import RostraError
from rostra.wire.transport.frames import pack
from rostra.wire.values.shell import shell_words

log = get("link")

CARD_KEY = "primary_proofs"
#: A secondary checks the cards this often, besides after each new card: it may have become the leader or reconnected.
CHECK_S = 1.0
#: A secondary returns to an older epoch only if the cards have said so for this long. Just after a promotion, the new
#: primary's card may still name the previous one.
GO_BACK_S = 3.0
#: A successor that lacks data of this site is compared again this often.
COMPARE_AGAIN_S = 30.0

Card = Mapping[str, Any]


def claim_in(card: Card) -> PrimaryRow:
    """Return the primary that a validated card announces."""
    return PrimaryRow(card["primary"], card["federation_id"], card["epoch"])


def proofs(keys: Iterable[str], claim: PrimaryRow, cluster_id: str, ca_pem: str) -> list[bytes]:
    """Return a proof for each hash key that the cluster with this ID and link CA holds it, and makes this claim."""
    message = pack((*claim, cluster_id, ca_pem))
    return [
        blake2b(message, key=blake2b(key.encode()).digest(), person=b"rostra-primary", digest_size=32).digest()
        for key in islice(keys, LINKS_MAX + 1)
    ]


def is_proven(tables: Lookups, link: LinkRow, card: Card, *, has_acls: bool) -> bool:
    """Return True if the card's site has shown that it belongs to this secondary's federation."""
    if link.state not in ACCEPTED or not set(GRANTS) <= set(link.grants) or not link.ca_pems:
        return False
    if not tables.hash_keys.rows:
        return not has_acls
    given = card.get(CARD_KEY)
    if not isinstance(given, tuple | list):
        return False
    expected = proofs(tables.hash_keys.rows, claim_in(card), link.cluster_id, link.ca_pems[0])
    return any(
        type(one) is bytes and hmac.compare_digest(one, own) for one in given[: LINKS_MAX + 1] for own in expected
    )


def successor(
    site: str, own: PrimaryRow, cards: Mapping[str, Card], is_trusted: Callable[[str], bool]
) -> PrimaryRow | None:
    """Return the primary that the secondary `site` must recognize instead of `own`, or None.

    `cards` are those of the connected sites. The result names `site` itself if its primary has handed over to it.
    """
    claims = {
        name: claim for name, card in cards.items() if (claim := claim_in(card)).federation_id == own.federation_id
    }
    advice = claims.get(own.datacenter, own)  # whom the current primary recognizes
    if advice.datacenter == site and advice.epoch > own.epoch:
        return advice
    candidates = [
        claim
        for name, claim in sorted(claims.items())
        if claim.datacenter == name != own.datacenter
        and (claim.epoch > own.epoch or advice.datacenter == name)
        and is_trusted(name)
    ]
    return max(candidates, key=lambda claim: claim.epoch, default=None)


class Succession:
    """Proves this site's claim if it is a primary, and follows the claims of others if it is a secondary."""

    def __init__(
        self, node: ServerNode, connections: LinkConnections, replication: Replication, *, has_acls: bool
    ) -> None:
        self._node = node
        self._connections = connections
        self._has_acls = has_acls
        self._replication = replication
        self._refused: tuple[PrimaryRow, float] | None = None  # a successor with older data, and when it was compared
        self._is_due = asyncio.Event()
        self._older_since: float | None = None  # since when the cards have named a primary of an older epoch
        self._logged = RateLimited(log, 300.0)
        connections.card_keys[CARD_KEY] = self._own_proofs
        connections.on_card(lambda datacenter, card: self._is_due.set())
        node.observers.add("succession", self._on_effects)

    def next_after(self, own: PrimaryRow) -> PrimaryRow | None:
        """Return the primary that this site would switch to if it followed `own` and then lost it, or None."""
        connections = self._connections
        cards = {
            name: card
            for name in self._node.tables.links.rows
            if connections.rtt_s(name) is not None and (card := connections.received_card(name)) is not None
        }
        return successor(self._node.datacenter, own, cards, lambda name: self._is_trusted(name, cards[name]))

    async def run(self) -> None:
        node = self._node
        while True:
            self._is_due.clear()
            if not node.is_leader:
                self._older_since = None
            is_secondary = bool(node.tables.primary.rows) and has_reached_primary(node.tables)
            if is_secondary and node.is_leader:
                with suppress(RostraError):  # the next check repeats it
                    await self._switch(node.tables.primary.rows[""])
            await wait_at_most(CHECK_S if is_secondary else None, self._is_due.wait())

    async def _switch(self, own: PrimaryRow) -> None:
        new = self.next_after(own)
        if self._refused is not None and self._refused[0] != new:
            self._refused = self._replication.secondary.refused_successor = None
        if new is None or new.epoch >= own.epoch:
            self._older_since = None
        elif self._older_since is None:
            self._older_since = self._node.clock()
        if new is None or (self._older_since is not None and self._node.clock() - self._older_since < GO_BACK_S):
            return
        link = self._node.tables.links.get(own.datacenter)
        card = self._connections.received_card(own.datacenter)
        has_stepped_down = card is not None and card["primary"] not in ("", own.datacenter)
        is_reachable = link is not None and link.state in (ACTIVE, CONFLICT)
        if is_reachable and not has_stepped_down and not self._replication.secondary.status()["is_ahead"]:
            self._logged.warn(
                "another datacenter was promoted, but this one stays with its primary while it can reach it",
                key=new.datacenter,
                promoted=new.datacenter,
                primary=own.datacenter,
                hint=f"run `rostra link follow {shell_words(new.datacenter)}` in {own.datacenter}, or here",
            )
            return
        if not has_stepped_down and await self._lacks_own_changes(new):
            return
        if await self._node.own_write(ChangePrimary(tuple(own), *new), hold_s=2):
            log.warn(
                "the primary datacenter has changed", primary=new.datacenter, previous=own.datacenter, epoch=new.epoch
            )

    async def _lacks_own_changes(self, successor: PrimaryRow) -> bool:
        """Return True if the successor has older data. This site then stays with its primary, which may return."""
        if self._refused is not None and self._node.clock() - self._refused[1] < COMPARE_AGAIN_S:
            return True
        other = await self._replication.compare(successor.datacenter)
        if not other.lacks_own_changes:
            return False
        self._refused = successor, self._node.clock()
        problem = self._replication.secondary.refused_successor = await has_newer_data(other)
        self._logged.warn("not switching to the promoted datacenter", key=successor.datacenter, problem=str(problem))
        return True

    def _is_trusted(self, name: str, card: Card) -> bool:
        tables = self._node.tables
        if is_proven(tables, tables.links.rows[name], card, has_acls=self._has_acls):
            return True
        self._logged.warn(
            "ignoring a datacenter that claims to be the new primary but cannot prove that it was a secondary",
            key=name,
            datacenter=name,
            hint=f"if you promoted it, run `rostra link follow {shell_words(name)}` here",
        )
        return False

    def _on_effects(self, effects: Effects) -> None:
        if self._node.tables.primary.rows and may_include(effects, {PrimaryChanged}):
            self._is_due.set()

    def _own_proofs(self, datacenter: str) -> list[bytes]:
        tables = self._node.tables
        own = tables.primary.get("")
        if own is None or own.datacenter != self._node.datacenter:
            return []
        keys = dict.fromkeys([*(row.key for row in tables.acl.rows.values()), *sorted(tables.hash_keys.rows)])
        return proofs(keys, own, self._node.store.cluster_id, tables.link_ca.rows[""].lineage[0])
