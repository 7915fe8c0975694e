"""Storage of config entries, with which operators describe the mesh. The package `mesh/` defines their contents.

One command writes and deletes any number of entries, and is refused as a whole if the resulting entries would be
inconsistent. A service-intentions entry is assembled when it is read: its `Sources` come from the intentions table
(`intention.py`), and only its other fields are stored here. The sources with a `Peer` come from a third table
(`peer_intention.py`), and are read and written only by requests that ask for them.
"""

from collections.abc import Iterable
from functools import partial
from itertools import islice
from typing import ClassVar, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from rostra.acl.authorizer import Authorizer
from rostra.acl.permission import written_action
from rostra.mesh.chain import chain_part, entries_read
from rostra.mesh.entries import (
    GLOBAL,
    INTENTIONS,
    KINDS,
    EntryKey,
    checked,
    key_of,
    kind_named,
    lines,
    may_write,
)
from rostra.mesh.fields import ERRORS_MAX, Json, repeated
from rostra.mesh.gateways import (
    API,
    GATEWAYS,
    OF_GATEWAYS,
    OF_PROTOCOLS,
    ROUTES,
    conditions,
    parents,
    references,
    while_waiting,
    why_waiting,
)
from rostra.mesh.graph import contradictions, needs
from rostra.mesh.kinds.intentions import drain_ms, open_connections, with_sources
from rostra.mesh.kinds.parts import is_name
from rostra.server.state import replay_rules
from rostra.server.state.engine.cursors import merge, scan, scan_group
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.normalize import canonical
from rostra.server.state.engine.pacing import paced, spend
from rostra.server.state.engine.resource import Resource, Table, add, take
from rostra.server.state.engine.rows import ConfigEntryRow, IntentionRow
from rostra.server.state.engine.transaction import (
    Leader,
    PublicQuery,
    Tables,
    Tx,
    UnfilteredQuery,
    View,
    watch_key_index,
)
from rostra.server.state.federation.primary import followed
from rostra.server.state.mesh.intention import DeleteIntention, SetIntention, invalidate_entry, refuse_site_in_name
from rostra.server.state.mesh.peer_intention import WATCH_KEY as OF_PEERS
from rostra.server.state.mesh.peer_intention import peer_entry_row, set_peer_entry
from rostra.wire.errors import BadRequest

#: The watch key of all gateway entries. It is invalidated without a row key: one entry can bind or unbind others.
OF_ALL_GATEWAYS = "table:gateways"
#: The watch key of everything that decides which services a peer may call. It is invalidated without a row key.
EXPORTS_KEY = "table:exports"
ROUTING_KINDS = ("service-router", "service-splitter", "service-resolver")
#: The values of `ChangeEntries.peer_sources`.
ALSO = "also"
ONLY = "only"
_WITH_STATUS = (API, *ROUTES)
#: The work of compiling a discovery chain, per entry that it looks up.
_LOOKUP_WORK = 2


class IntentionIndexRow(NamedTuple):
    """The ModifyIndex that a service-intentions entry has at the primary datacenter, which a secondary shows too."""

    destination: str  # in lower case
    modify_index: int


class ChangeEntries(Struct, frozen=True):
    """Write and delete config entries atomically. The result is False if a compare-and-set fails.

    `deletes` are `kind/name`. `cas` maps `kind/name` to the ModifyIndex that the entry must have, or 0 if it must not
    exist. `peer_sources` says whether the sources with a `Peer` are replaced too (`ALSO`), or nothing else is (`ONLY`).
    By default they are kept, because a secondary cannot see those of its primary.
    """

    kind: ClassVar[str] = "config.change"
    writes: tuple[dict[str, object], ...] = ()
    deletes: tuple[str, ...] = ()
    cas: dict[str, int] | None = None
    peer_sources: str = ""

    def replacing(self, stored: Iterable[Json]) -> ChangeEntries:
        """Return the command that replaces whole entries, including their sources with a `Peer`. Every writer needs it.

        `stored` are the entries that it overwrites or deletes.
        """
        has_peers = any(map(has_peer_sources, (*self.writes, *stored)))
        return replace(self, peer_sources=ALSO if has_peers else "")

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        """Return True if the caller may write all the entries.

        Permissions on the names are checked first, so that an unauthorized caller cannot make the leader decode
        entries.
        """
        named = [(str(entry.get("Kind")), str(entry.get("Name"))) for entry in self.writes]
        named += map(_named, (*self.deletes, *(self.cas or ())))
        if not named:
            return can.mesh_write()
        if not all(kind in KINDS and KINDS[kind].may_write(can, name) for kind, name in named):
            return False
        return all(may_write(can, checked(entry)) for entry in self.writes)

    def before_log(self, leader: Leader) -> ChangeEntries:
        writes = tuple(map(checked, self.writes))
        keys = [*map(key_of, writes), *map(_key, self.deletes)]
        for kind, name in repeated(keys):
            raise BadRequest(f"{kind}/{name} is named twice")
        for kind, _ in keys:
            kind_named(kind)
        self._check_peer_sources(writes, keys)
        for entry in writes:
            for source in entry["Sources"] if entry["Kind"] == INTENTIONS else ():
                refuse_site_in_name(leader.tables, source["Name"], entry["Name"])
        return replace(self, writes=writes)

    def _check_peer_sources(self, writes: Iterable[Json], keys: Iterable[EntryKey]) -> None:
        if self.peer_sources not in ("", ALSO, ONLY):
            raise BadRequest(f"peer_sources must be {ALSO} or {ONLY}")
        if self.peer_sources == ONLY and any(kind != INTENTIONS for kind, _ in keys):
            raise BadRequest(f"only {INTENTIONS} entries have sources with a Peer")
        if not self.peer_sources and any(map(has_peer_sources, writes)):
            raise BadRequest("an entry has sources with a Peer, but the command does not replace them")

    def split(self, tables: Tables) -> tuple[ChangeEntries | None, ChangeEntries]:
        """Return a secondary's write in two parts: what the primary owns, and the sources with a `Peer`.

        The first part is None if the secondary's copy shows that it would change nothing.
        """
        own_writes = tuple(entry for entry in self.writes if entry.get("Kind") == INTENTIONS)
        writes = [entry for entry in self.writes if entry not in own_writes]
        deletes = [*self.deletes]
        for entry in map(checked, own_writes):
            local = with_sources(entry, of_peers=False)
            old = entry_row(tables, key_of(entry))
            if local is None:
                deletes.append("/".join(key_of(entry)))
            elif old is None or not _is_same(old.entry, local):
                writes.append(local)
        deletes = [title for title in deletes if _key(title)[0] != INTENTIONS or entry_row(tables, _key(title))]
        rows = {title: entry_row(tables, _key(title)) for title in self.cas or ()}
        cas = self.cas or {}
        own_cas = {title: cas[title] for title, row in rows.items() if row is None and _key(title)[0] == INTENTIONS}
        shared_cas = cas | dict.fromkeys(own_cas, 0)
        is_current = all(shared_cas[title] == (row.modify_index if row else 0) for title, row in rows.items())
        shared = ChangeEntries(tuple(writes), tuple(deletes), shared_cas or None)
        own_deletes = tuple(title for title in self.deletes if _key(title)[0] == INTENTIONS)
        own = ChangeEntries(own_writes, own_deletes, own_cas or None, ONLY)
        return shared if writes or deletes or not is_current else None, own

    def _row(self, tables: Tables, key: EntryKey) -> ConfigEntryRow | None:
        if self.peer_sources == ONLY:
            return peer_entry_row(tables, key[1])
        return (whole_entry_row if self.peer_sources else entry_row)(tables, key)

    def _store(self, tx: Tx, key: EntryKey, entry: Json | None) -> None:
        if key[0] != INTENTIONS:
            _put(tx, key, entry)
            invalidate_queries(tx, key)
            return
        if self.peer_sources != ONLY:
            _set_intentions(tx, key, with_sources(entry, of_peers=False))
        if self.peer_sources:
            set_peer_entry(tx, key[1], with_sources(entry, of_peers=True))

    def apply(self, tx: Tx) -> bool:
        tables = tx.tables
        for title, index in (self.cas or {}).items():
            row = self._row(tables, _key(title))
            if index != (row.modify_index if row else 0):
                return False
        wanted = dict.fromkeys(map(_key, paced(self.deletes)))
        wanted |= {key_of(entry): canonical(entry) for entry in paced(self.writes)}
        changes = []
        for key, entry in wanted.items():
            old = self._row(tables, key)
            if (before := old.entry if old else None) != entry:
                changes.append((before, entry))
                self._store(tx, key, entry)
        found = contradictions(
            paced(changes),
            partial(find_entry, tables),
            partial(_users, tables),
            _datacenter(tables),
            routes_wait=_can_routes_wait(tables),
        )
        if problems := lines(islice(found, ERRORS_MAX)):
            raise BadRequest(problems)
        return True


class ConfigEntries(Struct, frozen=True):
    """Query {(kind, name in lower case): ConfigEntryRow} of the entries of a kind, or of the one with that `name`."""

    kind: ClassVar[str] = "config.list"
    of_kind: str
    name: str = ""
    #: Include the sources of service-intentions that have a `Peer`.
    with_peers: bool = False

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return not self.name or (self.of_kind in KINDS and KINDS[self.of_kind].may_read(can, self.name))

    def keys(self, view: View) -> Iterable[EntryKey]:
        kind = self.of_kind
        name = self.name.lower()
        if kind in _WITH_STATUS:
            view.reads(OF_ALL_GATEWAYS)
        if self.with_peers:
            view.reads(OF_PEERS)
        if name:
            view.reads(f"intention:{name}" if kind == INTENTIONS else f"config:{name}")
            return [(kind, name)]
        if kind == INTENTIONS:
            view.reads("table:intentions")
            of_peers = scan(view.tables.peer_intentions.order) if self.with_peers else ()
            return ((kind, destination) for destination in merge(scan(view.tables.intentions_for.keys()), of_peers))
        view.reads(f"table:{kind}")
        return scan_group(view.tables.entries_of_kind, kind)

    def row(self, view: View, key: EntryKey) -> ConfigEntryRow | None:
        is_meant = key[0] == self.of_kind and self.name.lower() in ("", key[1])
        if not is_meant:
            return None
        row = whole_entry_row(view.tables, key) if self.with_peers else entry_row(view.tables, key)
        if row is None or key[0] not in _WITH_STATUS:
            return row
        found = conditions(row.entry, partial(find_entry, view.tables), entries_of(view.tables, "tcp-route"))
        return row._replace(entry=row.entry | {"Status": {"Conditions": found}})

    def visible(self, can: Authorizer, key: EntryKey, row: ConfigEntryRow) -> bool:
        return KINDS[self.of_kind].may_read(can, row.entry["Name"])


class ChainEntries(Struct, PublicQuery, frozen=True):
    """Query the config entries from which a service's discovery chain is compiled.

    The result is {(kind, lower-case name): ConfigEntryRow}. A row has only the fields that affect the chain, and no
    indexes. Changes to other fields are therefore neither sent nor revealed to proxies. `with_meta` adds the `Meta` of
    the service's own service-defaults.
    """

    kind: ClassVar[str] = "config.chain"
    service: str
    with_meta: bool = False

    def keys(self, view: View) -> list[EntryKey]:
        keys = entries_read(self.service, partial(find_entry, view.tables), _datacenter(view.tables))
        for name in sorted({name for _, name in keys}):
            view.reads(f"config:{name}")
        return keys

    def row(self, view: View, key: EntryKey) -> ConfigEntryRow | None:
        entry = find_entry(view.tables, key)
        if entry is None:
            return None
        has_meta = self.with_meta and "Meta" in entry and key == ("service-defaults", self.service.lower())
        return ConfigEntryRow(chain_part(entry) | ({"Meta": entry["Meta"]} if has_meta else {}))

    def visible(self, can: Authorizer, key: EntryKey, row: ConfigEntryRow) -> bool:
        return can.service_read(self.service)


class ProxyEntries(Struct, UnfilteredQuery, frozen=True):
    """Query {(kind, lower-case name): ConfigEntryRow} of the entries that configure a proxy or gateway of `service`.

    `ChainEntries` supplies the entries of discovery chains separately. `providers` names the jwt-providers that the
    service's intentions use. A gateway's result includes its routes, and its certificates with their private keys, so
    the caller needs service:write on `service`.
    """

    kind: ClassVar[str] = "config.proxy"
    service: str
    providers: tuple[str, ...] = ()

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return can.service_write(self.service)

    def keys(self, view: View) -> list[EntryKey]:
        tables = view.tables
        name = self.service.lower()
        keys = {(kind, name) for kind in ("service-defaults", "service-resolver", "fault-injection", "rate-limit")}
        keys |= {GLOBAL, ("mesh", "mesh"), *(("jwt-provider", one.lower()) for one in self.providers)}
        for watch_key in sorted({f"config:{named}" for _, named in keys}):
            view.reads(watch_key)
        gateway = gateway_named(tables, name)
        if gateway is not None and gateway["Name"] == self.service:  # permissions are case-sensitive here
            view.reads(OF_ALL_GATEWAYS)
            for entry in (gateway, *(route for route in entries_of(tables, *ROUTES) if parents(route, name))):
                keys |= {key_of(entry), *references(entry)}
        return sorted(keys)

    def row(self, view: View, key: EntryKey) -> ConfigEntryRow | None:
        row = view.tables.entries.get(key)
        if row and key[0] in ROUTES and (why := why_waiting(row.entry, partial(find_entry, view.tables))):
            return row._replace(entry=while_waiting(row.entry, why))
        return row


class ConfigEntryResource(Resource, commands=(ChangeEntries,), queries=(ConfigEntries, ChainEntries, ProxyEntries)):
    """The table of config entries, with indexes by name, by kind, and by the entries that each one depends on."""

    def declare(self) -> None:
        self.entries_named: dict[str, list[EntryKey]] = {}
        self.entries_of_kind: dict[str, list[EntryKey]] = {}
        self.entries_needing: dict[EntryKey, list[EntryKey]] = {}
        self.entries: Table[EntryKey, ConfigEntryRow] = Table(
            "config-entries", ConfigEntryRow, self._entry_changed, key=lambda row: key_of(row.entry)
        )
        self.intention_indexes: Table[str, IntentionIndexRow] = Table(
            "intention-indexes", IntentionIndexRow, key=lambda row: row.destination
        )
        self.has_watch_keys("config-entries", config=self.entries_named)

    def _entry_changed(self, key: EntryKey, old: ConfigEntryRow | None, new: ConfigEntryRow | None) -> None:
        for row, change in ((old, take), (new, add)):
            if row is not None and key[0] != INTENTIONS:
                change(self.entries_named, key[1], key)
                change(self.entries_of_kind, key[0], key)
                for needed in needs(row.entry):
                    change(self.entries_needing, needed, key)


def entry_row(tables: Tables, key: EntryKey) -> ConfigEntryRow | None:
    """Return an entry's row as the API shows it, or None. A service-intentions entry gets its `Sources` added."""
    row = tables.entries.get(key)
    if key[0] != INTENTIONS:
        return row
    intentions = [tables.intentions.rows[pair] for pair in paced(tables.intentions_for.get(key[1], ()))]
    # The legacy intentions API accepts names that no entry or certificate can have. Such an intention never matches.
    intentions = [one for one in paced(intentions) if is_name(one.source) and is_name(one.destination)]
    if not intentions:
        return None
    head = row.entry if row else {"Kind": INTENTIONS, "Name": intentions[0].destination}
    created = row.create_index if row else min(one.create_index for one in intentions)
    modified = watch_key_index(tables, f"intention:{key[1]}")
    if (replicated := tables.intention_indexes.get(key[1])) is not None and followed(tables):
        modified = replicated.modify_index
    return ConfigEntryRow(head | {"Sources": tuple(map(source_of, paced(intentions)))}, created, modified)


def whole_entry_row(tables: Tables, key: EntryKey) -> ConfigEntryRow | None:
    """Return `entry_row`, with the sources that have a `Peer` added to a service-intentions entry.

    At a secondary, an entry with other sources keeps the primary's ModifyIndex, with which `?cas` is compared.
    """
    row = entry_row(tables, key)
    of_peers = peer_entry_row(tables, key[1]) if key[0] == INTENTIONS else None
    if row is None or of_peers is None:
        return row or of_peers
    entry = row.entry | {"Sources": (*row.entry["Sources"], *of_peers.entry["Sources"])}
    modified = row.modify_index if followed(tables) else max(row.modify_index, of_peers.modify_index)
    return ConfigEntryRow(entry, row.create_index, modified)


def has_peer_sources(entry: Json) -> bool:
    return entry["Kind"] == INTENTIONS and with_sources(entry, of_peers=True) is not None


def _is_same(stored: Json, given: Json) -> bool:
    """Return whether two service-intentions entries differ at most in the order of their sources."""
    ordered: Json = canonical(given | {"Sources": tuple(sorted(given["Sources"], key=lambda one: one["Name"]))})
    return stored == ordered


def find_entry(tables: Lookups, key: EntryKey) -> Json | None:
    """Return an entry as it is stored, or None. A stored service-intentions entry has no `Sources`."""
    spend(_LOOKUP_WORK)
    row = tables.entries.get(key)
    return row.entry if row else None


def entries_of(tables: Tables, *kinds: str) -> Iterable[Json]:
    """List the entries of these kinds, by kind and then by name."""
    return (tables.entries.rows[key].entry for kind in kinds for key in tables.entries_of_kind.get(kind, ()))


def routes_of(tables: Tables, gateway: str) -> list[Json]:
    """Return the routes that name a gateway as a parent, except those that wait for a protocol."""
    named = (route for route in entries_of(tables, *ROUTES) if parents(route, gateway))
    return [route for route in named if not why_waiting(route, partial(find_entry, tables))]


def gateway_named(tables: Tables, name: str) -> Json | None:
    """Return the gateway entry with this name. Gateways of all kinds share one namespace."""
    return next(filter(None, (find_entry(tables, (kind, name.lower())) for kind in GATEWAYS)), None)


def all_entries(tables: Tables) -> dict[EntryKey, Json]:
    """Return all entries as the API shows them: service-intentions entries include their `Sources`."""
    keys = [
        *tables.entries.rows,
        *((INTENTIONS, name) for name in (*tables.intentions_for, *tables.peer_intentions.rows)),
    ]
    return {key: row.entry for key in keys if (row := whole_entry_row(tables, key))}


def source_of(row: IntentionRow) -> Json:
    """Return an intention as an item of its entry's `Sources`."""
    source = {
        "Name": row.source,
        "Action": written_action(row.action, row.permissions, row.jwt),
        "Permissions": row.permissions,
        "Description": row.description,
        "OpenConnections": open_connections(row.drain_ms),
    }
    return {name: value for name, value in source.items() if value}


def invalidate_queries(tx: Tx, key: EntryKey) -> None:
    """Invalidate the queries that depend on an entry of any kind but service-intentions."""
    tx.invalidate(f"config:{key[1]}")  # no row key: a chain may now depend on other entries
    tx.invalidate(f"table:{key[0]}", key)
    if key[0] in OF_GATEWAYS or _affects_routes(tx.tables, key):
        tx.invalidate(OF_ALL_GATEWAYS)
    has_gateway = tx.tables.mesh_gateways and tx.tables.level >= replay_rules.EXPORTS_INDEX
    if (tx.tables.links.rows or has_gateway) and key[0] in (*ROUTING_KINDS, "exported-services"):
        tx.invalidate(EXPORTS_KEY)


def _affects_routes(tables: Tables, key: EntryKey) -> bool:
    """Return whether a change of this entry can end the wait of a route."""
    if tables.level < replay_rules.ROUTE_PROTOCOL_INDEX or key[0] not in OF_PROTOCOLS:
        return False
    return any(kind in ROUTES for kind, _ in _users(tables, key if key == GLOBAL else ("service", key[1])))


def _can_routes_wait(tables: Tables) -> bool:
    """Return whether all servers, including those of secondaries, withhold a waiting route from gateways."""
    secondaries = (
        link for link in tables.links.rows.values() if not link.is_peer and link.primary == _datacenter(tables)
    )
    return min([tables.level, *(link.level for link in secondaries)]) >= replay_rules.WAITING_ROUTES


def _put(tx: Tx, key: EntryKey, entry: Json | None) -> None:
    table = tx.tables.entries
    if entry is None:
        tx.delete(table, key)
    else:
        old = table.get(key)
        tx.put(table, key, ConfigEntryRow(entry, old.create_index if old else tx.index, tx.index))


def _set_intentions(tx: Tx, key: EntryKey, entry: Json | None) -> None:
    tables = tx.tables
    kept = set()
    if entry is not None:
        head = {name: value for name, value in entry.items() if name != "Sources"}
        old = tables.entries.get(key)
        if is_other := old is None or old.entry != head:
            _put(tx, key, head)
        for source in paced(entry["Sources"]):
            pair = (source["Name"], entry["Name"])
            kept.add(pair)
            former = tables.intentions_like(*pair)
            SetIntention(
                *pair,
                source.get("Action", ""),
                source.get("Description", ""),
                tables.intentions.rows[former[0]].meta if former else {},  # only the legacy API can set it
                permissions=source.get("Permissions", ()),
                drain_ms=drain_ms(source.get("OpenConnections", "")),
            ).put(tx)
        if is_other:
            invalidate_entry(tx, key[1])
    for pair in [pair for pair in tables.intentions_for.get(key[1], ()) if pair not in kept]:
        DeleteIntention(*pair).apply(tx)


def _users(tables: Tables, key: EntryKey) -> Iterable[EntryKey]:
    if key[0] != "jwt-provider":
        return paced(tables.entries_needing.get(key, ()))
    # A provider is seldom deleted, so no index is kept for this.
    asking = {row.destination.lower() for row in paced(tables.intentions.rows.values()) if row.permissions}
    asking |= {
        name for (kind, name), row in paced(tables.entries.rows.items()) if kind == INTENTIONS and "JWT" in row.entry
    }
    rows = [entry_row(tables, (INTENTIONS, name)) for name in paced(asking)] + [*tables.peer_intentions.rows.values()]
    return sorted({key_of(row.entry) for row in paced(rows) if row and key in needs(row.entry)})


def _datacenter(tables: Tables) -> str:
    return tables.cluster.rows[""].datacenter if tables.cluster.rows else ""


def _named(title: str) -> tuple[str, str]:
    kind, _, name = title.partition("/")
    return kind, name


def _key(title: str) -> EntryKey:
    kind, name = _named(title)
    return kind, name.lower()
