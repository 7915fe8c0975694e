"""This host's instances with their current checks. While the catalog cannot be updated, answers use these."""

from collections import defaultdict
from collections.abc import Iterator

from rostra.acl.authorizer import Authorizer
from rostra.agent.cluster.interface import Row
from rostra.agent.offline.record import Rows
from rostra.agent.registration.local import LocalAgent
from rostra.dns.resolver import SERVERS_SERVICE
from rostra.server.state.discovery.catalog import SERF_HEALTH, ServiceNames, mesh_destination
from rostra.server.state.discovery.health import ConnectInstances, ServiceInstances
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import CheckRow, NodeRow, ServiceRow, read_row
from rostra.wire.conventions.serving import serves


class OwnServices:
    """The local part of each query's result, as of the last `update`."""

    def __init__(self, local: LocalAgent) -> None:
        self.is_active = False
        self._local = local
        self._can: Authorizer | None = None
        self._results: dict[Query[object], Rows] = {}

    def update(self, node: NodeRow, can: Authorizer | None) -> None:
        """Read the local services. `can` has the permissions of the DNS token, or is None if they are unknown."""
        local = self._local
        results: dict[Query[object], Rows] = defaultdict(dict)
        node_checks = tuple(check.row for check in local.checks_of(""))
        for service_id in local.services:
            service = local.services[service_id].row
            instance = node, service, node_checks + tuple(check.row for check in local.checks_of(service_id))
            results[ServiceInstances(service.name.lower())][node.name, service_id] = instance
            if destination := mesh_destination(service):
                results[ConnectInstances(destination.lower())][node.name, service_id] = instance
        self.is_active = True
        self._can = can
        self._results = dict(results)

    def clear(self) -> None:
        self.is_active = False
        self._results = {}

    def has(self, name: str) -> bool:
        """Return whether the DNS token may see an instance of this service here."""
        return self.is_active and bool(self._visible(ServiceInstances(name), {}))

    def laid_over(self, query: Query[object], known: Rows | None) -> Rows | None:
        """Return the last known rows of `query` with this host's instances replaced, or `known` itself if none are."""
        if not isinstance(query, ServiceInstances | ConnectInstances) or query.name == SERVERS_SERVICE:
            return known
        own = self._visible(query, known or {})
        if known is None:
            # Other hosts may have healthy instances, so the answer must not be that there are none.
            return own if _has_healthy(own) else None
        others = {key: row for key, row in known.items() if key[0] != self._local.node}
        return others | own if own or len(others) < len(known) else known

    def queries(self) -> Iterator[ServiceInstances | ConnectInstances]:
        """Yield the query for all instances of each local service."""
        for service in self._local.services.values():
            destination = mesh_destination(service.row)
            if destination:
                yield ConnectInstances(destination.lower())
            if not destination or service.row.native:
                yield ServiceInstances(service.row.name.lower())

    def runs(self, name: str) -> bool:
        return ServiceInstances(name.lower()) in self._results

    def merged(self, query: Query[object], known: Rows | None) -> Rows | None:
        """Do the same as `laid_over` for the HTTP API: apply no ACLs, and keep the rows that are still accurate."""
        if self.is_active and isinstance(query, ServiceNames):
            return self._with_names(known or {})
        if not isinstance(query, ServiceInstances | ConnectInstances):
            return known
        if not self.is_active or query.name == SERVERS_SERVICE:
            return known
        own = self._results.get(query, {})
        if known is None:
            return own if _has_healthy(own) else None
        others = {key: row for key, row in known.items() if key[0] != self._local.node}
        return others | {key: _updated(known[key], row) if key in known else row for key, row in own.items()}

    def _with_names(self, known: Rows) -> Rows:
        rows = dict(known)
        for service in self._local.services.values():
            tags = rows.get(service.row.name, ((),))[0]
            rows[service.row.name] = (tuple(sorted({*tags, *service.row.tags})),)
        return rows

    def _visible(self, query: ServiceInstances | ConnectInstances, known: Rows) -> Rows:
        can = self._can
        rows = self._results.get(query, {})
        return {key: row for key, row in rows.items() if key in known or (can and query.visible(can, key, row))}


def _has_healthy(own: Rows) -> bool:
    return any(all(serves(check.status) for check in checks) for _, _, checks in own.values())


def _updated(stored: Row, local: Row) -> Row:
    """Return the catalog's row of a local instance, with its definition and check statuses as they are now."""
    _, service, local_checks = local
    before = read_row(ServiceRow, stored[1])
    if service.enable_tag_override:
        service = service._replace(tags=before.tags)
    fields = "name", "address", "port", "tags", "meta", "weight_passing", "weight_warning"
    is_same = all(getattr(before, name) == getattr(service, name) for name in fields)
    current = {check.id: check for check in local_checks}
    checks = []
    for row in stored[2]:
        check = read_row(CheckRow, row)
        if now := current.pop(check.id, None):
            checks.append(row if now.status == check.status else now)
        elif check.id == SERF_HEALTH and serves(check.status):
            checks.append(row)
    return stored[0], stored[1] if is_same else service, (*checks, *current.values())
