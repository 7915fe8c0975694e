"""The catalog: nodes, their services and their checks, changed by `Register` and `Deregister`.

Registration is idempotent: if it changes nothing, no ModifyIndex advances. A change to a node or a node check
invalidates the queries for every service on that node, because health results join node, service and checks. Node and
service names, and service and check IDs, are case-insensitive. A node name keeps the letter case of its first
registration, and an ID takes the letter case of its latest.
"""

import re
from bisect import insort
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain
from typing import Any, ClassVar, NamedTuple

from msgspec import Struct, field

from rostra.acl.authorizer import Authorizer
from rostra.mesh.gateways import GATEWAYS, MESH, TERMINATING
from rostra.server.state import replay_rules
from rostra.server.state.discovery.coordinate import forget_coordinate
from rostra.server.state.discovery.health_guard_decision import check_changed, forget_loss
from rostra.server.state.engine.cursors import scan, scan_group
from rostra.server.state.engine.normalize import canonical, check_fields, service_fields, shared_fields
from rostra.server.state.engine.resource import Pair, Resource, Table, add, discard, move, take
from rostra.server.state.engine.rows import (
    PROXY_PROBLEM,
    SERVICE_MAINTENANCE,
    CheckRow,
    NodeRow,
    ServiceRow,
    is_maintenance,
)
from rostra.server.state.engine.transaction import CatalogQuery, Tables, Tx, View, VisibleByKey
from rostra.server.state.key_value.lock import Ending
from rostra.server.state.key_value.session import end_session, end_sessions_of_check
from rostra.wire.errors import BadRequest, Conflict
from rostra.wire.reasons import Reason

SERF_HEALTH = "serfHealth"
#: The servers append this to the output of a check that a node reports without a token. The check then differs from
#: the agent's, so the agent retries its own write, and shows it as refused, until it has a working token.
REPORTED = " [The servers refuse updates of this check, so it cannot recover. Run `rostra doctor` on its node.]"

#: The watch key that names a service when any of its instances changes. `BARE_SERVICE_NAMES` does not depend on it.
_SERVICE_SIGNALS_KEY = "table:service-signals"
_UUID = re.compile(r"[0-9a-f]{8}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{4}-[0-9a-f]{12}")


class Register(Struct, frozen=True):
    """Atomically create or update a node, optionally with one service and any number of checks.

    `service` and `checks` are maps of the fields of ServiceRow and CheckRow by name, without node and indexes. `cas` is
    the modify_index that the existing row must have, or 0 if the row must not exist. It applies to the first check if
    there is one, else to the service, else to the node.
    """

    kind: ClassVar[str] = "catalog.register"
    maps: ClassVar[dict[str, type]] = {"service": ServiceRow, "checks": CheckRow}
    node: str
    address: str = ""
    node_id: str = ""
    datacenter: str = ""
    tagged_addresses: dict[str, str] = field(default_factory=dict)
    node_meta: dict[str, str] = field(default_factory=dict)
    skip_node_update: bool = False
    service: dict[str, Any] | None = None
    checks: tuple[dict[str, Any], ...] = ()
    cas: int | None = None
    locality: dict[str, str] = field(default_factory=dict)  # of the node

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        """Return True if the caller has the permissions for this registration.

        Changing a node needs node:write. If the node ID belongs to a node of another name, node:write on that node is
        needed too. Changing a service or its checks needs service:write on the service's old and new names. Writing a
        built-in check, such as serfHealth, needs node:write. The exceptions are a service's own maintenance check and
        its own check for proxy problems. A mesh gateway attracts the traffic of all services, so it also needs
        mesh:write.
        """
        node = tables.node_name(self.node)
        if (self._changes_node(tables.nodes.get(node)) or self._names_node_checks()) and not can.node_write(node):
            return False
        former = tables.node_by_id.get(self.node_id.lower(), node)
        if former != node and not can.node_write(former):
            return False
        names = {check["service_name"] for check in self.checks if isinstance(check.get("service_name"), str)}
        ids = {str(check.get("service_id")) for check in self.checks if check.get("service_id")}
        if self.service is not None:
            names.add(str(self.service.get("name") or ""))
            ids.add(str(self.service.get("id") or self.service.get("name") or ""))
            if self.service.get("kind") == MESH and not can.mesh_write():
                return False
            proxy = self.service.get("proxy")
            if self.service.get("kind") == "connect-proxy" and isinstance(proxy, dict):
                names.add(str(proxy.get("destination_service_name") or ""))  # the service that it proxies
        names |= {tables.services.rows[key].name for each in ids for key in tables.services_like(node, each)}
        # The services come first, because a refusal names the first permission that was missing.
        if not all(can.service_write(name) for name in names if name):
            return False
        if not can.node_write(node):
            for check in self.checks:
                check_id = str(check.get("id") or check.get("name") or "")
                if is_reserved(check_id) and not _is_reserved_for(check_id, str(check.get("service_id"))):
                    return False
                here = tables.checks_like(node, check_id)
                owners = [tables.checks.rows[key].service_name for key in here]
                if not all(owner and can.service_write(owner) for owner in owners):
                    return False
        return True

    def _changes_node(self, old: NodeRow | None) -> bool:
        if self.service is None and not self.checks:
            return True  # the registration changes only the node
        return old is None or not (
            self.skip_node_update
            or (
                old.address == self.address
                and self.datacenter in ("", old.datacenter)
                and self.node_id.lower() in ("", old.id)
                and old.tagged_addresses == self.tagged_addresses
                and old.meta == self.node_meta
                and old.locality == self.locality
            )
        )

    def _names_node_checks(self) -> bool:
        return any(not check.get("service_id") for check in self.checks)

    @property
    def ids(self) -> tuple[str | None, str | None]:
        """Return (service ID, check ID) of the object that the compare-and-set applies to.

        If the registration has checks, that is its first check: (None, check ID). Otherwise it is its service: (service
        ID, None). If there is no service either, it is the node: (None, None).
        """
        described = self.checks[0] if self.checks else self.service or {}
        given_id = described.get("id") or described.get("name")
        return (None, given_id) if self.checks else (given_id, None)

    def registered(self, tables: Tables) -> NodeRow | ServiceRow | CheckRow | None:
        """Return the stored row that the compare-and-set applies to, or None if that row does not exist.

        The row belongs to the registration's first check. Without checks it is the service's row, and without a service
        the node's.
        """
        return find(tables, self.node, *self.ids)

    def apply(self, tx: Tx) -> bool:
        """Return True if registered, or False if the compare-and-set fails."""
        if not self.node:
            raise BadRequest("Must provide node")
        if self.cas is not None and self.cas != getattr(self.registered(tx.tables), "modify_index", 0):
            return False
        node = self._put_node(tx)
        if self.service is not None:
            put_service(tx, service_fields(node, self.service))
        for given in self.checks:
            put_check(tx, check_fields(tx.tables, node, given))
        return True

    def _put_node(self, tx: Tx) -> str:
        """Create or update the node, and return its name."""
        tables = tx.tables
        name = tables.node_name(self.node)
        old = tables.nodes.get(name)
        if old is not None and self.skip_node_update:
            return name
        if not self.address and not self.skip_node_update:
            raise BadRequest("Must provide address if SkipNodeUpdate is not set")
        node_id = self.node_id.lower()
        if node_id and not _UUID.fullmatch(node_id):
            raise BadRequest(f"Bad node ID: {self.node_id!r} is not a UUID")
        if old is not None and not node_id:
            node_id = old.id  # the caller of an external registration need not know the node's ID
        former: NodeRow | None = None
        if node_id and (old is None or old.id != node_id):
            if old is not None and old.id and _is_up(tables, name):
                raise Conflict(
                    f"Node name {name} is reserved by node {old.id} with name {name} ({old.address}): "
                    "give this node another name, or wait until that one has failed or left",
                    Reason.NODE_NAME_RESERVED,
                )
            former = tables.nodes.get(tables.node_by_id.get(node_id, ""))
            if former is not None:  # the same node under a new name
                remove_node(tx, former.name)
        fields = {
            "name": name,
            "id": node_id,
            "address": self.address,
            "datacenter": self.datacenter or (tables.cluster.rows[""].datacenter if "" in tables.cluster.rows else ""),
            "tagged_addresses": canonical(self.tagged_addresses),
            "meta": canonical(self.node_meta),
            "locality": canonical(self.locality),
        }
        row = _row(NodeRow, tx, shared_fields(fields) if old is None else fields, old)
        if row is not None:
            if former is not None:
                row = row._replace(create_index=former.create_index)
            tx.put(tables.nodes, row.name, row)
            invalidate_node(tx, name)
            if old is not None and old.meta != row.meta:
                _invalidate_selections(tx, name)
            if old is not None and old.address != row.address:
                for service_id in tables.services_on.get(name, ()):
                    _signal_instance(tx, tables.services.rows[name, service_id])
        return name


class Deregister(Struct, frozen=True):
    """Deregister a check, a service with its checks, or a whole node.

    The result is True even if the target does not exist. With `cas`, the result is False unless the target exists and
    has this modify_index.
    """

    kind: ClassVar[str] = "catalog.deregister"
    node: str
    service_id: str | None = None
    check_id: str | None = None
    cas: int | None = None

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        """Require node:write, or service:write on the service that is removed or whose check is removed."""
        node = tables.node_name(self.node)
        if can.node_write(node):
            return True
        if self.service_id:
            names = [tables.services.rows[key].name for key in tables.services_like(node, self.service_id)]
        elif self.check_id:
            names = [tables.checks.rows[key].service_name for key in tables.checks_like(node, self.check_id)]
        else:
            return False
        return bool(names) and all(name and can.service_write(name) for name in names)

    def apply(self, tx: Tx) -> bool:
        if not self.node:
            raise BadRequest("Must provide node")
        tables = tx.tables
        if self.cas is not None:
            row = find(tables, self.node, self.service_id, self.check_id)
            if row is None or row.modify_index != self.cas:
                return False
        node = tables.node_name(self.node)
        if self.service_id:
            for _, service_id in tables.services_like(node, self.service_id):
                remove_service(tx, node, service_id)
        elif self.check_id:
            for _, check_id in tables.checks_like(node, self.check_id):
                remove_check(tx, node, check_id)
        elif node in tables.nodes.rows:
            remove_node(tx, node)
        return True


class Nodes(Struct, CatalogQuery, frozen=True):
    """Query {name: NodeRow} of all nodes, or of those with this metadata, one of these names, or this address."""

    kind: ClassVar[str] = "catalog.nodes"
    node_meta: tuple[Pair, ...] = ()
    only: tuple[str, ...] = ()
    address: str = ""

    def keys(self, view: View) -> Iterable[str]:
        view.reads("table:nodes")
        if self.only:
            return sorted(set(self.only))
        if self.address:
            return scan_group(view.tables.nodes_at, self.address)
        return view.tables.candidate_nodes(self.node_meta)

    def row(self, view: View, key: str) -> NodeRow | None:
        row = view.tables.nodes.get(key)
        if row is None or (self.only and key not in self.only) or self.address not in ("", row.address):
            return None
        return row if view.tables.node_has(key, self.node_meta) else None

    def visible(self, can: Authorizer, key: str, row: NodeRow) -> bool:
        return can.node_read(key)


class ServiceNames(Struct, CatalogQuery, VisibleByKey, frozen=True):
    """Query {service name: (the sorted tags of all its instances,)}.

    If `with_tags` is False the tags are empty.
    """

    kind: ClassVar[str] = "catalog.services"
    with_tags: bool = True

    @property
    def repeats_rows(self) -> bool:
        return self.with_tags

    def keys(self, view: View) -> Iterable[str]:
        view.reads("table:service-names")
        if self.with_tags:
            view.reads(_SERVICE_SIGNALS_KEY)
        return scan(view.tables.service_name_order)

    def row(self, view: View, key: str) -> tuple[tuple[str, ...]] | None:
        name = view.tables.service_names.get(key)
        if name is None:
            return None
        if self.with_tags:
            return name.row
        return ((),)

    def visible(self, can: Authorizer, key: str, row: tuple[tuple[str, ...]]) -> bool:
        return can.service_read(key)


#: Every agent watches this query. With tags, each new tag would send all tags of its service to every agent.
BARE_SERVICE_NAMES = ServiceNames(with_tags=False)


class ServiceAddresses(Struct, CatalogQuery, frozen=True):
    """Query {(node, service id): (address, service name)} of the instances that have an address of their own."""

    kind: ClassVar[str] = "catalog.addresses"

    def keys(self, view: View) -> Iterable[tuple[str, str]]:
        view.reads("table:service-addresses")
        return view.tables.instance_keys()

    def row(self, view: View, key: tuple[str, str]) -> tuple[str, str] | None:
        service = view.tables.services.get(key)
        return (service.address, service.name) if service is not None and service.address else None

    def visible(self, can: Authorizer, key: tuple[str, str], row: tuple[str, str]) -> bool:
        return can.service_read(row[1]) and can.node_read(key[0])


class NodeServices(Struct, CatalogQuery, frozen=True):
    """Query {("",): NodeRow, ("s", service id): ServiceRow}, empty when there is no such node."""

    kind: ClassVar[str] = "catalog.node"
    name: str

    def keys(self, view: View) -> Iterable[tuple[str, ...]]:
        tables = view.tables
        node = tables.node_name(self.name)
        view.reads("node:" + node.lower())
        if node not in tables.nodes.rows:
            return []
        return chain([("",)], (("s", service_id) for service_id in scan_group(tables.services_on, node)))

    def row(self, view: View, key: tuple[str, ...]) -> NodeRow | ServiceRow | None:
        node = view.tables.node_name(self.name)
        if key == ("",):
            return view.tables.nodes.get(node)
        if len(key) == 2 and key[0] == "s" and type(key) is tuple:
            return view.tables.services.get((node, key[1]))
        return None  # a check's key: NodeChecks shares the node's watch key

    def visible(self, can: Authorizer, key: tuple[str, ...], row: NodeRow | ServiceRow) -> bool:
        return can.node_read(row.name if isinstance(row, NodeRow) else row.node) and (
            isinstance(row, NodeRow) or can.service_read(row.name)
        )


#: The kind of a mesh gateway.
MESH_GATEWAY = MESH
#: The watch key of all mesh gateways.
MESH_GATEWAYS_KEY = "table:mesh-gateways"
#: The watch key of all instances to which a mesh gateway passes connections.
MESH_INSTANCES_KEY = "table:mesh-instances"


class Services(Struct, CatalogQuery, frozen=True):
    """Query {(node, service id): ServiceRow} of all services, or of those on nodes with this metadata.

    With `only_tags`, a row is (service name, tags).
    """

    kind: ClassVar[str] = "catalog.instances"
    node_meta: tuple[Pair, ...] = ()
    only_tags: bool = False

    def keys(self, view: View) -> Iterable[Pair]:
        tables = view.tables
        view.reads("table:services")
        if self.node_meta:
            view.reads("table:nodes")
        return tables.instance_keys(self.node_meta)

    def row(self, view: View, key: Pair) -> ServiceRow | tuple[str, tuple[str, ...]] | None:
        row = view.tables.services.get(key)
        if row is None or (self.node_meta and not view.tables.node_has(row.node, self.node_meta)):
            return None
        return (row.name, row.tags) if self.only_tags else row

    def visible(self, can: Authorizer, key: Pair, row: ServiceRow | tuple[str, tuple[str, ...]]) -> bool:
        return can.service_read(row.name if isinstance(row, ServiceRow) else row[0]) and can.node_read(key[0])


class CountsRow(NamedTuple):
    nodes: int
    services: int
    instances: int
    by_category: dict[str, int]  # of instances: see `categories_of`


class CatalogCounts(Struct, CatalogQuery, frozen=True):
    """Query {"": CountsRow} of the whole catalog. Only a caller who may read all nodes and services sees the row."""

    kind: ClassVar[str] = "catalog.counts"
    only_key: ClassVar[str] = ""

    def keys(self, view: View) -> Iterable[str]:
        view.reads("table:nodes")
        view.reads("table:services")
        return [self.only_key]

    def row(self, view: View, key: str) -> CountsRow | None:
        tables = view.tables
        by_category = {name: tables.instance_counts[name] for name in (BILLABLE, *MESH_CATEGORIES)}
        row = CountsRow(len(tables.nodes.rows), len(tables.instances_of), len(tables.services.rows), by_category)
        return row if key == self.only_key else None

    def visible(self, can: Authorizer, key: str, row: CountsRow) -> bool:
        return self.sees_all(can)


BILLABLE = "billable"
_NATIVE = "connect-native"
MESH_CATEGORIES = ("api-gateway", _NATIVE, "connect-proxy", "ingress-gateway", MESH, TERMINATING)


def categories_of(row: ServiceRow) -> list[str]:
    """Return the categories in which an instance is counted: `BILLABLE` and `MESH_CATEGORIES`."""
    found = [_NATIVE] if row.native else []
    if row.kind in MESH_CATEGORIES:
        found.append(row.kind)
    elif not row.kind and row.name != "consul":
        found.append(BILLABLE)
    return found


class ServiceName:
    """The number of instances of one service, in total and per tag."""

    __slots__ = ("_row", "count", "tags")

    def __init__(self) -> None:
        self.count = 0
        self.tags: dict[str, int] = {}
        self._row: tuple[tuple[str, ...]] | None = None

    @property
    def row(self) -> tuple[tuple[str, ...]]:
        """Return the row for `ServiceNames`. It is built on demand, so that a write need not read all tags."""
        if self._row is None:
            self._row = (tuple(sorted(self.tags)),)
        return self._row

    def tags_changed(self) -> None:
        self._row = None


class CatalogResource(
    Resource,
    commands=(Register, Deregister),
    queries=(Nodes, ServiceNames, NodeServices, ServiceAddresses, Services, CatalogCounts),
):
    """The node and service tables. Names are case-insensitive, so they are looked up folded (in lower case)."""

    def declare(self) -> None:
        self.node_by_fold: dict[str, str] = {}
        self.node_by_id: dict[str, str] = {}
        self.nodes_with: dict[Pair, list[str]] = {}  # (name, value) of metadata -> nodes
        self.nodes_at: dict[str, list[str]] = {}  # address -> nodes
        self.instance_counts: Counter[str] = Counter()  # by category
        self.services_on: dict[str, list[str]] = {}  # node -> service ids
        self.instances_of: dict[str, list[Pair]] = {}  # folded service name -> (node, service id)
        self.meshed_for: dict[str, list[Pair]] = {}  # folded destination -> instances that accept its mesh connections
        self.mesh_gateways: dict[str, list[Pair]] = {}  # its only key is MESH_GATEWAY
        self.gateways_of_kind: dict[str, list[Pair]] = {}  # the other gateways
        self.service_names: dict[str, ServiceName] = {}
        self.service_name_order: list[str] = []
        self.odd_services: dict[Pair, list[Pair]] = {}  # (node, folded id) -> keys of ids that have capital letters
        self.nodes: Table[str, NodeRow] = Table(
            "nodes", NodeRow, self._node_changed, key=lambda row: row.name, ordered=True
        )
        self.services: Table[Pair, ServiceRow] = Table(
            "services", ServiceRow, self._service_changed, key=lambda row: (row.node, row.id)
        )
        self.has_watch_keys("nodes", node=self.node_by_fold)
        self.has_watch_keys("services", service=self.instances_of, connect=self.meshed_for)

    def set_check_status(self, tx: Tx, key: Pair, status: str, output: str) -> None:
        """Set an existing check's status and output. If it turns critical, the caller must end its sessions."""
        old = tx.tables.checks.rows[key]
        row = old._replace(status=status, output=output, modify_index=tx.index)
        tx.put(tx.tables.checks, key, row)
        invalidate_check(tx, row)
        check_changed(tx, old, row)

    def node_name(self, name: str) -> str:
        """Return the spelling under which the node is registered, or `name` if it is not registered."""
        return name if name in self.nodes.rows else self.node_by_fold.get(name.lower(), name)

    def candidate_nodes(self, meta: Sequence[Pair]) -> Iterator[str]:
        """Return a cursor over the nodes that have the rarest pair of `meta`, or over all nodes."""
        if not meta:
            return scan(self.nodes.order)
        return scan_group(self.nodes_with, min(meta, key=lambda pair: len(self.nodes_with.get(pair, ()))))

    def instance_keys(self, meta: Sequence[Pair] = ()) -> Iterator[Pair]:
        """Return a cursor over the instances on `candidate_nodes`. An empty node counts as one key without a row."""
        ids = self.services_on
        nodes = self.candidate_nodes(meta)
        return ((node, each) for node in nodes for each in (scan_group(ids, node) if node in ids else [""]))

    def node_has(self, node: str, meta: Sequence[Pair]) -> bool:
        """Return True if an existing node's metadata has all of these pairs."""
        has = self.nodes.rows[node].meta
        for name, value in meta:  # noqa: SIM110 - runs for each row, and `all` takes three times as long
            if has.get(name) != value:
                return False
        return True

    def services_like(self, node: str, service_id: str) -> list[Pair]:
        """Return the keys of the services on `node` with this ID in any case, the exact spelling first.

        There are several only if an older, case-sensitive version wrote them.
        """
        key = (node, service_id)
        return [*([key] if key in self.services.rows else ()), *self.other_services(key)]

    def other_services(self, key: Pair) -> Sequence[Pair]:
        """Return the keys of the services that differ from `key` only in the ID's letter case. There are rarely any."""
        return other_spellings(self.services.rows, self.odd_services, key)

    def _node_changed(self, name: str, old: NodeRow | None, new: NodeRow | None) -> None:
        before, after = ((row.meta if row else {}).items() for row in (old, new))
        for pair in before - after:
            take(self.nodes_with, pair, name)
        for pair in after - before:
            add(self.nodes_with, pair, name)
        move(self.nodes_at, name, old.address if old else "", new.address if new else "")
        if old is not None and old.id and self.node_by_id.get(old.id) == name:
            del self.node_by_id[old.id]
        if new is None:
            del self.node_by_fold[name.lower()]
            return
        if old is None:
            self.node_by_fold[name.lower()] = name
        if new.id:
            self.node_by_id[new.id] = name

    def _service_changed(self, key: Pair, old: ServiceRow | None, new: ServiceRow | None) -> None:
        if old is not None and new is not None and old.name == new.name and old.tags == new.tags:
            if old.native == new.native and old.proxy == new.proxy and old.kind == new.kind:
                return
        else:
            if old is not None:
                self._uncount(old)
            if new is not None:
                self._count(new)
        for category in categories_of(old) if old else ():
            self.instance_counts[category] -= 1
        for category in categories_of(new) if new else ():
            self.instance_counts[category] += 1
        if old is None:
            add(self.services_on, key[0], key[1])
            note_odd(self.odd_services, key, add)
        elif new is None:
            take(self.services_on, key[0], key[1])
            note_odd(self.odd_services, key, take)
        move(self.instances_of, key, old.name.lower() if old else "", new.name.lower() if new else "")
        was, now = (MESH_GATEWAY if row and row.kind == MESH_GATEWAY else "" for row in (old, new))
        move(self.mesh_gateways, key, was, now)
        was, now = (row.kind if row and row.kind in GATEWAYS else "" for row in (old, new))
        move(self.gateways_of_kind, key, was, now)
        move(
            self.meshed_for,
            key,
            mesh_destination(old).lower() if old else "",
            mesh_destination(new).lower() if new else "",
        )

    def _count(self, row: ServiceRow) -> None:
        name = self.service_names.get(row.name)
        if name is None:
            name = self.service_names[row.name] = ServiceName()
            insort(self.service_name_order, row.name)
        name.count += 1
        tags = name.tags
        size = len(tags)
        for tag in set(row.tags):
            tags[tag] = tags.get(tag, 0) + 1
        if len(tags) != size:
            name.tags_changed()

    def _uncount(self, row: ServiceRow) -> None:
        name = self.service_names[row.name]
        name.count -= 1
        if not name.count:
            del self.service_names[row.name]
            discard(self.service_name_order, row.name)
            return
        tags = name.tags
        size = len(tags)
        for tag in set(row.tags):
            if tags[tag] == 1:
                del tags[tag]
            else:
                tags[tag] -= 1
        if len(tags) != size:
            name.tags_changed()


def is_reserved(check_id: str) -> bool:
    """Return True if this is the ID of a built-in check: serfHealth, maintenance, or proxy problems. Case is
    ignored.
    """
    folded = check_id.lower()
    return folded == SERF_HEALTH.lower() or is_maintenance(folded) or folded.startswith(PROXY_PROBLEM)


def _is_reserved_for(check_id: str, service_id: str) -> bool:
    """Return True if `check_id` is a built-in check of this service, which an agent writes with the service's token."""
    own = (SERVICE_MAINTENANCE + service_id, PROXY_PROBLEM + service_id, f"{PROXY_PROBLEM}{service_id}-sidecar-proxy")
    return check_id.lower() in map(str.lower, own)


def refusal_state(is_listed: bool, checks: Iterable[CheckRow]) -> str:
    """Describe an instance or node whose updates are refused, from its own checks in the catalog.

    It is "absent" from the catalog, "withdrawn" because its node has reported it as critical, or else "outdated".
    """
    if not is_listed:
        return "absent"
    is_withdrawn = any(check.status == "critical" and check.output.endswith(REPORTED) for check in checks)
    return "withdrawn" if is_withdrawn else "outdated"


def mesh_destination(row: ServiceRow) -> str:
    """Return the service for which an instance accepts mesh connections, or ""."""
    if row.kind == "connect-proxy":
        return str((row.proxy or {}).get("destination_service_name", ""))
    return row.name if row.native else ""


def other_spellings(rows: Mapping[Pair, object], odd: dict[Pair, list[Pair]], key: Pair) -> Sequence[Pair]:
    """Return the other keys of `rows` that equal `key` when the letter case of the ID is ignored.

    A key is a (node, ID) pair. `odd` indexes the keys whose ID has capital letters; `note_odd` maintains it.
    """
    name = key[1]
    folded = name.lower()
    if folded == name:
        return [other for other in odd.get(key, ()) if other != key] if odd else ()
    plain = (key[0], folded)
    return [*([plain] if plain in rows else ()), *[other for other in odd.get(plain, ()) if other != key]]


def note_odd(
    odd: dict[Pair, list[Pair]], key: Pair, change: Callable[[dict[Pair, list[Pair]], Pair, Pair], None]
) -> None:
    """Update `odd`, which maps (node, lower-case ID) to the keys whose ID has capital letters.

    `change` is `add` or `take`, to add or remove `key`. A key whose ID is all lower case is ignored.
    """
    folded = key[1].lower()
    if folded != key[1]:
        change(odd, (key[0], folded), key)


def find(
    tables: Tables, node: str, service_id: str | None = None, check_id: str | None = None
) -> NodeRow | ServiceRow | CheckRow | None:
    """Return the row of the service or check on `node`, or of the node itself. None if it does not exist."""
    node = tables.node_name(node)
    if service_id:
        services = tables.services_like(node, service_id)
        return tables.services.rows[services[0]] if services else None
    if check_id:
        checks = tables.checks_like(node, check_id)
        return tables.checks.rows[checks[0]] if checks else None
    return tables.nodes.get(node)


# -- changes ------------------------------------------------------------------------------------------------------


def put_service(tx: Tx, fields: dict[str, Any]) -> None:
    """Create or change a service instance, and update the service ID, name and tags in its checks."""
    tables = tx.tables
    rows = tables.services.rows
    key = (fields["node"], fields["id"])
    others = tables.other_services(key)
    old = rows.get(key) or (rows[others[0]] if others else None)
    row = _row(ServiceRow, tx, fields, old)
    if row is None:
        if old is None or not others:
            return
        row = old
    instances = [one for pair in (key, *others) if (one := rows.get(pair)) is not None]
    tags = {tag for one in (row, *instances) for tag in one.tags}
    before = {one.name: _tags_under(tables, one.name, tags) for one in (row, *instances)}
    checks: tuple[CheckRow, ...] = ()
    for one in instances:
        pair = (one.node, one.id)
        checks += tables.checks_for(pair)
        invalidate_instance(tx, one)
        if one.name != row.name:
            _signal_instance(tx, one)
        if pair != key or one.name.lower() != row.name.lower():
            forget_loss(tx, pair)
        if pair != key:  # the same service ID in another letter case
            invalidate_service(tx, one)
            if one.address:
                tx.invalidate("table:service-addresses", pair)
            tx.delete(tables.services, pair)
    tx.put(tables.services, key, row)
    invalidate_instance(tx, row)
    invalidate_service(tx, row)
    addressed = (old.address, old.name) if old is not None and old.id == row.id else ("", row.name)
    if addressed != (row.address, row.name):
        tx.invalidate("table:service-addresses", key)
    for name, was in before.items():
        if was != _tags_under(tables, name, tags):
            tx.invalidate("table:service-names", name)
    for check in checks:
        if check.service_id != row.id or check.service_name != row.name or check.service_tags != row.tags:
            put_check(tx, check._replace(service_id=row.id, service_name=row.name, service_tags=row.tags)._asdict())


def put_check(tx: Tx, fields: dict[str, Any], *, keeps_sessions: bool = False) -> None:
    """Create or change a check. If it is critical, end the sessions that depend on it, unless `keeps_sessions`."""
    tables = tx.tables
    rows = tables.checks.rows
    key = (fields["node"], fields["id"])
    others = tables.other_checks(key)
    old = rows.get(key) or (rows[others[0]] if others else None)
    row = _row(CheckRow, tx, fields, old)
    if row is None:
        if old is None or not others:
            return
        row = old
    for pair in others:  # the same check ID in another letter case
        invalidate_check(tx, rows[pair])
        tx.delete(tables.checks, pair)
    if old is not None and old.service_id != row.service_id:
        invalidate_check(tx, old)
    tx.put(tables.checks, key, row)
    invalidate_check(tx, row)
    check_changed(tx, old, row)
    if row.status == "critical" and not keeps_sessions:
        end_sessions_of_check(tx, row.node, row.id, "check-critical")


def _row[R: (NodeRow, ServiceRow, CheckRow)](
    row_type: type[R], tx: Tx, fields: dict[str, Any], old: R | None
) -> R | None:
    """Build a catalog row from `fields` and set its indexes. Return None if the row would equal `old`."""
    if old is None:
        fields["create_index"] = fields["modify_index"] = tx.index
        return row_type(**fields)
    fields["create_index"] = old.create_index
    fields["modify_index"] = old.modify_index
    if row_type(**fields) == old:
        return None
    fields["modify_index"] = tx.index
    return row_type(**fields)


def remove_check(tx: Tx, node: str, check_id: str) -> None:
    row = tx.tables.checks.rows[(node, check_id)]
    invalidate_check(tx, row)
    tx.delete(tx.tables.checks, (node, check_id))
    check_changed(tx, row, None)
    end_sessions_of_check(tx, node, check_id, "check-gone")


def remove_service(tx: Tx, node: str, service_id: str) -> None:
    """Remove an existing service instance and its checks."""
    tables = tx.tables
    for check in tables.checks_for((node, service_id)):
        remove_check(tx, node, check.id)
    row = tables.services.rows[(node, service_id)]
    before = _tags_under(tables, row.name, row.tags)
    invalidate_instance(tx, row)
    invalidate_service(tx, row)
    if row.address:
        tx.invalidate("table:service-addresses", (node, service_id))
    forget_loss(tx, (node, service_id))
    tx.delete(tables.services, (node, service_id))
    if before != _tags_under(tables, row.name, row.tags):
        tx.invalidate("table:service-names", row.name)


def remove_node(tx: Tx, node: str) -> None:
    """Remove an existing node with its services, checks, sessions and coordinate."""
    tables = tx.tables
    for service_id in list(tables.services_on.get(node, ())):
        remove_service(tx, node, service_id)
    for _, check_id in list(tables.checks_on.get(node, ())):
        remove_check(tx, node, check_id)
    for session_id in list(tables.sessions_on.get(node, ())):
        end_session(tx, session_id, Ending("node-gone"))
    forget_coordinate(tx, node)
    invalidate_node(tx, node)
    tx.delete(tables.nodes, node)


# -- who sees a change --------------------------------------------------------------------------------------------


def invalidate_instance(tx: Tx, row: ServiceRow) -> None:
    key = (row.node, row.id)
    tx.invalidate("service:" + row.name.lower(), key)
    destination = mesh_destination(row)
    if destination:
        tx.invalidate("connect:" + destination.lower(), key)
    if row.kind == MESH_GATEWAY and tx.tables.level >= replay_rules.MESH_GATEWAY_INDEX:
        tx.invalidate(MESH_GATEWAYS_KEY, key)
    if (destination or row.kind == TERMINATING) and tx.tables.level >= replay_rules.MESH_INSTANCE_INDEX:
        tx.invalidate(MESH_INSTANCES_KEY, key)


def invalidate_service(tx: Tx, row: ServiceRow) -> None:
    """Invalidate the queries that list service rows without health: the node's services, and all services."""
    tx.invalidate("node:" + row.node.lower(), ("s", row.id))
    if tx.tables.level >= replay_rules.SERVICE_LIST_INDEX:
        tx.invalidate("table:services", (row.node, row.id))
    _signal_instance(tx, row)


def _signal_instance(tx: Tx, row: ServiceRow) -> None:
    """Wake the lists that have an instance's name or checks, because clients read the instance again only then."""
    if tx.tables.level >= replay_rules.INSTANCE_SIGNALS:
        tx.invalidate(_SERVICE_SIGNALS_KEY, row.name)
        for check_id in tx.tables.check_ids.get((row.node, row.id), ()):
            tx.invalidate("node:" + row.node.lower(), check_id)
            tx.invalidate("table:checks", (row.node, check_id))


def invalidate_check(tx: Tx, row: CheckRow) -> None:
    node = row.node
    tx.invalidate("node:" + node.lower(), row.id)
    tx.invalidate("table:checks", (node, row.id))
    if row.service_id:
        service = tx.tables.services.get((node, row.service_id))
        if service is not None:
            invalidate_instance(tx, service)
    else:
        invalidate_instances_on(tx, node)


def invalidate_node(tx: Tx, node: str) -> None:
    tx.invalidate("node:" + node.lower(), ("",))
    tx.invalidate("table:nodes", node)
    invalidate_instances_on(tx, node)


def _invalidate_selections(tx: Tx, node: str) -> None:
    """Name the rows that enter or leave the queries with `node_meta` when a node's metadata changes.

    This uses the watch key that the node's change invalidates anyway, so that it changes no index.
    """
    for service_id in tx.tables.services_on.get(node, ()):
        tx.invalidate("table:nodes", (node, service_id))
    for key in tx.tables.checks_on.get(node, ()):
        tx.invalidate("table:nodes", key)


def invalidate_instances_on(tx: Tx, node: str) -> None:
    services = tx.tables.services.rows
    for service_id in tx.tables.services_on.get(node, ()):
        invalidate_instance(tx, services[(node, service_id)])


def _tags_under(tables: Tables, name: str, tags: Iterable[str]) -> set[str] | None:
    """Return the subset of `tags` that occur on any instance of the service `name`. Return None if it has no instances.

    A write calls this before and after its change, with the tags of the instances that it touches. If the two results
    differ, the service's row in the `ServiceNames` query has changed.
    """
    found = tables.service_names.get(name)
    return None if found is None else found.tags.keys() & tags


def _is_up(tables: Tables, node: str) -> bool:
    """Return True if the node is alive, so that a node with another ID may not take its name.

    A node without a serfHealth check, such as an external node, never counts as alive.
    """
    checks = [tables.checks.rows[key] for key in tables.checks_like(node, SERF_HEALTH)]
    member = tables.members.get(node)
    return any(check.status != "critical" for check in checks) and (member is None or member.status == "alive")
