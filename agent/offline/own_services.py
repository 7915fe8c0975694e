"""This host's instances with their current checks. While the catalog cannot be updated, DNS answers from these."""

from __future__ import annotations

from collections import defaultdict

from rostra.acl.authorizer import Authorizer
from rostra.agent.offline.record import Rows
from rostra.agent.registration.local import LocalAgent
from rostra.dns.resolver import SERVERS_SERVICE
from rostra.server.state.catalog import mesh_destination
from rostra.server.state.health import ConnectInstances, ServiceInstances
from rostra.server.state.protocols import Query
from rostra.server.state.rows import NodeRow
from rostra.wire.serving import serves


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
            has_healthy = any(all(serves(check.status) for check in checks) for _, _, checks in own.values())
            return own if has_healthy else None
        others = {key: row for key, row in known.items() if key[0] != self._local.node}
        return others | own if own or len(others) < len(known) else known

    def _visible(self, query: ServiceInstances | ConnectInstances, known: Rows) -> Rows:
        can = self._can
        rows = self._results.get(query, {})
        return {key: row for key, row in rows.items() if key in known or (can and query.visible(can, key, row))}
