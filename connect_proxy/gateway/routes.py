"""Decide where a server name goes, by the routes of the gateway's snapshot. This module does no I/O.

To add a kind of route, give it a method in `RouteTable._kinds`.
"""

from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network

from rostra.connect_proxy.balance import Balancer
from rostra.connect_proxy.gateway.snapshot import SERVICES, SITE, Destination, GatewaySnapshot, Route, destination_key
from rostra.connect_proxy.snapshot import SnapshotError, port_name_in
from rostra.wire.conventions.link_routing import is_link_name
from rostra.wire.values.address import unmapped

#: Why a server name is refused.
UNKNOWN_NAME = "unknown_name"
NOT_EXPORTED = "not_exported"
NOT_LOCAL = "client_not_local"
#: The direction of a connection to an instance of this site.
INBOUND = "inbound"
#: The direction of a connection to another site.
OUTBOUND = "outbound"
#: The direction of a connection to a server of this site.
LINK = "link"


@dataclass(slots=True, eq=False)
class Traffic:
    """The counters of one direction and site since startup. `sent` is the bytes from clients to their destinations."""

    connections: int = 0
    dials_failed: int = 0
    no_endpoint: int = 0
    sent: int = 0
    received: int = 0


@dataclass(slots=True, eq=False)
class Cluster:
    """The endpoints of one destination, with their load and failures."""

    name: str  # a service of this site, or another site
    balancer: Balancer
    made_of: object = None


@dataclass(frozen=True, slots=True)
class Found:
    """The destination of a connection. `site` is "" if the caller is in a federated datacenter."""

    cluster: Cluster
    direction: str
    site: str


@dataclass(slots=True, eq=False)
class RouteTable:
    """The routes of the current snapshot. A destination keeps its load and failures from one snapshot to the next."""

    _chance: Callable[[], float]
    _snapshot: GatewaySnapshot = field(default_factory=lambda: GatewaySnapshot("-"))
    _routes: dict[str, Route] = field(default_factory=dict)
    _exported: dict[str, frozenset[str]] = field(default_factory=dict)  # by suffix
    _services: dict[str, Cluster] = field(default_factory=dict)  # by destination key; only those that were used
    _sites: dict[str, Cluster] = field(default_factory=dict)  # by suffix
    _servers: Cluster | None = None
    _sources: LocalSources = field(default_factory=lambda: LocalSources(()))

    def update(self, snapshot: GatewaySnapshot) -> bool:
        """Use a new snapshot. Return True if it may refuse an open connection that the previous one allowed."""
        old, self._snapshot = self._snapshot, snapshot
        self._routes = {route.suffix: route for route in snapshot.routes}
        before, self._exported = self._exported, {r.suffix: frozenset(r.exported) for r in snapshot.routes}
        self._services = {key: one for key, one in self._services.items() if key in snapshot.destinations}
        self._sites = {suffix: one for suffix, one in self._sites.items() if suffix in self._routes}
        if snapshot.local_sources != old.local_sources:
            self._sources = LocalSources(snapshot.local_sources)
        return before != self._exported

    def find(self, server_name: str, client: str) -> Found | str:
        """Return where a connection from the address `client` goes, or the reason why it is refused."""
        if is_link_name(server_name):
            return self._to_servers()
        route, labels, port_name = self._match(server_name)
        if route is None or (find := self._kinds().get(route.kind)) is None:
            return UNKNOWN_NAME
        return find(route, destination_key(labels, port_name), client)

    def still_allows(self, server_name: str, found: Found) -> bool:
        """Return whether an open connection may continue: its link exists, and its service is still exported.

        A connection outlives its endpoint's health and registration, as it does without a gateway.
        """
        if found.direction == LINK:
            return not self._snapshot.is_closed
        route = self._match(server_name)[0]
        return route is not None and (route.kind != SERVICES or self._is_exported(route, found.cluster.name))

    def stale(self) -> set[tuple[Cluster, str, int]]:
        """Return the address and port of each stale instance of the destinations that have been used."""
        found = set[tuple[Cluster, str, int]]()
        for key, cluster in self._services.items():
            with suppress(SnapshotError, AttributeError):
                if (given := self._snapshot.destinations[key]).get("Stale"):
                    found |= {(cluster, one.address, one.port) for one in Destination.read(given).stale}
        return found

    def _kinds(self) -> dict[str, Callable[[Route, str, str], Found | str]]:
        return {SERVICES: self._to_service, SITE: self._to_site}

    def _match(self, server_name: str) -> tuple[Route | None, str, str]:
        """Return the route with the longest matching suffix, the labels before that, and any named port."""
        port_name = port_name_in(server_name)
        name = server_name.removesuffix(port_name).removesuffix(".") if port_name else server_name
        at = name.find(".")
        while at > 0:
            if (route := self._routes.get(name[at + 1 :])) is not None:
                return route, name[:at], port_name
            at = name.find(".", at + 1)
        return None, "", ""

    def _to_service(self, route: Route, key: str, _client: str) -> Found | str:
        if (given := self._snapshot.destinations.get(key)) is None:
            return UNKNOWN_NAME
        cluster = self._services.get(key) or Cluster("", Balancer((), self._chance))
        if cluster.made_of is not given:
            try:
                destination = Destination.read(given)
            except SnapshotError:
                return UNKNOWN_NAME
            cluster.name = destination.service
            cluster.made_of = given
            cluster.balancer.update(destination.endpoints)
            self._services[key] = cluster
        return Found(cluster, INBOUND, route.site) if self._is_exported(route, cluster.name) else NOT_EXPORTED

    def _is_exported(self, route: Route, service: str) -> bool:
        exported = self._exported[route.suffix]
        return service in exported or "*" in exported

    def _to_servers(self) -> Found:
        cluster = self._servers = self._servers or Cluster("servers", Balancer((), self._chance))
        if cluster.made_of is not self._snapshot.servers:
            cluster.made_of = self._snapshot.servers
            cluster.balancer.update(self._snapshot.servers)
        return Found(cluster, LINK, "")

    def _to_site(self, route: Route, _key: str, client: str) -> Found | str:
        if client not in self._sources:
            return NOT_LOCAL
        cluster = self._sites.get(route.suffix) or Cluster(route.site, Balancer((), self._chance))
        if cluster.made_of is not route:
            cluster.made_of = route
            self._sites[route.suffix] = cluster
            cluster.balancer.update(route.endpoints)
        return Found(cluster, OUTBOUND, route.site)


class LocalSources:
    """A set of IP addresses, given as addresses in canonical form and as networks."""

    def __init__(self, sources: tuple[str, ...]) -> None:
        self._addresses = frozenset(one for one in sources if "/" not in one)
        self._networks = []
        for one in sources:
            if "/" in one:
                with suppress(ValueError):
                    self._networks.append(ip_network(one, strict=False))

    def __contains__(self, client: str) -> bool:
        host = unmapped(client).partition("%")[0]
        return host in self._addresses or any(ip_address(host) in network for network in self._networks)
