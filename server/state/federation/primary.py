"""The primary datacenter of this site: the one that owns its policies, roles, global tokens, entries and intentions."""

from typing import ClassVar, NamedTuple

from msgspec import Struct

from rostra.server.state.engine.effects import PrimaryChanged
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.transaction import PublicQuery, ServerCommand, Tx, UnfilteredQuery, View

WATCH_KEY = "table:primary"


class PrimaryRow(NamedTuple):
    """The primary that this site recognizes, which may be the site itself. A site without this row is independent.

    `federation_id` names the replicated data: it is the cluster ID of the first primary, and outlives promotions. Each
    promotion raises `epoch`. A secondary has "" and 0 until it first reaches its primary.
    """

    datacenter: str
    federation_id: str = ""
    epoch: int = 0


def followed(tables: Lookups) -> str:
    """Return the datacenter that this site follows, or "" if it is a primary or independent."""
    row = tables.primary.get("")
    return row.datacenter if row is not None and row.datacenter != tables.cluster.rows[""].datacenter else ""


def has_reached_primary(tables: Lookups) -> bool:
    """Return True if this site is a secondary whose policies, global tokens and entries are copies of the primary's."""
    return bool(followed(tables) and tables.primary.rows[""].federation_id)


def other_members(tables: Lookups) -> list[str]:
    """Return the linked datacenters that follow this site or belong to its federation, sorted by name."""
    own = tables.primary.get("")
    if own is None or not own.federation_id:
        return []
    site = tables.cluster.rows[""].datacenter
    return sorted(
        link.name
        for link in tables.links.rows.values()
        if link.is_datacenter and (link.primary == site or link.federation_id == own.federation_id)
    )


def secondaries(tables: Lookups) -> list[str]:
    """Return the linked datacenters that have announced that they follow this site, sorted by name."""
    site = tables.cluster.rows[""].datacenter
    return [name for name in other_members(tables) if tables.links.rows[name].primary == site]


def is_site_entry(kind: object) -> bool:
    """Return True for the kinds of configuration entries that are never replicated.

    An inline-certificate holds a private key, and exported-services names peers, whose names are local to a site.
    """
    return kind in ("inline-certificate", "exported-services")


class SetPrimary(Struct, ServerCommand, frozen=True):
    """Record the primary that this site recognizes. With `if_unset`, an existing record stays."""

    kind: ClassVar[str] = "primary.set"
    datacenter: str
    federation_id: str = ""
    epoch: int = 0
    if_unset: bool = False

    def apply(self, tx: Tx) -> None:
        if not (self.if_unset and tx.tables.primary.rows):
            put_primary(tx, PrimaryRow(self.datacenter, self.federation_id, self.epoch))


def put_primary(tx: Tx, row: PrimaryRow) -> None:
    if row != tx.tables.primary.get(""):
        tx.put(tx.tables.primary, "", row)
        tx.invalidate(WATCH_KEY, "")
        tx.effect(PrimaryChanged())


class Primary(Struct, PublicQuery, UnfilteredQuery, frozen=True):
    """Query {"": PrimaryRow}, which is empty at an independent site."""

    kind: ClassVar[str] = "primary.get"

    def keys(self, view: View) -> list[str]:
        view.reads(WATCH_KEY)
        return [""]

    def row(self, view: View, key: str) -> PrimaryRow | None:
        return view.tables.primary.get(key)


class PrimaryResource(Resource, commands=(SetPrimary,), queries=(Primary,)):
    def declare(self) -> None:
        self.primary: Table[str, PrimaryRow] = Table("primary", PrimaryRow, key=lambda _: "", stays=True)  # one row
