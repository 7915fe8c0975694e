"""Select the endpoints of Envoy's clusters. Call these functions within `watched.gather`."""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from functools import partial

from msgspec import Struct

from rostra.agent.cluster.interface import Row
from rostra.agent.proxies.snapshots.destinations import endpoints_by_subset
from rostra.agent.proxies.snapshots.subsets import Subset
from rostra.agent.proxies.snapshots.switchover import watch_switchover
from rostra.agent.proxies.snapshots.upstreams import endpoints_of, instances_of, routes_of, switchover_in
from rostra.agent.proxies.snapshots.watch_set import WatchSet
from rostra.agent.proxies.xds.traffic import DirectEndpoint, GatewayEndpoint, Inbound, Priorities, Route, Switchover
from rostra.connect_proxy.snapshot import ENDPOINTS_MAX, Endpoint
from rostra.mesh.fields import Json
from rostra.mesh.gateways import TERMINATING
from rostra.mesh.kinds.routing import CLOSE_STALE
from rostra.mesh.proxy_config import config_of, relays_tcp
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.engine.rows import NodeRow, ServiceRow
from rostra.wire.conventions.mesh_rule import MeshRule

#: The `endpoints` and the `switchover` of an `Outbound`.
ChainEndpoints = tuple[dict[str, Priorities], Switchover | None]
_META = NodeRow._fields.index("meta")
_OF_NODE = NodeRow._fields.index("locality")
_OF_SERVICE = ServiceRow._fields.index("locality")
_KIND = ServiceRow._fields.index("kind")
_PROXY = ServiceRow._fields.index("proxy")
_PLACES = ("region", "zone")
#: An instance's distance from the caller, and its endpoint, or None while it is unhealthy.
Placed = tuple[int, Endpoint | None]


def of_chain(
    watched: WatchSet, chain: Json, general: Json, locality: Mapping[str, str], rule: MeshRule
) -> ChainEndpoints:
    """Return the endpoints of a chain's targets. `general` is proxy-defaults, and `locality` is the caller's."""
    found: dict[str, Priorities] = {}
    for node in (node for node in chain["Nodes"].values() if "Resolver" in node):
        is_near = (general | node["Resolver"]).get("PrioritizeByLocality", {}).get("Mode") == "failover"
        routes = routes_of(chain, node)
        chosen = rule.choose(partial(_of_routes, watched, list(routes.values()), locality if is_near else {}))
        for key, priorities in zip(routes, chosen):
            found[key] = priorities or found.get(key, ())  # it may be the last resort of another node
    switchover = switchover_in(chain, watched, rule)
    if switchover and switchover.stale:
        found = {key: _without_stale(priorities, switchover) for key, priorities in found.items()}
    return found, switchover


def _without_stale(priorities: Priorities, switchover: Switchover) -> Priorities:
    """Remove the instances whose connections would be closed, so that an ejection cannot fail over to them."""

    def is_kept(one: Endpoint) -> bool:
        return Endpoint(one.address, one.port) not in switchover.stale

    return tuple(kept for group in priorities if (kept := tuple(filter(is_kept, group))))


def _of_routes(watched: WatchSet, routes: list[Route], locality: Mapping[str, str], rule: MeshRule) -> list[Priorities]:
    def of_route(route: Route) -> Priorities:
        if route.site:
            return by_priority((0, one) for one in endpoints_of(route, watched, rule))
        query, subset = instances_of(route.target, watched, rule)
        return by_priority(watched.each(query, Located.near(subset, locality)))

    return list(map(of_route, routes))


def of_linked(
    watched: WatchSet, service: Inbound, rule: MeshRule
) -> tuple[dict[str, Priorities], dict[str, Switchover]]:
    """Return the endpoints and the switchover of each subset of a service behind a terminating gateway."""
    if given := service.entry("service-defaults").get("Destination"):
        return endpoints_by_subset(given), {}
    resolver = service.entry("service-resolver")
    subsets = {"": Subset(rule=rule)} | {
        name: Subset.of(one, rule) for name, one in resolver.get("Subsets", {}).items()
    }
    query = ServiceInstances(service.service)

    def select(subset: Subset, rule: MeshRule) -> list[Priorities]:
        return [by_priority(watched.each(query, Located(replace(subset, rule=rule))))]

    endpoints = {name: subset.rule.choose(partial(select, subset))[0] for name, subset in subsets.items()}
    return endpoints, {
        name: watch_switchover(watched, [("", query, subset)])._replace(closes_unlisted=True)
        for name, subset in subsets.items()
        if CLOSE_STALE in resolver
    }


# Group endpoints into priorities by locality: first the caller's zone, then its region, then everything else.
#
# An instance's region and zone come from its own `Locality`, else from its node's `Locality`, else from the keys
# `region` and `zone` of the node's metadata. A priority gets all requests while at least half of its instances are
# healthy. Otherwise it is merged with the next priority.


class Located(Struct, frozen=True):
    """A callable that converts an instance's row to its distance from the caller and its endpoint.

    It returns None for an instance outside `subset`. `here` holds the caller's region and zone, if they are set.
    """

    subset: Subset
    here: tuple[tuple[str, str], ...] = ()

    @classmethod
    def near(cls, subset: Subset, node_meta: Mapping[str, str]) -> Located:
        return cls(subset, tuple((key, node_meta[key]) for key in _PLACES if key in node_meta))

    def __call__(self, row: Row) -> Placed | None:
        there = _locality(row) if self.here else {}
        differing = (len(self.here) - i for i, (key, value) in enumerate(self.here) if there.get(key) != value)
        return (next(differing, 0), self._endpoint(row)) if self.subset.selects(row) else None

    def _endpoint(self, row: Row) -> Endpoint | None:
        found = self.subset.endpoint(row)
        service = row[1]
        is_native = not service[_KIND]
        if found and (is_native or relays_tcp(config_of(service[_PROXY]))):
            return DirectEndpoint(found.address, found.port, found.weight)
        if found and service[_KIND] == TERMINATING:
            return GatewayEndpoint(found.address, found.port, found.weight)
        return found


def _locality(row: Row) -> dict[str, str]:
    """Return the region and zone of an instance. A row may end before its locality field."""
    node, service, _ = row
    found = dict(node[_META])
    for locality in (*node[_OF_NODE : _OF_NODE + 1], *service[_OF_SERVICE : _OF_SERVICE + 1]):
        found |= locality
    return found


def by_priority(instances: Iterable[Placed]) -> Priorities:
    """Group the healthy endpoints into priorities, nearest first. Endpoints of weight 0 come last."""
    at: dict[int, list[Endpoint | None]] = {}
    for distance, endpoint in instances:
        at.setdefault(len(_PLACES) + 1 if endpoint and not endpoint.weight else distance, []).append(endpoint)
    priorities: list[list[Endpoint]] = []
    spills = False
    for distance, those in sorted(at.items()):
        healthy = [one for one in those if one is not None]
        priorities.append(priorities.pop() + healthy if spills and distance <= len(_PLACES) else healthy)
        spills = 2 * len(healthy) < len(those)
    return tuple(tuple(priority[:ENDPOINTS_MAX]) for priority in priorities if priority)
