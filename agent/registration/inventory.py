"""The services and checks of one agent, indexed so that the cost of a change does not grow with their number.

`local.py` makes every change through the `put_*` and `remove_*` methods. The catalog ignores the case of IDs and the
agent does not, so IDs are also indexed *folded* (in lower case).
"""

from collections import Counter
from collections.abc import Collection, Hashable

from rostra.agent.definitions.proxy_kinds import SIDECAR
from rostra.agent.registration.registered import LocalCheck, LocalService
from rostra.server.state.discovery.catalog import mesh_destination
from rostra.server.state.engine.rows import ServiceRow


class Index[K: Hashable]:
    """IDs grouped by a key, in the order in which they were added."""

    def __init__(self) -> None:
        self._groups: dict[K, dict[str, None]] = {}

    def __contains__(self, key: object) -> bool:
        return key in self._groups

    def __getitem__(self, key: K) -> Collection[str]:
        return self._groups.get(key, ())

    def keys(self) -> Collection[K]:
        return self._groups.keys()

    def add(self, key: K, item_id: str) -> None:
        self._groups.setdefault(key, {})[item_id] = None

    def discard(self, key: K, item_id: str) -> None:
        group = self._groups.get(key, {})
        group.pop(item_id, None)
        if not group:
            self._groups.pop(key, None)


class Inventory:
    """Indexed services and checks. Callers may replace a stored row directly if its IDs and ports stay the same."""

    def __init__(self, node: str) -> None:
        self._node = node
        self.services: dict[str, LocalService] = {}
        self.checks: dict[str, LocalCheck] = {}
        self.service_spellings: Index[str] = Index()  # by folded ID
        self.check_spellings: Index[str] = Index()
        self.services_by_port: Index[int] = Index()
        self.services_by_upstream_port: Index[int] = Index()
        self.aliases: Index[str] = Index()  # alias checks of this node's services, by target; "": the node itself
        #: By service ID: the tags of its definition, which `enable_tag_override` does not change.
        self.defined_tags: dict[str, tuple[str, ...]] = {}
        self._proxies: Index[str] = Index()  # by the ID of the service that they represent
        self._proxies_by_name: Index[str] = Index()  # those that give no ID, by their service's folded name
        #: By service ID ("": the node): the sum of `size_bytes` of its checks.
        self.check_bytes: Counter[str] = Counter()
        self._checks_by_service: Index[str] = Index()

    def services_like(self, service_id: str) -> list[LocalService]:
        """Return the services with this ID, ignoring case, oldest first."""
        return [self.services[i] for i in self.service_spellings[service_id.lower()]]

    def checks_like(self, check_id: str) -> list[LocalCheck]:
        """Return the checks with this ID, ignoring case, oldest first."""
        return [self.checks[i] for i in self.check_spellings[check_id.lower()]]

    def checks_of(self, service_id: str) -> list[LocalCheck]:
        """Return the checks of a service, or for "" those of the node."""
        return [self.checks[i] for i in self._checks_by_service[service_id]]

    def proxies_around(self, service_id: str) -> list[LocalService]:
        """Return the sidecars that may represent this service or have this ID, or for "" all sidecars."""
        if not service_id:
            indexes = self._proxies, self._proxies_by_name
            return [self.services[i] for index in indexes for key in tuple(index.keys()) for i in index[key]]
        own = self.services.get(service_id)
        if own and own.row.kind:
            return [own]
        by_name = self._proxies_by_name[own.row.name.lower()] if own else ()
        return [self.services[i] for i in (*self._proxies[service_id], *by_name)]

    def check_count(self, service_id: str) -> int:
        return len(self._checks_by_service[service_id])

    def put_service(self, service: LocalService) -> None:
        row = service.row
        if (before := self.services.get(row.id)) is not None:
            self._unindex_service(before.row)
        self.services[row.id] = service
        self.defined_tags[row.id] = row.tags
        if destination := destination_id(row):
            self._proxies.add(destination, row.id)
        elif row.kind == SIDECAR:
            self._proxies_by_name.add(mesh_destination(row).lower(), row.id)
        self.service_spellings.add(row.id.lower(), row.id)
        self.services_by_port.add(row.port, row.id)
        for _, port in upstream_listeners(row):
            self.services_by_upstream_port.add(port, row.id)

    def remove_service(self, service_id: str) -> LocalService:
        service = self.services.pop(service_id)
        self.service_spellings.discard(service_id.lower(), service_id)
        self._unindex_service(service.row)
        return service

    def put_check(self, check: LocalCheck) -> None:
        row = check.row
        if (before := self.checks.get(row.id)) is not None:
            self._unindex_check(before)
        self.checks[row.id] = check
        self.check_spellings.add(row.id.lower(), row.id)
        self._checks_by_service.add(row.service_id, row.id)
        self.check_bytes[row.service_id] += check.size_bytes
        if (target := check.alias_target(self._node)) is not None:
            self.aliases.add(target, row.id)

    def remove_check(self, check_id: str) -> None:
        if (check := self.checks.pop(check_id, None)) is not None:
            self.check_spellings.discard(check_id.lower(), check_id)
            self._unindex_check(check)

    def _unindex_service(self, row: ServiceRow) -> None:
        del self.defined_tags[row.id]
        self._proxies.discard(destination_id(row), row.id)
        self._proxies_by_name.discard(mesh_destination(row).lower(), row.id)
        self.services_by_port.discard(row.port, row.id)
        for _, port in upstream_listeners(row):
            self.services_by_upstream_port.discard(port, row.id)

    def _unindex_check(self, check: LocalCheck) -> None:
        row = check.row
        self._checks_by_service.discard(row.service_id, row.id)
        self.check_bytes[row.service_id] -= check.size_bytes
        if row.service_id not in self._checks_by_service:
            del self.check_bytes[row.service_id]
        if (target := check.alias_target(self._node)) is not None:
            self.aliases.discard(target, row.id)


def destination_id(row: ServiceRow) -> str:
    """Return the ID of the service that a sidecar represents, or ""."""
    return str((row.proxy or {}).get("destination_service_id", "")) if row.kind == SIDECAR else ""


def upstream_listeners(row: ServiceRow) -> list[tuple[str, int]]:
    """Return the local address and port of each upstream of a proxy."""
    upstreams = [one for one in (row.proxy or {}).get("upstreams", ()) if one.get("local_bind_port")]
    return [(one.get("local_bind_address", "127.0.0.1"), one["local_bind_port"]) for one in upstreams]
