"""Tells linked sites of each other, so that a site which names only one other datacenter knows all, as in Consul.

A site lists in its card the further sites that the receiver should link with. Each of those gets the receiver's
description in the same way, so both record the link and then connect directly. Nothing passes through the introducer.

| The introducer's links to both sites | The receiver                                                   |
| ------------------------------------ | -------------------------------------------------------------- |
| are to its secondaries                 | accepts, if it follows the introducer                          |
| were made with `encrypt`             | accepts if it has no ACLs, and otherwise waits for an operator |
| any other                            | is not told                                                    |

`withdrawals.py` undoes an introduction when one of the introducer's two links is removed.
"""

import asyncio
from typing import Any, NamedTuple

from rostra.runtime.concurrency.slices import next_slice
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.observability.log import RateLimited, get
from rostra.server.federation.admission.linking import admit_link
from rostra.server.federation.admission.withdrawals import Withdrawals
from rostra.server.federation.link.connections import LinkConnections
from rostra.server.federation.link.site_card import GATEWAYS_MAX, SiteCard, link_fields, link_level
from rostra.server.node.server_node import ServerNode
from rostra.server.state.federation.link import ACCEPTED, ACTIVE, FAILING, LINKS_MAX, PENDING, LinkRow
from rostra.server.state.federation.link_admission import BY_PRIMARY, BY_WAN, AdmitLink, is_by_wan
from rostra.server.state.federation.link_withdrawal import is_introduced, sponsor_for
from rostra.server.state.federation.primary import followed
from rostra.wire.codec import decode_row
from rostra.wire.errors import BadRequest, RostraError

log = get("link")

CARD_KEY = "sites"
#: While any site is introduced, the decision is repeated this often: the leader or primary may change.
CHECK_S = 1.0
#: The shortest time between two updates of a link's addresses, whatever an introducer announces.
UPDATE_EVERY_S = 10.0


class Introduction(NamedTuple):
    """A validated introduction. `by_wan` means that the introducer linked with the site by `encrypt`."""

    name: str
    fields: dict[str, object]
    by_wan: bool
    is_first_hand: bool  # an operator made the introducer's link to the site


class Introductions:
    """Introduces this site's links to each other, and on the leader records the sites that others introduce."""

    def __init__(
        self, node: ServerNode, connections: LinkConnections, withdrawals: Withdrawals, *, has_acls: bool
    ) -> None:
        self._node = node
        self._connections = connections
        self._has_acls = has_acls
        self._received: dict[str, tuple[object, list[Introduction]]] = {}  # by introducer: as sent, and validated
        self._withdrawals = withdrawals
        self._updated_at: dict[str, float] = {}
        self._arrived = asyncio.Event()
        self._logged = RateLimited(log, 300.0)
        connections.card_keys[CARD_KEY] = self._offer
        connections.on_card(lambda datacenter, card: self._arrived.set())

    def _offer(self, datacenter: str) -> list[dict[str, object]]:
        rows = self._node.tables.links.rows
        own = self._node.datacenter
        is_secondary = datacenter in rows and rows[datacenter].primary == own
        shares_secret = is_by_wan(self._node.tables, datacenter)
        return [
            {
                **_card_of(row),
                "by_wan": is_by_wan(self._node.tables, name),
                "first_hand": not is_introduced(self._node.tables, name),
            }
            for name, row in sorted(rows.items())
            if name != datacenter
            and row.state in (ACTIVE, FAILING)
            and ((is_secondary and row.primary == own) or (shares_secret and is_by_wan(self._node.tables, name)))
        ]

    async def run(self) -> None:
        while True:
            self._arrived.clear()
            await self._read_cards()
            if self._node.is_leader:
                await self._withdrawals.apply()
            for introducer, (_, introductions) in self._received.items() if self._node.is_leader else ():
                for introduction in introductions:
                    await self._consider(introducer, introduction)
            has_work = any(found for _, found in self._received.values()) or self._withdrawals.due()
            await wait_at_most(CHECK_S if has_work else None, self._arrived.wait())
            await asyncio.sleep(CHECK_S / 10)

    async def _read_cards(self) -> None:
        before, self._received = self._received, {}
        for name in [name for name, row in self._node.tables.links.rows.items() if row.state in ACCEPTED]:
            sent = (self._connections.received_card(name) or {}).get(CARD_KEY)
            if name in before and before[name][0] == sent:
                self._received[name] = before[name]
            elif isinstance(sent, tuple | list):
                self._received[name] = sent, await self._validated(name, sent[:LINKS_MAX])

    async def _validated(self, introducer: str, cards: Any) -> list[Introduction]:
        found: dict[str, Introduction] = {}
        for card in cards:
            try:
                fields = link_fields(card)
                found[card["datacenter"]] = Introduction(
                    card["datacenter"], fields, card.get("by_wan") is True, card.get("first_hand") is True
                )
            except BadRequest as e:
                self._ignored(introducer, e.message)
            await next_slice()  # each card has a certificate to parse
        return list(found.values())

    async def _consider(self, introducer: str, site: Introduction) -> None:
        node = self._node
        row = node.tables.links.get(site.name)
        now = node.clock()
        if row is not None and row.state in (ACTIVE, PENDING):
            return
        is_by_primary = followed(node.tables) == introducer == site.fields["primary"]
        shares_secret = site.by_wan and is_by_wan(self._node.tables, introducer)
        is_accepted = is_by_primary or (shares_secret and not self._has_acls)
        if not (is_by_primary or shares_secret) or self._stays_withdrawn(introducer, site):
            return
        if row is not None and row.state in ACCEPTED:
            if not is_accepted or now - self._updated_at.get(site.name, -UPDATE_EVERY_S) < UPDATE_EVERY_S:
                return
            self._updated_at = {name: at for name, at in self._updated_at.items() if name in node.tables.links.rows}
            self._updated_at[site.name] = now
        made_by = BY_WAN if shares_secret else BY_PRIMARY
        try:
            await admit_link(node, AdmitLink(site.name, site.fields, made_by, is_accepted, True, introducer=introducer))
        except RostraError as e:
            self._ignored(introducer, e.message)

    def _stays_withdrawn(self, introducer: str, site: Introduction) -> bool:
        """Return whether an introduction may come from a site that has not yet heard of the link's withdrawal."""
        tables = self._node.tables
        row = decode_row(LinkRow, site.fields, "link", name=site.name)
        sponsor = sponsor_for(tables, row, introducer)
        if self._withdrawals.has_ended(sponsor, row.cluster_id):
            return True
        ended = tables.ended_links.get(row.cluster_id)
        if ended is None:
            return False
        if any(self._connections.rtt_s(name) is None for name in (introducer, sponsor or introducer)):
            return True  # the card may be older than the withdrawal
        if site.is_first_hand or introducer in (followed(tables), ended.withdrawn_by):
            return False
        link = tables.links.get(introducer)
        return link is None or link.create_index < ended.ended_index  # unless this site has joined again

    def _ignored(self, introducer: str, reason: str) -> None:
        self._logged.warn("cannot link with an introduced datacenter", key=introducer, by=introducer, reason=reason)


def _card_of(row: LinkRow) -> SiteCard:
    return SiteCard(
        cluster_id=row.cluster_id,
        datacenter=row.name,
        level=link_level(row.level),
        feature_level=row.level,
        ca_pems=row.ca_pems,
        servers=row.servers,
        gateways=row.gateways[:GATEWAYS_MAX],
        primary=row.primary,
        federation_id=row.federation_id,
        epoch=row.epoch,
    )
