"""Storage of the intentions whose source is at a linked site: the `Sources` of service-intentions that have a `Peer`.

They have a table of their own, which a query reads only on request, so that no reader takes a peer's `web` for the
local `web`. A link's name has a meaning only at this site, so the table is not replicated to secondaries, and
each site writes its own. One row holds a destination's entry with only those sources.
"""

from bisect import bisect_left
from collections.abc import Iterable
from typing import ClassVar

from msgspec import Struct
from msgspec.structs import replace

from rostra.acl.authorizer import Authorizer
from rostra.acl.intention import ANY, precedence
from rostra.mesh.entries import INTENTIONS, EntryKey, checked
from rostra.mesh.fields import Json
from rostra.mesh.graph import missing_providers
from rostra.mesh.kinds.intentions import intentions_of
from rostra.server.state import replay_rules
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.normalize import canonical
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.rows import ConfigEntryRow, IntentionRow
from rostra.server.state.engine.transaction import IntentionCommand, Leader, Tables, Tx, View
from rostra.wire.errors import BadRequest, Conflict

#: It is invalidated without a row key, because queries of several shapes read it.
WATCH_KEY = "table:peer-intentions"


class SetPeerIntention(Struct, IntentionCommand, frozen=True):
    """Create or replace one intention. `source` is an item of a service-intentions entry's `Sources`, with `Peer`."""

    kind: ClassVar[str] = "peer-intention.set"
    destination: str
    source: dict[str, object]
    cas: int | None = None  # see `check_unchanged`

    def before_log(self, leader: Leader) -> SetPeerIntention:
        (source,) = checked({"Kind": INTENTIONS, "Name": self.destination, "Sources": (self.source,)})["Sources"]
        if "Peer" not in source:
            raise BadRequest("the source of a peer intention needs a Peer")
        decoded = replace(self, source=source)
        checked(decoded._entry(leader.tables))  # the limits of the whole entry
        return decoded

    def apply(self, tx: Tx) -> bool:
        check_unchanged(tx.tables.peer_intentions.get(self.destination.lower()), self.cas, self.destination)
        entry = self._entry(tx.tables)
        for problem in missing_providers(entry, tx.tables.entries.get):
            raise BadRequest(problem)
        set_peer_entry(tx, self.destination, entry)
        return True

    def _entry(self, tables: Tables) -> Json:
        old = peer_entry_row(tables, self.destination.lower())
        old = old or tables.entries.get((INTENTIONS, self.destination.lower()))
        entry: Json = old.entry if old else {"Kind": INTENTIONS, "Name": self.destination}
        others = (one for one in entry.get("Sources", ()) if _key(one) != _key(self.source))
        return entry | {"Sources": (*others, self.source)}


class DeletePeerIntention(Struct, IntentionCommand, frozen=True):
    """Delete one intention. Names are compared without case. The result is True even if there is no such intention."""

    kind: ClassVar[str] = "peer-intention.delete"
    peer: str
    source: str
    destination: str
    cas: int | None = None  # see `check_unchanged`

    def apply(self, tx: Tx) -> bool:
        check_unchanged(tx.tables.peer_intentions.get(self.destination.lower()), self.cas, self.destination)
        if (old := tx.tables.peer_intentions.get(self.destination.lower())) is not None:
            kept = tuple(one for one in old.entry["Sources"] if _key(one) != (self.peer, self.source.lower()))
            set_peer_entry(tx, self.destination, old.entry | {"Sources": kept})
        return True


class PeerIntentions(Struct, frozen=True):
    """Query {(kind, lower-case destination): ConfigEntryRow} of the entries with only the sources that have a `Peer`.

    With `destination`, the result has only that service's entry and the entry of "*".
    """

    kind: ClassVar[str] = "peer-intention.list"
    destination: str = ""

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return not self.destination or can.intention_read(self.destination)

    def keys(self, view: View) -> list[EntryKey]:
        view.reads(WATCH_KEY)
        names = sorted({self.destination.lower(), ANY}) if self.destination else view.tables.peer_intentions.order
        return [(INTENTIONS, name) for name in names or ()]

    def row(self, view: View, key: EntryKey) -> ConfigEntryRow | None:
        is_meant = not self.destination or key[1] in (self.destination.lower(), ANY)
        return peer_entry_row(view.tables, key[1]) if is_meant else None

    def visible(self, can: Authorizer, key: EntryKey, row: ConfigEntryRow) -> bool:
        return bool(self.destination) or can.intention_read(row.entry["Name"])


class PeerIntentionResource(Resource, commands=(SetPeerIntention, DeletePeerIntention), queries=(PeerIntentions,)):
    def declare(self) -> None:
        self.peer_intentions: Table[str, ConfigEntryRow] = Table(
            "peer-intentions", ConfigEntryRow, key=lambda row: row.entry["Name"].lower(), ordered=True
        )


def peer_entry_row(tables: Tables, destination: str) -> ConfigEntryRow | None:
    """Return the entry of a lower-case destination with only its peers' sources, or None if it has none.

    If the destination has other sources too, the fields stored with them, such as `JWT`, apply to all sources.
    """
    row = tables.peer_intentions.get(destination)
    head = tables.entries.get((INTENTIONS, destination))
    return row._replace(entry=row.entry | head.entry) if row and head else row


def peer_keys(tables: Tables, destinations: Iterable[str] | None = None) -> list[tuple[str, ...]]:
    """Return (source, destination, peer) of the peer intentions of these lower-case destinations, or of all."""
    table = tables.peer_intentions
    rows = filter(None, map(table.get, (table.order or ()) if destinations is None else destinations))
    return [(one["Name"], row.entry["Name"], one["Peer"]) for row in rows for one in row.entry["Sources"]]


def peer_source(row: ConfigEntryRow, peer: str, name: str) -> Json | None:
    """Return the source of a stored row that has this peer and, in any case, this name."""
    sources: tuple[Json, ...] = row.entry["Sources"]
    at = bisect_left(sources, (peer, name.lower()), key=_key)
    return sources[at] if at < len(sources) and _key(sources[at]) == (peer, name.lower()) else None


def check_unchanged(row: ConfigEntryRow | IntentionRow | None, cas: int | None, destination: str) -> None:
    """Raise Conflict unless `cas` is None, the ModifyIndex of the row that stores an intention, or 0 for no row."""
    if cas not in (None, row.modify_index if row else 0):
        raise Conflict(f"the intentions of {destination[:256]!r} were changed meanwhile, so nothing was done")


def as_intention_row(tables: Tables, key: tuple[str, ...]) -> IntentionRow | None:
    """Return the peer intention with a key from `peer_keys`, or None. Only the key names the peer."""
    name, destination, peer = key
    row = peer_entry_row(tables, key[1].lower())
    if row is None:
        return None
    source = peer_source(row, peer, name)
    if source is None or source["Name"] != name:
        return None
    (one,) = intentions_of(row.entry | {"Sources": (source,)})
    return IntentionRow(
        name,
        destination,
        one.action,
        description=source.get("Description", ""),
        precedence=precedence(name, destination),
        create_index=row.create_index,
        modify_index=row.modify_index,
        permissions=one.permissions,
        jwt=one.jwt,
        drain_ms=one.drain_ms,
    )


def set_peer_entry(tx: Tx, destination: str, entry: Json | None) -> None:
    """Replace a destination's peer intentions with the sources of `entry`, which must all have a `Peer`."""
    table = tx.tables.peer_intentions
    name = destination.lower()
    old = table.get(name)
    if entry is None or not entry["Sources"]:
        if tx.delete(table, name) is None:
            return
    else:
        entry = canonical(entry | {"Sources": tuple(sorted(entry["Sources"], key=_key))})
        if old is not None and old.entry == entry:
            return
        tx.put(table, name, ConfigEntryRow(entry, old.create_index if old else tx.index, tx.index))
    tx.invalidate(WATCH_KEY)


def keep_head_for_peers(tx: Tx, destination: str) -> None:
    """Copy the fields that a destination's sources share into its peers' row. Call this before they are deleted.

    Another site may have written them, and then its `JWT` is not in that row yet.
    """
    if (
        tx.tables.level >= replay_rules.PEERS_KEEP_JWT
        and (merged := peer_entry_row(tx.tables, destination)) is not None
    ):
        set_peer_entry(tx, destination, merged.entry)


def _key(source: Json) -> tuple[str, str]:
    return source["Peer"], source["Name"].lower()
