"""The services that this site has imported from linked sites, and the queries that read them.

Imported rows have tables and watch keys of their own, so no query of the local catalog can return one. They describe
the cluster's links, so a backup omits them and a restore leaves them in place. Only the leader writes them, after it
has validated them (`server/federation/imports/`).

A *topic* is one list of rows of one site: (site, part, service name in lower case).
"""

from collections import Counter
from collections.abc import Iterable
from itertools import islice, takewhile
from typing import Any, ClassVar, NamedTuple, cast
from zlib import crc32

import msgpack
from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.server.state.discovery.health import Instance, InstanceQuery, sees_instance
from rostra.server.state.engine.cursors import merge, scan_group
from rostra.server.state.engine.effects import WantedImportsChanged
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Pair, Resource, Table, add, take
from rostra.server.state.engine.rows import CheckRow, ConfigEntryRow, NodeRow, ServiceRow
from rostra.server.state.engine.transaction import (
    PART_ROWS,
    PublicQuery,
    ServerCommand,
    Tables,
    Tx,
    UnfilteredQuery,
    View,
)
from rostra.server.state.federation.link import ACCEPTED
from rostra.wire.errors import Conflict
from rostra.wire.values.shell import shell_words

#: The part of an import that holds a service's instances.
SERVICE = "service"
#: The part that holds its mesh endpoints.
CONNECT = "connect"
#: The part that holds the entries of its discovery chain.
CHAIN = "chain"
#: The part that holds its state.
STATE = "state"
#: The part that holds the site's mesh gateways, whose service name is "".
GATEWAYS = "gateways"
#: The states of a service. It is unknown if the other site has not answered yet, or has no mesh endpoint of it.
IMPORTED = "imported"
NOT_EXPORTED = "not exported"
UNKNOWN = "unknown"
OVER_QUOTA = "over quota"
#: The row key within a topic of the part STATE.
STATE_KEY = ("", "")
#: The ID of an imported instance's only check is the service ID, a colon, and this name.
OVERALL_CHECK = "overall-check"
#: The limit on the services that this site's agents may want from one federated datacenter.
WANTED_MAX = 2048

SERVICES_KEY = "table:imports"
STATUS_KEY = "table:import-status"
#: Topics share this many watch keys, so that a deleted topic leaves no tombstone to reap.
_WATCH_KEYS = 16_384

Topic = tuple[str, str, str]
#: (part, service name, row key, row key)
Place = tuple[str, str, str, str]


class ImportedRow(NamedTuple):
    """One row of a topic. Its key in the table is its first five fields."""

    site: str
    part: str
    name: str
    first: str  # an instance's node, or an entry's kind
    second: str  # an instance's ID, or an entry's name
    #: In msgpack: (node, service, status or "", is in maintenance), an entry, or (name, state, is exported by name).
    data: bytes
    digest: int  # of the row as the exporter sent it
    create_index: int = 0
    modify_index: int = 0


class ImportStatusRow(NamedTuple):
    """The state of the imports from one site. Its rows are visible only while this row exists."""

    site: str
    stream: str = ""  # the only stream that may write
    confirmed_ms: int = 0  # when the imports were last known to be current, as of this status; 0: never
    is_current: bool = False  # a stream is delivering changes
    withheld: int = 0  # the services of which the exporter sends only some rows or none, because of the quota
    problem: str = ""  # why the imports are incomplete or not current
    is_stopped: bool = False  # the problem is a refusal or a violation of the protocol, not an outage


class WantedRow(NamedTuple):
    site: str
    service: str  # in lower case


class ImportedService(NamedTuple):
    """A row of `ImportedServices`."""

    site: str
    service: str
    state: str
    reason: str = ""  # a sentence for any state but IMPORTED
    is_exported: bool = False  # the site's `exported-services` names it; otherwise it is only wanted


class ImportStatus(NamedTuple):
    """A row of `ImportStatuses`."""

    site: str
    is_current: bool
    stale_since_ms: int  # when the imports were last current; 0 while they are, or if none have arrived yet
    withheld: int
    problem: str


# -- commands ---------------------------------------------------------------------------------------------------------


class ClaimImports(Struct, ServerCommand, frozen=True):
    """Make `stream` the only one that may write the imports from a site, so that a previous leader no longer can."""

    kind: ClassVar[str] = "imports.claim"
    site: str
    stream: str

    def apply(self, tx: Tx) -> None:
        tables = tx.tables
        link = tables.links.get(self.site)
        old = tables.import_status.get(self.site)
        if link is None or link.state not in ACCEPTED:
            raise Conflict(f"there is no accepted link to {self.site}")
        if old is None and self.site in tables.imported_of:
            raise Conflict(f"the imports of a previous link to {self.site} are still being deleted")
        _put_status(tx, (old or ImportStatusRow(self.site))._replace(stream=self.stream))


class StoreImports(Struct, ServerCommand, frozen=True):
    """Delete and store rows of a site. Each of `rows` is a `Place` followed by the row's data and digest."""

    kind: ClassVar[str] = "imports.store"
    site: str
    stream: str
    rows: tuple[tuple[str, str, str, str, bytes, int], ...] = ()
    deleted: tuple[tuple[str, str, str, str], ...] = ()

    def apply(self, tx: Tx) -> None:
        table = tx.tables.imported
        if not is_claimed(tx.tables, self.site, self.stream):
            raise Conflict(f"this stream of imports from {self.site} has ended: the leader or the link has changed")
        for place in self.deleted:
            if (old := tx.delete(table, (self.site, *place))) is not None:
                _invalidate(tx, old, is_added_or_removed=True)
                tx.tables.invalidate_peer_queries(tx, old, None)
        for fields in self.rows:
            key = (self.site, *fields[:4])
            old = table.get(key)
            row = ImportedRow(self.site, *fields, old.create_index if old else tx.index, tx.index)
            tx.put(table, key, row)
            _invalidate(tx, row, is_added_or_removed=old is None)
            tx.tables.invalidate_peer_queries(tx, old, row)


class SetImportStatus(Struct, ServerCommand, frozen=True):
    """Record the state of a site's imports. A `confirmed_ms` of 0 keeps the stored time."""

    kind: ClassVar[str] = "imports.status"
    site: str
    is_current: bool
    confirmed_ms: int = 0
    withheld: int = 0
    problem: str = ""
    is_stopped: bool = False

    def apply(self, tx: Tx) -> None:
        if (old := tx.tables.import_status.get(self.site)) is not None:
            confirmed_ms = self.confirmed_ms or old.confirmed_ms
            state = self.is_current, self.withheld, self.problem, self.is_stopped
            _put_status(tx, ImportStatusRow(self.site, old.stream, confirmed_ms, *state))


class PurgeImports(Struct, ServerCommand, frozen=True):
    """Delete some of the invisible rows that a removed link has left behind."""

    kind: ClassVar[str] = "imports.purge"
    site: str

    def apply(self, tx: Tx) -> None:
        tables = tx.tables
        if self.site not in tables.import_status.rows:
            topics = tables.imported_of.get(self.site, ())
            for key in list(islice(((*one, *key) for one in topics for key in tables.imported_in[one]), PART_ROWS)):
                tx.delete(tables.imported, key)


class WantImports(Struct, ServerCommand, frozen=True):
    """Add and remove services, by lower-case name, that this site wants from a federated datacenter."""

    kind: ClassVar[str] = "imports.want"
    site: str
    added: tuple[str, ...] = ()
    removed: tuple[str, ...] = ()

    def apply(self, tx: Tx) -> None:
        """Raises Conflict if there is no such datacenter, or if more than WANTED_MAX services would be wanted."""
        tables = tx.tables
        link = tx.tables.links.get(self.site)
        if link is None or not link.is_datacenter:
            raise Conflict(f"{self.site} is not a federated datacenter: see `rostra link list`")
        for name in self.removed:
            tx.delete(tables.wanted_imports, (self.site, name))
        for name in self.added:
            tx.put(tables.wanted_imports, (self.site, name), WantedRow(self.site, name))
        if len(tables.wanted_of.get(self.site, ())) > WANTED_MAX:
            raise Conflict(f"proxies may call at most {WANTED_MAX} services of {self.site}; remove unused upstreams")
        for name in (*self.removed, *self.added):
            tx.invalidate(SERVICES_KEY, (self.site, name))
        tx.effect(WantedImportsChanged(self.site))


def is_claimed(tables: Lookups, site: str, stream: str) -> bool:
    """Return True if this stream may write the imports from `site`."""
    status = tables.import_status.get(site)
    return status is not None and status.stream == stream


def _put_status(tx: Tx, row: ImportStatusRow) -> None:
    old = tx.tables.import_status.get(row.site)
    tx.put(tx.tables.import_status, row.site, row)
    if old is None or _shown(old) != _shown(row):
        tx.invalidate(STATUS_KEY)


def _shown(row: ImportStatusRow) -> ImportStatus:
    return ImportStatus(row.site, row.is_current, 0 if row.is_current else row.confirmed_ms, row.withheld, row.problem)


def _invalidate(tx: Tx, row: ImportedRow, *, is_added_or_removed: bool) -> None:
    if row.part != STATE:
        tx.invalidate(watch_key_of(row[:3]), (row.first, row.second))
    is_first_or_last = is_added_or_removed and len(tx.tables.imported_in.get(row[:3], ())) <= 1
    if row.part == STATE or (row.part == CONNECT and is_first_or_last):
        tx.invalidate(SERVICES_KEY, (row.site, row.name))


def watch_key_of(names: tuple[str, ...]) -> str:
    return f"import:{crc32('/'.join(names).encode()) % _WATCH_KEYS}"


# -- queries ----------------------------------------------------------------------------------------------------------


class ImportedInstances(Struct, PublicQuery, frozen=True):
    """Query {(node, service id): Instance} of a service of another site, as `ServiceInstances` does for a local one.

    With `connect`, query its mesh endpoints, as `ConnectInstances` does. These include the site's terminating gateways
    that lead to the service, whose rows have the kind "terminating-gateway". An instance has at most one check.
    """

    kind: ClassVar[str] = "imports.instances"
    site: str
    service: str
    connect: bool = False

    def keys(self, view: View) -> Iterable[Pair]:
        return _keys(view, self._topic())

    def row(self, view: View, key: Pair) -> Instance | None:
        return instance_of(_row(view, self._topic(), key))

    def visible(self, can: Authorizer, key: Pair, row: Instance) -> bool:
        return can.service_read(self.service) and sees_instance(can, row)

    def _topic(self) -> Topic:
        return self.site, CONNECT if self.connect else SERVICE, self.service.lower()


class ImportedGateways(Struct, InstanceQuery, PublicQuery, frozen=True):
    """Query {(node, service id): Instance} of another site's mesh gateways, with their tagged addresses."""

    kind: ClassVar[str] = "imports.gateways"
    site: str

    def keys(self, view: View) -> Iterable[Pair]:
        return _keys(view, (self.site, GATEWAYS, ""))

    def row(self, view: View, key: Pair) -> Instance | None:
        return instance_of(_row(view, (self.site, GATEWAYS, ""), key))


class ImportedChain(Struct, PublicQuery, frozen=True):
    """Query the entries of the discovery chain of a service that a peer exports, as `ChainEntries` gives them.

    No entry names a datacenter or a peer, so every target of the chain is a service of that site.
    """

    kind: ClassVar[str] = "imports.chain"
    site: str
    service: str

    def keys(self, view: View) -> Iterable[Pair]:
        return _keys(view, (self.site, CHAIN, self.service.lower()))

    def row(self, view: View, key: Pair) -> ConfigEntryRow | None:
        row = _row(view, (self.site, CHAIN, self.service.lower()), key)
        return ConfigEntryRow(_unpack(row.data)) if row is not None else None

    def visible(self, can: Authorizer, key: Pair, row: ConfigEntryRow) -> bool:
        return can.service_read(self.service)


class ImportedServices(Struct, PublicQuery, frozen=True):
    """Query {(site, lower-case name): ImportedService} of the imported and wanted services, of one site or of all.

    With `site` and `service`, the result has exactly that row, even if the service is neither imported nor wanted.
    """

    kind: ClassVar[str] = "imports.services"
    site: str = ""
    service: str = ""

    def keys(self, view: View) -> Iterable[Pair]:
        tables = view.tables
        view.reads(SERVICES_KEY)
        view.reads(STATUS_KEY)
        if self.site and self.service:
            return [(self.site, self.service.lower())]
        sites = [self.site] if self.site else sorted(tables.links.rows)
        return ((site, name) for site in sites for name in _imported_or_wanted(tables, site))

    def row(self, view: View, key: Pair) -> ImportedService | None:
        site, name = key
        tables = view.tables
        if self.site not in ("", site) or self.service.lower() not in ("", name):
            return None
        if (row := _row(view, (site, STATE, name), STATE_KEY)) is not None:
            spelled, state, is_exported = _unpack(row.data)
            if state == IMPORTED and not is_exported and (site, CONNECT, name) not in tables.imported_in:
                return ImportedService(site, spelled, UNKNOWN, f"{site} has no instance of {spelled} in the mesh")
            return ImportedService(site, spelled, state, _reason(state, site, spelled), is_exported)
        if key not in tables.wanted_imports.rows and not (self.site and self.service):
            return None
        link = tables.links.get(site)
        status = tables.import_status.get(site)
        if link is None or link.state not in ACCEPTED:
            return ImportedService(site, name, UNKNOWN, f"there is no accepted link to {site}: see `rostra link list`")
        if status is None or not status.confirmed_ms or link.is_datacenter:
            state = OVER_QUOTA if status is not None and status.withheld else UNKNOWN
        else:
            state = OVER_QUOTA if status.withheld else NOT_EXPORTED
        return ImportedService(site, name, state, _reason(state, site, name))

    def visible(self, can: Authorizer, key: Pair, row: ImportedService) -> bool:
        return can.service_read(row.service)


class ImportStatuses(Struct, PublicQuery, UnfilteredQuery, frozen=True):
    """Query {site: ImportStatus}: whether the imports from each site are current, and if not, since when and why."""

    kind: ClassVar[str] = "imports.status"

    def keys(self, view: View) -> list[str]:
        view.reads(STATUS_KEY)
        return sorted(view.tables.import_status.rows)

    def row(self, view: View, key: str) -> ImportStatus | None:
        row = view.tables.import_status.get(key)
        return _shown(row) if row is not None else None


def _reason(state: str, site: str, service: str) -> str:
    return {
        NOT_EXPORTED: f"{site} does not export {service} to this site: add it to `exported-services` there",
        UNKNOWN: f"nothing about {service} has arrived from {site} yet: see `rostra link status {shell_words(site)}`",
        OVER_QUOTA: f"{site} exports more than the quota of a link, so instances of {service} may be missing",
    }.get(state, "")


def _imported_or_wanted(tables: Tables, site: str) -> Iterable[str]:
    states = takewhile(lambda topic: topic[1] == STATE, scan_group(tables.imported_of, site, after=(site, STATE)))
    return merge((name for _, _, name in states), sorted(tables.wanted_of.get(site, ())))


def _keys(view: View, topic: Topic) -> Iterable[Pair]:
    view.reads(watch_key_of(topic[:1]))
    view.reads(watch_key_of(topic))
    return scan_group(view.tables.imported_in, topic) if topic[0] in view.tables.import_status.rows else []


def _row(view: View, topic: Topic, key: Pair) -> ImportedRow | None:
    return view.tables.imported.get((*topic, *key)) if topic[0] in view.tables.import_status.rows else None


def instance_of(row: ImportedRow | None) -> Instance | None:
    if row is None:
        return None
    node_fields, service_fields, status, is_in_maintenance = _unpack(row.data)
    indexes: dict[str, Any] = {"create_index": row.create_index, "modify_index": row.modify_index}
    node = NodeRow(**node_fields, **indexes)
    service = ServiceRow(**service_fields, **indexes)
    if not status:
        return node, service, ()
    check = CheckRow(
        node.name,
        f"{service.id}:{OVERALL_CHECK}",
        OVERALL_CHECK,
        status,
        notes="in maintenance" if is_in_maintenance else "",
        service_id=service.id,
        service_name=service.name,
        service_tags=service.tags,
        create_index=row.create_index,
        modify_index=row.modify_index,
    )
    return node, service, (check,)


def tag_count(part: str, data: bytes | None) -> int:
    """Return how many tags of a row's data `peer_catalog.py` indexes."""
    return len(_unpack(data)[1].get("tags", ())) if data and part == SERVICE else 0


def _unpack(data: bytes) -> Any:
    return msgpack.unpackb(data, use_list=False)


class ImportResource(
    Resource,
    commands=(ClaimImports, StoreImports, SetImportStatus, PurgeImports, WantImports),
    queries=(ImportedInstances, ImportedGateways, ImportedChain, ImportedServices, ImportStatuses),
):
    """The imported rows with their indexes and sizes, the status of each site's imports, and the wanted services."""

    def declare(self) -> None:
        self.imported_in: dict[Topic, list[Pair]] = {}
        self.imported_of: dict[str, list[Topic]] = {}  # by site
        #: (site, "services" | "rows" | "bytes" | "tags") -> how much of the link's quota is used.
        self.import_usage: Counter[Pair] = Counter()
        self.wanted_of: dict[str, list[str]] = {}  # by site
        self.imported: Table[tuple[str, ...], ImportedRow] = Table(
            "imported", ImportedRow, self._imported_changed, key=lambda row: row[:5], stays=True
        )
        self.import_status: Table[str, ImportStatusRow] = Table(
            "import-status", ImportStatusRow, key=lambda row: row.site, stays=True
        )
        self.wanted_imports: Table[Pair, WantedRow] = Table(
            "wanted-imports", WantedRow, self._wanted_changed, key=lambda row: (row.site, row.service), stays=True
        )

    def forget_imports(self, tx: Tx, site: str) -> None:
        """Make a site's imports invisible at once, because its link has ended. `PurgeImports` then deletes them."""
        for name in list(self.wanted_of.get(site, ())):
            tx.delete(self.wanted_imports, (site, name))
        if tx.delete(self.import_status, site) is not None:
            tx.invalidate(watch_key_of((site,)))
        tx.invalidate(STATUS_KEY)

    def _imported_changed(self, key: tuple[str, ...], old: ImportedRow | None, new: ImportedRow | None) -> None:
        site, part, name, first, second = key
        topic = (site, part, name)
        usage = self.import_usage
        cast("Tables", self).index_import(key, old, new)
        if part != STATE:
            usage[site, "bytes"] += (len(new.data) if new else 0) - (len(old.data) if old else 0)
            usage[site, "tags"] += (tag_count(part, new.data) if new else 0) - (tag_count(part, old.data) if old else 0)
        usage[site, "services" if part == STATE else "rows"] += (new is not None) - (old is not None)
        if old is None:
            if topic not in self.imported_in:
                add(self.imported_of, site, topic)
            add(self.imported_in, topic, (first, second))
        elif new is None:
            take(self.imported_in, topic, (first, second))
            if topic not in self.imported_in:
                take(self.imported_of, site, topic)
            if site not in self.imported_of:
                del usage[site, "bytes"], usage[site, "services"], usage[site, "rows"], usage[site, "tags"]

    def _wanted_changed(self, key: Pair, old: WantedRow | None, new: WantedRow | None) -> None:
        if old is None:
            add(self.wanted_of, *key)
        elif new is None:
            take(self.wanted_of, *key)
