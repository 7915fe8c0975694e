"""Health queries: the instances of a service joined with their node and checks, and plain lists of checks.

An instance's row is (NodeRow, ServiceRow, the node's checks followed by the service's). The catalog and health
endpoints, DNS and proxies all build their responses from these rows. Filtering by status or tag is left to the agent,
so that one watch per service is enough for all of them. If too many instances fail at once, the health guard has some
of them shown as passing (`health_guard_decision.py`).

The field `node_meta` selects the rows on nodes with that metadata.
"""

from collections.abc import Iterable, Sequence
from typing import ClassVar

from msgspec import Struct
from sortedcontainers import SortedSet

from rostra.acl.authorizer import Authorizer
from rostra.server.state.discovery.catalog import mesh_destination, note_odd, other_spellings
from rostra.server.state.discovery.health_guard_decision import as_last_good
from rostra.server.state.engine.cursors import scan, scan_group
from rostra.server.state.engine.resource import Pair, Resource, Table, add, move, take
from rostra.server.state.engine.rows import CheckRow, NodeRow, ServiceRow
from rostra.server.state.engine.transaction import CatalogQuery, Tables, View

Instance = tuple[NodeRow, ServiceRow, tuple[CheckRow, ...]]


class InstanceQuery:
    """A query of instances. A caller sees those whose node and service it may read."""

    __slots__ = ()

    def visible(self, can: Authorizer, key: object, row: Instance) -> bool:
        return sees_instance(can, row)


class CheckQuery:
    """A query of checks. A caller sees those whose node and service it may read."""

    __slots__ = ()

    def visible(self, can: Authorizer, key: object, row: CheckRow) -> bool:
        return can.node_read(row.node) and (not row.service_name or can.service_read(row.service_name))


class ServiceInstances(Struct, InstanceQuery, CatalogQuery, frozen=True):
    """Query {(node, service id): Instance} of the services called `name`."""

    kind: ClassVar[str] = "health.service"
    name: str
    node_meta: tuple[Pair, ...] = ()

    def keys(self, view: View) -> Iterable[Pair]:
        name = self.name.lower()
        view.reads("service:" + name)
        return scan_group(view.tables.instances_of, name)

    def row(self, view: View, key: Pair) -> Instance | None:
        tables = view.tables
        service = tables.services.get(key)
        if service is None or (service.name != self.name and service.name.lower() != self.name.lower()):
            return None
        if self.node_meta and not tables.node_has(service.node, self.node_meta):
            return None
        return _instance(tables, key, service)


class ConnectInstances(Struct, InstanceQuery, CatalogQuery, frozen=True):
    """Query {(node, service id): Instance} of the instances that accept mesh connections for the service `name`."""

    kind: ClassVar[str] = "health.connect"
    name: str
    node_meta: tuple[Pair, ...] = ()

    def keys(self, view: View) -> Iterable[Pair]:
        name = self.name.lower()
        view.reads("connect:" + name)
        return scan_group(view.tables.meshed_for, name)

    def row(self, view: View, key: Pair) -> Instance | None:
        tables = view.tables
        service = tables.services.get(key)
        if service is None or mesh_destination(service).lower() != self.name.lower():
            return None
        if self.node_meta and not tables.node_has(service.node, self.node_meta):
            return None
        return _instance(tables, key, service)


class NodeChecks(Struct, CheckQuery, CatalogQuery, frozen=True):
    """Query {check id: CheckRow} of all checks on a node, including those of its services."""

    kind: ClassVar[str] = "health.node"
    repeats_rows: ClassVar[bool] = True
    node: str

    def keys(self, view: View) -> Iterable[str]:
        node = view.tables.node_name(self.node)
        view.reads("node:" + node.lower())
        return (check_id for _, check_id in scan_group(view.tables.checks_on, node))

    def row(self, view: View, key: str) -> CheckRow | None:
        # A tuple is a key of NodeServices, which shares this watch key.
        return view.tables.checks.get((view.tables.node_name(self.node), key)) if type(key) is str else None


class Checks(Struct, CheckQuery, CatalogQuery, frozen=True):
    """Query {(node, check id): CheckRow} of all checks, or of those with this status."""

    kind: ClassVar[str] = "health.state"
    repeats_rows: ClassVar[bool] = True
    status: str = ""
    node_meta: tuple[Pair, ...] = ()

    def keys(self, view: View) -> Iterable[Pair]:
        tables = view.tables
        if self.node_meta:
            view.reads("table:nodes")
        if self.status not in ("", "passing"):
            return AilingChecks().keys(view)
        view.reads("table:checks")
        checks = tables.checks_on
        nodes = tables.candidate_nodes(self.node_meta)
        # A node without checks counts as one key, so that a step ends even among many such nodes.
        return (key for node in nodes for key in (scan_group(checks, node) if node in checks else [(node, "")]))

    def row(self, view: View, key: Pair) -> CheckRow | None:
        row = view.tables.checks.get(key)
        if row is None or self.status not in ("", row.status):
            return None
        return row if not self.node_meta or view.tables.node_has(row.node, self.node_meta) else None


class AilingChecks(Struct, CheckQuery, CatalogQuery, frozen=True):
    """Query {(node, check id): CheckRow} of the checks that do not pass."""

    kind: ClassVar[str] = "health.ailing"

    def keys(self, view: View) -> Iterable[Pair]:
        view.reads("table:checks")
        return scan(view.tables.ailing)

    def row(self, view: View, key: Pair) -> CheckRow | None:
        row = view.tables.checks.get(key)
        return row if row is not None and row.status != "passing" else None


class HealthResource(Resource, queries=(ServiceInstances, ConnectInstances, NodeChecks, Checks, AilingChecks)):
    """The table of checks, indexed by node, service and status."""

    def declare(self) -> None:
        self.checks_on: dict[str, list[Pair]] = {}  # node -> (node, check id)
        self.ailing: SortedSet = SortedSet()  # keys of the non-passing checks
        self.check_ids: dict[Pair, list[str]] = {}  # (node, service id or "") -> sorted check IDs
        self._checks_for: dict[Pair, tuple[CheckRow, ...]] = {}  # a cache, filled on demand
        self.odd_checks: dict[Pair, list[Pair]] = {}  # (node, folded id) -> keys of ids that have capital letters
        self.session_checks: dict[Pair, list[str]] = {}  # (node, session name) -> ids of the checks that follow it
        self.checks: Table[Pair, CheckRow] = Table(
            "checks", CheckRow, self._check_changed, key=lambda row: (row.node, row.id)
        )

    def checks_like(self, node: str, check_id: str) -> list[Pair]:
        """Return the keys of the checks on `node` with this ID in any case, the exact spelling first."""
        key = (node, check_id)
        return [*([key] if key in self.checks.rows else ()), *self.other_checks(key)]

    def other_checks(self, key: Pair) -> Sequence[Pair]:
        """Return the keys of the checks that differ from `key` only in the ID's letter case."""
        return other_spellings(self.checks.rows, self.odd_checks, key)

    def _check_changed(self, key: Pair, old: CheckRow | None, new: CheckRow | None) -> None:
        node, check_id = key
        if new is None or new.status == "passing":
            self.ailing.discard(key)
        else:
            self.ailing.add(key)
        if old is None:
            add(self.checks_on, node, key)
            note_odd(self.odd_checks, key, add)
        elif new is None:
            take(self.checks_on, node, key)
            note_odd(self.odd_checks, key, take)
        move(self.session_checks, check_id, _session_followed(old), _session_followed(new))
        before = (node, old.service_id) if old is not None else None
        after = (node, new.service_id) if new is not None else None
        move(self.check_ids, check_id, before, after)
        for owner in (before, after):
            if owner is not None:
                self._checks_for.pop(owner, None)

    def checks_for(self, owner: Pair) -> tuple[CheckRow, ...]:
        """Return a service's checks, sorted by ID. The service ID "" selects the node's own checks."""
        found = self._checks_for.get(owner)
        if found is None and (ids := self.check_ids.get(owner)):
            rows = self.checks.rows
            node = owner[0]
            found = self._checks_for[owner] = tuple([rows[(node, check_id)] for check_id in ids])
        return found or ()


def _session_followed(check: CheckRow | None) -> Pair | None:
    """Return (node, `SessionName`) for a check of type `session`, or None for any other check."""
    if check is None or check.type != "session":
        return None
    name = check.definition.get("SessionName")
    return (check.node, name) if name and type(name) is str else None


def sees_instance(can: Authorizer, row: Instance) -> bool:
    return can.node_read(row[0].name) and can.service_read(row[1].name)


def _instance(tables: Tables, key: Pair, service: ServiceRow) -> Instance:
    node = key[0]
    checks = tables.checks_for((node, "")) + tables.checks_for(key)
    if key in tables.held:
        checks = as_last_good(checks, service, tables.losses.rows[key])
    return tables.nodes.rows[node], service, checks
