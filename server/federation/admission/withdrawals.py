"""Removes an introduced link when the site that introduced it has removed its own link to either end.

The introducing site is the link's *sponsor*; `server/state/federation/link_withdrawal.py` has the rules. Linked sites
send each other a description of themselves, the *site card*. A sponsor's card lists the clusters whose links it has
removed, so a site that was cut off learns of them when it reconnects. The other sites' cards list their links, so that
the sponsor can tell an operator what a removal does.
"""

from contextlib import suppress

from rostra.server.federation.link.connections import LinkConnections
from rostra.server.federation.link.ending import withdraw
from rostra.server.node.server_node import ServerNode
from rostra.server.state.federation.link import ACTIVE, LinkRow
from rostra.server.state.federation.link_admission import is_by_wan
from rostra.server.state.federation.link_withdrawal import ENDED_MAX, sponsor_of, sponsored_by
from rostra.server.state.federation.primary import followed
from rostra.wire.errors import RostraError
from rostra.wire.methods.links import RemovalEffects
from rostra.wire.values.shell import shell_words

#: The keys of the card: a list of cluster IDs, and {the name of a link: its sponsor, or ""}.
ENDED_KEY = "ended_links"
SPONSORS_KEY = "link_sponsors"


class Withdrawals:
    """Announces this site's ended links, and withdraws the links that their sponsors announce."""

    def __init__(self, node: ServerNode, connections: LinkConnections) -> None:
        self._node = node
        self._connections = connections
        connections.card_keys[ENDED_KEY] = self._ended
        connections.card_keys[SPONSORS_KEY] = self._sponsors

    def _is_secondary(self, name: str) -> bool:
        row = self._node.tables.links.get(name)
        return row is not None and row.primary == self._node.datacenter

    def _ended(self, datacenter: str) -> list[str]:
        ended = self._node.tables.ended_links.rows
        if self._is_secondary(datacenter):
            return sorted(row.cluster_id for row in ended.values() if row.binds_followers)
        return sorted(ended) if is_by_wan(self._node.tables, datacenter) else []

    def _sponsors(self, datacenter: str) -> dict[str, str] | None:
        tables = self._node.tables
        if datacenter != followed(tables) and not is_by_wan(tables, datacenter):
            return None
        return {name: sponsor_of(tables, name) for name, row in sorted(tables.links.rows.items()) if row.is_datacenter}

    def has_ended(self, sponsor: str, cluster_id: str) -> bool:
        """Return whether the sponsor's latest card says that its link to this cluster has ended."""
        ended = (self._connections.received_card(sponsor) or {}).get(ENDED_KEY)
        return isinstance(ended, tuple | list) and cluster_id in ended[:ENDED_MAX]

    def due(self) -> list[tuple[LinkRow, str]]:
        """Return the links to withdraw, each with its sponsor."""
        tables = self._node.tables
        links = ((row, sponsor_of(tables, name)) for name, row in sorted(tables.links.rows.items()))
        return [(row, sponsor) for row, sponsor in links if self.has_ended(sponsor, row.cluster_id)]

    async def apply(self) -> None:
        """Withdraw the links that are due. Call this on the leader, and again while any is due."""
        for row, sponsor in self.due():
            with suppress(RostraError):
                await withdraw(self._node, row, sponsor)

    def effects_of_removing(self, name: str) -> RemovalEffects:
        """Describe what the removal of a link does to other links, as far as this site knows."""
        tables = self._node.tables
        effects = RemovalEffects(removed=[], remaining=[])
        row = tables.links.get(name)
        if row is None or row.is_peer or not row.cluster_id:
            return effects
        for other in sponsored_by(tables, name):
            link = f"The link to {other}, which was introduced,"
            remedy = f"run `rostra link remove {shell_words(other)}`"
            if row.is_datacenter:
                effects["removed"].append(
                    f"{link} is removed once {name} is told. If {name} is lost, it stays; to remove it, {remedy}."
                )
            else:
                effects["remaining"].append(f"{link} remains; to remove it, {remedy}.")
        for _, site in sorted(tables.links.rows.items()):
            if site.name != name and site.is_datacenter:
                self._describe(row, site, effects)
        return effects

    def _describe(self, row: LinkRow, other: LinkRow, effects: RemovalEffects) -> None:
        """Add to `effects` what becomes of the link from the site `other` to the removed site `row`."""
        tables = self._node.tables
        link = f"The link between {row.name} and {other.name}"
        remedy = f"to remove it, run `rostra link remove {shell_words(row.name)}` in {other.name}"
        sponsors = (self._connections.received_card(other.name) or {}).get(SPONSORS_KEY)
        is_reachable = other.state == ACTIVE and self._connections.rtt_s(other.name) is not None
        if not isinstance(sponsors, dict) or not (is_reachable or row.name in sponsors):
            are_by_wan = is_by_wan(tables, row.name) and is_by_wan(tables, other.name)
            if not are_by_wan and not (row.primary and self._is_secondary(other.name)):
                return
            link += ", if this datacenter introduced one,"
        elif row.name not in sponsors or row.name == followed(tables):
            return
        elif sponsors[row.name] != self._node.datacenter:
            effects["remaining"].append(f"{link} does not depend on this one, and remains; {remedy}.")
            return
        if not is_reachable:
            effects["remaining"].append(f"{link} may remain until {other.name} is reachable again; {remedy}.")
        else:
            effects["removed"].append(f"{link} is removed with it.")
