"""Tells linked sites of each other, so that a site which names only one other datacenter knows all, as in Consul.

A site lists in its card the further sites that the receiver should link with. Each of those gets the receiver's
description in the same way, so both record the link and then connect directly. Nothing passes through the introducer.

| The introducer's links to both sites | The receiver                                                   |
| ------------------------------------ | -------------------------------------------------------------- |
| are to its followers                 | accepts, if it follows the introducer                          |
| were made with `encrypt`             | accepts if it has no ACLs, and otherwise waits for an operator |
| any other                            | is not told                                                    |
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any, NamedTuple

from rostra.runtime.log import RateLimited, get
from rostra.server.federation.admission.linking import admit_link
from rostra.server.federation.link.connections import LinkConnections
from rostra.server.federation.link.site_card import GATEWAYS_MAX, SiteCard, link_fields
from rostra.server.node.server_node import ServerNode
from rostra.server.state.link import ACCEPTED, ACTIVE, FAILING, LINKS_MAX, PENDING, LinkRow
from rostra.server.state.link_admission import BY_PRIMARY, BY_WAN, AdmitLink
from rostra.server.state.primary import followed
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


class Introductions:
    """Introduces this site's links to each other, and on the leader records the sites that others introduce."""

    def __init__(self, node: ServerNode, connections: LinkConnections, *, has_acls: bool) -> None:
        self._node, self._connections, self._has_acls = node, connections, has_acls
        self._received: dict[str, tuple[object, list[Introduction]]] = {}  # by introducer: as sent, and validated
        self._updated_at: dict[str, float] = {}
        self._arrived = asyncio.Event()
        self._logged = RateLimited(log, 300.0)
        connections.card_keys[CARD_KEY] = self._offer
        connections.on_card(lambda datacenter, card: self._arrived.set())

    def _is_by_wan(self, name: str) -> bool:
        """Return whether the link was made with `encrypt`. A peer may have the name of a removed link that was."""
        link, origin = self._node.tables.links.get(name), self._node.tables.link_origins.get(name)
        return link is not None and not link.is_peer and origin is not None and origin.made_by == BY_WAN

    def _offer(self, datacenter: str) -> list[dict[str, object]]:
        rows, own = self._node.tables.links.rows, self._node.datacenter
        is_follower = datacenter in rows and rows[datacenter].primary == own
        is_by_wan = self._is_by_wan(datacenter)
        return [
            {**_card_of(row), "by_wan": self._is_by_wan(name)}
            for name, row in sorted(rows.items())
            if name != datacenter
            and row.state in (ACTIVE, FAILING)
            and ((is_follower and row.primary == own) or (is_by_wan and self._is_by_wan(name)))
        ]

    async def run(self) -> None:
        while True:
            self._arrived.clear()
            await self._read_cards()
            for introducer, (_, introductions) in self._received.items() if self._node.is_leader else ():
                for introduction in introductions:
                    await self._consider(introducer, introduction)
            with suppress(TimeoutError):
                async with asyncio.timeout(CHECK_S if any(found for _, found in self._received.values()) else None):
                    await self._arrived.wait()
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
                found[card["datacenter"]] = Introduction(card["datacenter"], fields, card.get("by_wan") is True)
            except BadRequest as e:
                self._ignored(introducer, e.message)
            await asyncio.sleep(0)  # each card has a certificate to parse
        return list(found.values())

    async def _consider(self, introducer: str, site: Introduction) -> None:
        node = self._node
        row, now = node.tables.links.get(site.name), node.clock()
        if row is not None and row.state in (ACTIVE, PENDING):
            return
        is_by_primary = followed(node.tables) == introducer == site.fields["primary"]
        is_by_wan = site.by_wan and self._is_by_wan(introducer)
        is_accepted = is_by_primary or (is_by_wan and not self._has_acls)
        if not (is_by_primary or is_by_wan):
            return
        if row is not None and row.state in ACCEPTED:
            if not is_accepted or now - self._updated_at.get(site.name, -UPDATE_EVERY_S) < UPDATE_EVERY_S:
                return
            self._updated_at = {name: at for name, at in self._updated_at.items() if name in node.tables.links.rows}
            self._updated_at[site.name] = now
        made_by = BY_WAN if is_by_wan else BY_PRIMARY
        try:
            await admit_link(node, AdmitLink(site.name, site.fields, made_by, is_accepted, True, introducer=introducer))
        except RostraError as e:
            self._ignored(introducer, e.message)

    def _ignored(self, introducer: str, reason: str) -> None:
        self._logged.warn("cannot link with an introduced datacenter", key=introducer, by=introducer, reason=reason)


def _card_of(row: LinkRow) -> SiteCard:
    return SiteCard(
        cluster_id=row.cluster_id,
        datacenter=row.name,
        level=row.level,
        ca_pems=row.ca_pems,
        servers=row.servers,
        gateways=row.gateways[:GATEWAYS_MAX],
        primary=row.primary,
        federation_id=row.federation_id,
        epoch=row.epoch,
    )
