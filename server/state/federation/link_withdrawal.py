"""How the removal of a link ends the links that it introduced.

An introduced link has a *sponsor*: the site on whose word this site keeps it. The link is *withdrawn* when the
sponsor's link to either end is removed. Unlike a removal, a withdrawal does not prevent a new introduction.

Only a recorded removal withdraws a link. A sponsor that is lost, or that does not know a site, withdraws nothing.
"""

from typing import ClassVar, NamedTuple

from msgspec import Struct

from rostra.server.state import replay_rules
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.transaction import ServerCommand, Tx
from rostra.server.state.federation.link import (
    ACCEPTED,
    ESTABLISHING,
    TERMINATED,
    WAITING,
    DeleteLink,
    LinkRow,
    put_link,
)
from rostra.server.state.federation.primary import followed

#: This many ended links are remembered.
ENDED_MAX = 256


class EndedLinkRow(NamedTuple):
    """A cluster whose link was removed at either site, or withdrawn. Accepting the cluster again deletes the row."""

    cluster_id: str
    ended_index: int
    withdrawn_by: str = ""  # the sponsor, or "" if an operator removed the link
    binds_followers: bool = False  # False for a secondary's own decision, which its promotion must not spread


def is_introduced(tables: Lookups, name: str) -> bool:
    """Return whether a third site has introduced this link, and no operator has made or removed it since."""
    row = tables.links.get(name)
    origin = tables.link_origins.get(name)
    if row is None or origin is None or row.is_peer or row.state not in (*ACCEPTED, WAITING):
        return False
    return bool(origin.introducer) and origin.cluster_id == row.cluster_id


def is_optional(tables: Lookups, row: LinkRow) -> bool:
    """Return whether this is an introduced link between two secondaries that has never been connected.

    No operator has asked for it, and it cannot connect if both sites are outbound-only, so it is not a failure.
    """
    is_secondary = row.primary == followed(tables) and row.primary not in ("", row.name)
    return is_secondary and row.state == ESTABLISHING and is_introduced(tables, row.name)


def sponsor_for(tables: Lookups, row: LinkRow, introducer: str) -> str:
    """Return the sponsor of a link that `introducer` has introduced, or "" if one of its ends is the primary.

    Within a federation, the sponsor is the current primary, whichever site introduced the link.
    """
    own = tables.primary.get("")
    if own is None:
        return introducer
    if own.datacenter == row.name:
        return ""
    is_member = row.primary == own.datacenter or (own.federation_id and row.federation_id == own.federation_id)
    return followed(tables) if is_member else introducer


def sponsor_of(tables: Lookups, name: str) -> str:
    """Return the site that can withdraw a link, or "" if there is none."""
    if not is_introduced(tables, name):
        return ""
    return sponsor_for(tables, tables.links.rows[name], tables.link_origins.rows[name].introducer)


def sponsored_by(tables: Lookups, sponsor: str) -> list[str]:
    """Return the names of the links that this sponsor can withdraw."""
    return [name for name in sorted(tables.links.rows) if sponsor_of(tables, name) == sponsor]


def record_end(tx: Tx, row: LinkRow, withdrawn_by: str = "") -> None:
    """Remember that a link was removed or withdrawn, so that other sites learn of it whenever they connect."""
    ended = tx.tables.ended_links
    if tx.tables.level < replay_rules.ENDED_LINKS or row.is_peer or not row.cluster_id:
        return
    if any(one.cluster_id == row.cluster_id and one.is_datacenter for one in tx.tables.links.rows.values()):
        return  # a refused request only claimed the ID of a linked cluster
    binds_followers = followed(tx.tables) in ("", withdrawn_by)
    tx.put(ended, row.cluster_id, EndedLinkRow(row.cluster_id, tx.index, withdrawn_by, binds_followers))
    for _, cluster_id in sorted((one.ended_index, one.cluster_id) for one in ended.rows.values())[:-ENDED_MAX]:
        tx.delete(ended, cluster_id)


def _withdraw(tx: Tx, row: LinkRow) -> None:
    sponsor = sponsor_of(tx.tables, row.name) or tx.tables.link_origins.rows[row.name].introducer
    DeleteLink(row.name).apply(tx)
    tx.delete(tx.tables.link_origins, row.name)
    record_end(tx, row, sponsor)


class WithdrawLink(Struct, ServerCommand, frozen=True):
    """Remove an introduced link, if it still has this `create_index` and does not lead to this site's primary."""

    kind: ClassVar[str] = "link.withdraw"
    name: str
    create_index: int

    def apply(self, tx: Tx) -> bool:
        """Return True if the link was removed."""
        if not is_introduced(tx.tables, self.name) or self.name == followed(tx.tables):
            return False
        row = tx.tables.links.rows[self.name]
        if row.create_index != self.create_index:
            return False
        _withdraw(tx, row)
        return True


class TerminateLink(Struct, ServerCommand, frozen=True):
    """Record that an operator of the other site has removed a link, and withdraw the links that it sponsored."""

    kind: ClassVar[str] = "link.terminate"
    name: str
    create_index: int
    reason: str

    def apply(self, tx: Tx) -> bool:
        """Return False if the link has already ended, or no longer has this `create_index`."""
        row = tx.tables.links.get(self.name)
        if row is None or row.create_index != self.create_index or row.state not in ACCEPTED:
            return False
        put_link(tx, row._replace(state=TERMINATED, reason=self.reason))
        record_end(tx, row)
        for name in () if row.is_peer else sponsored_by(tx.tables, self.name):
            _withdraw(tx, tx.tables.links.rows[name])
        return True


class AdoptLink(Struct, ServerCommand, frozen=True):
    """Record that an operator has asked for a link that was already introduced, so that it is never withdrawn."""

    kind: ClassVar[str] = "link.adopt"
    name: str

    def apply(self, tx: Tx) -> None:
        origins = tx.tables.link_origins
        if is_introduced(tx.tables, self.name):
            tx.put(origins, self.name, origins.rows[self.name]._replace(introducer=""))


class LinkWithdrawalResource(Resource, commands=(WithdrawLink, TerminateLink, AdoptLink)):
    def declare(self) -> None:
        self.ended_links: Table[str, EndedLinkRow] = Table(
            "ended_links", EndedLinkRow, key=lambda row: row.cluster_id, stays=True
        )
