"""The services that peers export to this site, in the shapes of the local catalog's queries: for `?peer=` and DNS.

Each query is empty unless `peer` is a peering. The imports of a federated datacenter are only those that proxies need,
and that datacenter's ACLs have not been applied to them.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import ClassVar

from msgspec import Struct, field
from sortedcontainers import SortedDict

from rostra.acl.authorizer import Authorizer
from rostra.server.state.discovery.health import CheckQuery, Instance, sees_instance
from rostra.server.state.engine.cursors import scan, scan_group
from rostra.server.state.engine.resource import Pair, Resource, add, take
from rostra.server.state.engine.rows import CheckRow, NodeRow, ServiceRow
from rostra.server.state.engine.transaction import PublicQuery, Tables, Tx, View
from rostra.server.state.federation.imported import (
    OVERALL_CHECK,
    SERVICE,
    STATUS_KEY,
    ImportedInstances,
    ImportedRow,
    instance_of,
    watch_key_of,
)

_NODES, _NAMES, _INSTANCES, _CHECKS = (f"table:peer-{what}" for what in ("nodes", "names", "instances", "checks"))
_CHECK_SUFFIX = f":{OVERALL_CHECK}"


class _Index(Struct):
    """The indexes of one site's imported instances."""

    #: Node name in lower case -> service ID -> the keys of its rows. A valid catalog has one such row.
    on_node: SortedDict = field(default_factory=SortedDict)
    #: The same service IDs, sorted.
    ids_on: dict[str, list[str]] = field(default_factory=dict)
    #: Service name -> the number of its instances with each tag. The tag None counts all of them.
    tags: SortedDict = field(default_factory=SortedDict)


class PeerQuery(Struct, PublicQuery, frozen=True):
    """Base class of the queries of one peer's catalog."""

    peer: str

    def reads(self, view: View, watch_key: str) -> _Index:
        """Record what the result depends on, and return the peer's index. The age of a result is part of it."""
        for one in (watch_key, STATUS_KEY):
            view.reads(one)
        return self.index(view.tables)

    def index(self, tables: Tables) -> _Index:
        return (tables.peer_indexes.get(self.peer) if self.is_visible(tables) else None) or _Index()

    def is_visible(self, tables: Tables) -> bool:
        return self.peer in tables.peerings.rows and self.peer in tables.import_status.rows

    def instance(self, view: View, node: str, service_id: str) -> Instance | None:
        keys = self.index(view.tables).on_node.get(node.lower(), {}).get(service_id)
        return instance_of(view.tables.imported.get(min(keys))) if keys else None

    def node_row(self, view: View, node: str) -> NodeRow | None:
        ids = self.index(view.tables).ids_on.get(node.lower())
        instance = self.instance(view, node, ids[0]) if ids else None
        return instance[0] if instance is not None else None

    def check(self, view: View, node: str, check_id: str) -> CheckRow | None:
        instance = self.instance(view, node, check_id.removesuffix(_CHECK_SUFFIX))
        return instance[2][0] if instance is not None and instance[2] else None


class PeerInstances(PeerQuery, frozen=True):
    """Query a peer's service as `ServiceInstances` does, or with `connect` as `ConnectInstances` does."""

    kind: ClassVar[str] = "peer.instances"
    name: str
    connect: bool = False

    def keys(self, view: View) -> Iterable[Pair]:
        view.reads(STATUS_KEY)
        keys = ImportedInstances(self.peer, self.name, self.connect).keys(view)
        return keys if self.is_visible(view.tables) else []

    def row(self, view: View, key: Pair) -> Instance | None:
        query = ImportedInstances(self.peer, self.name, self.connect)
        return query.row(view, key) if self.is_visible(view.tables) else None

    def visible(self, can: Authorizer, key: Pair, row: Instance) -> bool:
        return can.service_read(self.name) and sees_instance(can, row)


class PeerServiceNames(PeerQuery, frozen=True):
    """Query a peer's catalog as `ServiceNames` does."""

    kind: ClassVar[str] = "peer.names"
    with_tags: bool = True

    def keys(self, view: View) -> Iterable[str]:
        return scan(self.reads(view, _NAMES).tags.keys())

    def row(self, view: View, key: str) -> tuple[tuple[str, ...]] | None:
        tags = self.index(view.tables).tags.get(key)
        if tags is None:
            return None
        return (tuple(sorted(tag for tag in tags if tag is not None)) if self.with_tags else (),)

    def visible(self, can: Authorizer, key: str, row: tuple[tuple[str, ...]]) -> bool:
        return can.service_read(key)


class PeerNodes(PeerQuery, frozen=True):
    """Query the nodes of a peer's exported instances as `Nodes` does, but with keys in lower case."""

    kind: ClassVar[str] = "peer.nodes"

    def keys(self, view: View) -> Iterable[str]:
        return scan(self.reads(view, _NODES).on_node.keys())

    def row(self, view: View, key: str) -> NodeRow | None:
        return self.node_row(view, key)

    def visible(self, can: Authorizer, key: str, row: NodeRow) -> bool:
        return can.node_read(row.name)


class PeerServices(PeerQuery, frozen=True):
    """Query a peer's catalog as `Services` does, but with node names in lower case in the keys."""

    kind: ClassVar[str] = "peer.services"

    def keys(self, view: View) -> Iterable[Pair]:
        return _pairs(self.reads(view, _INSTANCES))

    def row(self, view: View, key: Pair) -> ServiceRow | None:
        instance = self.instance(view, *key)
        return instance[1] if instance is not None else None

    def visible(self, can: Authorizer, key: Pair, row: ServiceRow) -> bool:
        return can.service_read(row.name) and can.node_read(row.node)


class PeerChecks(CheckQuery, PeerQuery, frozen=True):
    """Query a peer's catalog as `Checks` does, but with node names in lower case in the keys."""

    kind: ClassVar[str] = "peer.checks"

    def keys(self, view: View) -> Iterable[Pair]:
        return ((node, service_id + _CHECK_SUFFIX) for node, service_id in _pairs(self.reads(view, _CHECKS)))

    def row(self, view: View, key: Pair) -> CheckRow | None:
        return self.check(view, *key)


class PeerNodeServices(PeerQuery, frozen=True):
    """Query a peer's node as `NodeServices` does."""

    kind: ClassVar[str] = "peer.node"
    node: str

    def keys(self, view: View) -> Iterable[tuple[str, ...]]:
        ids = scan_group(self.reads(view, _node_key(self.peer, self.node)).ids_on, self.node.lower())
        return chain([("",)], (("s", service_id) for service_id in ids))

    def row(self, view: View, key: tuple[str, ...]) -> NodeRow | ServiceRow | None:
        if key == ("",):
            return self.node_row(view, self.node)
        instance = self.instance(view, self.node, key[1]) if key[0] == "s" else None
        return instance[1] if instance is not None else None

    def visible(self, can: Authorizer, key: tuple[str, ...], row: NodeRow | ServiceRow) -> bool:
        if isinstance(row, NodeRow):
            return can.node_read(row.name)
        return can.node_read(row.node) and can.service_read(row.name)


class PeerNodeChecks(CheckQuery, PeerQuery, frozen=True):
    """Query a peer's node as `NodeChecks` does."""

    kind: ClassVar[str] = "peer.node-checks"
    node: str

    def keys(self, view: View) -> Iterable[str]:
        ids = scan_group(self.reads(view, _node_key(self.peer, self.node)).ids_on, self.node.lower())
        return (service_id + _CHECK_SUFFIX for service_id in ids)

    def row(self, view: View, key: str) -> CheckRow | None:
        # A tuple is a key of an imported topic that shares this watch key.
        return self.check(view, self.node, key) if type(key) is str else None


def _pairs(index: _Index) -> Iterator[Pair]:
    return ((node, service_id) for node in scan(index.on_node.keys()) for service_id in scan_group(index.ids_on, node))


def _node_key(peer: str, node: str) -> str:
    return watch_key_of((peer, "node", node.lower()))


def _service(row: ImportedRow | None) -> ServiceRow | None:
    instance = instance_of(row)
    return instance[1] if instance is not None else None


class PeerCatalogResource(
    Resource,
    queries=(PeerInstances, PeerServiceNames, PeerNodes, PeerServices, PeerChecks, PeerNodeServices, PeerNodeChecks),
):
    """Indexes of the imported instances by node and by service name. `ImportResource` reports each change."""

    def declare(self) -> None:
        self.peer_indexes: dict[str, _Index] = {}

    def index_import(self, key: tuple[str, ...], old: ImportedRow | None, new: ImportedRow | None) -> None:
        site, part, _, node, service_id = key
        if part != SERVICE:
            return
        index = self.peer_indexes[site] = self.peer_indexes.get(site) or _Index()
        node = node.lower()
        ids = index.on_node.setdefault(node, {})
        if service_id not in ids:
            add(index.ids_on, node, service_id)
        ids.setdefault(service_id, set()).add(key)
        for service, step in ((_service(new), 1), (_service(old), -1)):
            if service is not None:
                _count(index.tags, service, step)
        if new is None:
            ids[service_id].remove(key)
            if not ids[service_id]:
                del ids[service_id]
                take(index.ids_on, node, service_id)
            if not ids:
                del index.on_node[node]
            if not index.on_node:
                del self.peer_indexes[site]

    def invalidate_peer_queries(self, tx: Tx, old: ImportedRow | None, new: ImportedRow | None) -> None:
        row = new or old
        if row is None or row.part != SERVICE or row.site not in tx.tables.peerings.rows:
            return
        node = row.first.lower()
        tx.invalidate(_NODES, node)
        tx.invalidate(_INSTANCES, (node, row.second))
        tx.invalidate(_CHECKS, (node, row.second + _CHECK_SUFFIX))
        tx.invalidate(_node_key(row.site, node))
        before, after = (one and (one.name, one.tags) for one in map(_service, (old, new)))
        for name, _ in filter(None, (before, after) if before != after else ()):
            tx.invalidate(_NAMES, name)


def _count(tags_of: dict[str, Counter[str | None]], service: ServiceRow, step: int) -> None:
    tags = tags_of.setdefault(service.name, Counter())
    for tag in {None, *service.tags}:
        tags[tag] += step
        if not tags[tag]:
            del tags[tag]
    if not tags:
        del tags_of[service.name]
