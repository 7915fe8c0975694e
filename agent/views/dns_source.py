"""Supplies catalog data to the DNS resolver: implements `dns.source.Source` on the agent's shared watches.

One watch lists the services, and each queried service has a watch of its instances. The watches of nodes, instance
addresses, prepared queries and coordinates start with the first DNS query that needs them. Rows are converted to the
resolver's objects only when they change. Loops over many rows pause (`large_data.py`), so that they do not
block the event loop. Each linked datacenter has the same watches, on its own cache of results (`_RemoteSource`).
"""

import ipaddress
import math
import random
import socket
from bisect import bisect_left, insort
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, cast
from weakref import WeakKeyDictionary

from rostra.agent.cluster.contact import HOLD_S
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.cluster.sites.datacenters import Datacenters, Site
from rostra.agent.definitions.definition import SIDECAR_SUFFIX
from rostra.agent.views.dns_datacenters import AgedLive, DnsDatacenters
from rostra.agent.views.large_data import SLICE_ROWS, PacedList, in_steps, paced_items
from rostra.agent.views.link_problem import printable
from rostra.agent.views.near import CLIENTS_NODE, OWN_NODE, Nearness
from rostra.agent.views.peers import of_peer
from rostra.agent.views.prepared_query import chooser, definitions_in, failover_order
from rostra.agent.views.tag_holds import seen_by
from rostra.agent.views.translate import tagged_addresses, wan_address, wan_service
from rostra.agent.views.virtual_ips import VirtualIps
from rostra.dns.answer import DnsConfig
from rostra.dns.message import Subnet
from rostra.dns.source import AddressesView, Instance, LiveRows, Node, PreparedQuery, QueriesView
from rostra.server.state.discovery.catalog import BARE_SERVICE_NAMES, Nodes, ServiceAddresses
from rostra.server.state.discovery.coordinate import Coordinates
from rostra.server.state.discovery.health import ConnectInstances, ServiceInstances
from rostra.server.state.discovery.prepared_query import QueriesToRun, QueryRow
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import GUARDED, CheckRow, ConfigEntryRow, NodeRow, ServiceRow, read_row
from rostra.server.state.federation.imported import ImportStatuses
from rostra.server.state.mesh.config_entry import ConfigEntries
from rostra.server.state.mesh.gateway import GatewayInstances
from rostra.wire.conventions.serving import Status, worst_status
from rostra.wire.errors import BadRequest, Denied, RostraError
from rostra.wire.values.address import pack_address
from rostra.wire.values.durations import SECOND, parse_duration

if TYPE_CHECKING:
    from rostra.agent.cluster.caching.live import WatchedRows, Watches
    from rostra.agent.settings.table import Config

#: Maximum number of origin nodes whose distances are cached.
ORIGINS_MAX = 256
#: Largest cluster in which agents watch the nodes eagerly: N agents that do so cost the servers N² rows.
NODES_AHEAD_MAX = 300
#: Services of another datacenter whose watches may start before its list of services has arrived.
UNLISTED_MAX = 16


def dns_config(config: Config) -> DnsConfig:
    """Return the DNS server's settings from the agent's configuration."""
    return DnsConfig(
        domain=config.domain,
        alt_domain=config.alt_domain,
        datacenter=config.datacenter,
        only_passing=config.dns_only_passing,
        node_ttl_s=int(config.dns_node_ttl_s),
        service_ttl_s={k: int(v) for k, v in config.dns_service_ttl_s.items()},
        soa_refresh_s=config.dns_soa_refresh_s,
        soa_retry_s=config.dns_soa_retry_s,
        soa_expire_s=config.dns_soa_expire_s,
        soa_min_ttl_s=config.dns_soa_min_ttl_s,
        a_record_limit=config.dns_a_record_limit,
        udp_answer_limit=config.dns_udp_answer_limit,
        recursors=config.recursors,
        recursor_timeout_s=config.dns_recursor_timeout_s,
        is_recursor_random=config.dns_recursor_strategy == "random",
        trusted_networks=config.dns_trusted_networks,
        rate_limit=config.dns_rate_limit,
        truncation_flag="always" if config.dns_enable_truncate else "size",
        stale_s_max=dns_stale_s_max(config),
    )


def dns_stale_s_max(config: Config) -> float:
    """Return the age of data up to which DNS answers. It is never so low that an election fails a query."""
    asked_s = (config.dns_max_stale_s or math.inf) if config.dns_allow_stale else 0.0
    return max(asked_s, HOLD_S)


class CatalogSource:
    """The DNS resolver's source of catalog data. Its watches run until `close()`.

    `token` is the agent's DNS token, and `node` is the agent's node name. With `translates`, the linked
    `datacenters` are answered with their WAN addresses. `of_site` returns the watches of such a datacenter. `is_own`
    names the local services that can be answered without the list of services.
    """

    def __init__(
        self,
        results: Watches,
        *,
        node: str = "",
        datacenter: str = "dc1",
        token: str = "",
        datacenters: Datacenters | None = None,
        translates: bool = False,
        of_site: Callable[[Site], Watches] = lambda site: site.results,
        is_own: Callable[[str], bool] = lambda service: False,
    ) -> None:
        self._of_site = of_site
        self._is_own = is_own
        self.is_closed = False
        self._results = results
        self._links = datacenters or Datacenters()
        self._translates = translates
        self._datacenters: DnsDatacenters | None = None
        self._place = Place(datacenter)
        self._node = node
        self._token = token
        self._names = self._watch(BARE_SERVICE_NAMES)
        self._spelling = _Spelling(self._names)
        self._virtual_ips = -1, VirtualIps(())  # with the version of the names
        self._nodes: _Nodes | None = None
        self._removers = [self._names.on_change(_nothing)]  # a listener keeps the watch from expiring

    def _watch(self, query: Query[object]) -> WatchedRows[Any]:
        return self._results.live(query, token=self._token)

    def in_steps(self, work: Callable[[], None]) -> Iterator[None]:
        return in_steps(work)

    @property
    def datacenters(self) -> DnsDatacenters:
        if self._datacenters is None:
            self._datacenters = DnsDatacenters(
                self._links, self._place.datacenter, self, self._open_site, self._open_peer
            )
            self._removers.append(self._datacenters.close)
        return self._datacenters

    def _open_site(self, site: Site) -> CatalogSource:
        return _RemoteSource(site, self._of_site(site), self._token, self._translates)

    def _open_peer(self, name: str) -> CatalogSource:
        return _PeerSource(self._results, name, self._token)

    @property
    def names(self) -> _Watched:
        return _Watched(self._names)

    @property
    def refusal(self) -> str:
        refusal = self._names.refusal
        return printable(f"it refuses the DNS token ({refusal.message})") if refusal else ""

    @property
    def nodes(self) -> _Nodes:
        return self._nodes or self._watch_nodes()

    def _watch_nodes(self) -> _Nodes:
        self._nodes = _Nodes(self._watch(Nodes()), self._place)
        self._removers.append(self._nodes.on_change(_nothing))
        return self._nodes

    def expect(self, fleet: int) -> None:
        """Start watching the catalog's nodes ahead of any DNS query, if the cluster is small. `fleet` is its node
        count.

        This lets node names resolve even if the servers become unreachable before the first DNS query for a node.
        """
        if self._nodes is None and fleet <= NODES_AHEAD_MAX:
            self._watch_nodes()

    async def ready(self, timeout_s: float) -> bool:
        """Wait for the list of services, and return whether it arrived in time."""
        return await _Watched(self._names).ready(timeout_s)

    def close(self) -> None:
        self.is_closed = True
        for remove in self._removers:
            remove()
        self._removers.clear()

    @property
    def is_ready(self) -> bool:
        return _is_usable(self._names)

    def on_refusal(self, tell: Callable[[Denied], object]) -> None:
        """Register the callback `tell`, which is called when the servers reject the agent's DNS token.

        The callback may be called more than once.
        """

        def look() -> None:
            if self._names.refusal:
                tell(self._names.refusal)

        self._removers.append(self._names.on_change(look))
        look()

    @property
    def age_s(self) -> float:
        return self._names.age_s

    @property
    def addresses(self) -> AddressesView:
        return _Addresses(self._results.live(ServiceAddresses(), token=self._token))

    @property
    def queries(self) -> QueriesView:
        return _Queries(self._results, self._node, self._token, lambda: self.nodes, self._links.peers)

    def connect(self, name: str) -> _Service | None:
        return self._of_mesh(name, ConnectInstances(name))

    def ingress(self, name: str) -> _Service | None:
        return self._of_mesh(name, GatewayInstances(name, is_ingress=True))

    def virtual(self, name: str) -> bytes | LiveRows:
        if not self._is_listed(name):
            defaults = self._watch(ConfigEntries("service-defaults"))
            if not defaults.is_ready and defaults.error is None and self._names.is_current:
                return _Watched(defaults)
            row = defaults.rows.get(("service-defaults", name))
            if row is None or "Destination" not in read_row(ConfigEntryRow, row).entry:
                return b""
            ips = VirtualIps([*map(str, self._names.rows), name])
        else:
            if self._virtual_ips[0] != self._names.version:
                self._virtual_ips = self._names.version, VirtualIps(map(str, self._names.rows))
            ips = self._virtual_ips[1]
        for live in map(self._watch, ips.queries(name)):
            if not live.is_ready and live.error is None and self._names.is_current:
                return _Watched(live)
        return pack_address(ips.address_of(name, lambda query: self._watch(query).rows))

    def _of_mesh(self, name: str, query: Query[object]) -> _Service | None:
        if not (self._is_listed(name) or self._may_exist(name)):
            return None
        return _Service(self._watch(query), self._place)

    def _may_exist(self, name: str) -> bool:
        """Return whether to watch a service that the list of services does not have."""
        return self._is_own(name)

    def _is_listed(self, name: str) -> bool:
        """Return whether the catalog has a service called `name`, or its sidecar `NAME-sidecar-proxy`."""
        return bool(self._spelling.all_of(name) or self._spelling.all_of(name + SIDECAR_SUFFIX))

    def service(self, name: str) -> _Service | None:
        if not (self._spelling.all_of(name) or self._may_exist(name)):
            return None
        # The query is case-insensitive too, so one watch covers every spelling.
        return _Service(self._watch(ServiceInstances(name)), self._place)


#: The services that were watched before a list of services arrived. Explanations share this limit with the DNS server.
_unlisted: WeakKeyDictionary[WatchedRows[Any], set[str]] = WeakKeyDictionary()


class _RemoteSource(CatalogSource):
    """The catalog of a linked datacenter.

    The first few services that are queried are watched at once, beside the list of services and not after it. That
    saves a round trip across the link.
    """

    def __init__(self, site: Site, results: Watches, token: str, translates: bool) -> None:
        super().__init__(results, datacenter=site.name, token=token)
        self._place = Place(site.name, is_remote=True, is_translated=translates)
        self._unlisted = _unlisted.setdefault(self._names, set())

    @property
    def nodes(self) -> _Nodes:
        """Return a view that, unlike the local one, lets the watch end when it is no longer used."""
        live = self._results.live(Nodes(), token=self._token)
        if self._nodes is None or self._nodes._live is not live:
            self._nodes = _Nodes(live, self._place)
        return self._nodes

    def _may_exist(self, name: str) -> bool:
        if self._names.is_ready:
            return False
        if len(self._unlisted) < UNLISTED_MAX:
            self._unlisted.add(name)
        return name in self._unlisted


class _PeerSource(CatalogSource):
    """The services that a peer exports, from this site's copy."""

    def __init__(self, results: Watches, peer: str, token: str) -> None:
        self._peer = peer
        super().__init__(results, token=token)
        self._place = Place("", is_remote=True)

    def _watch(self, query: Query[object]) -> WatchedRows[Any]:
        imported = of_peer(query, self._peer)
        assert imported is not None  # `dns.name` parses no other names for peers
        statuses = self._results.live(ImportStatuses())
        return cast("WatchedRows[Any]", AgedLive(super()._watch(imported), statuses, self._peer))


class Place(NamedTuple):
    """The datacenter that rows come from, or "" for a peer. If `is_translated`, DNS returns their WAN addresses."""

    datacenter: str
    is_remote: bool = False
    is_translated: bool = False

    def of(self, node: NodeRow) -> str:
        """Return the datacenter for a node's DNS name. Another site's rows cannot choose it."""
        return self.datacenter if self.is_remote else node.datacenter or self.datacenter


def _wan_ips(address: str, tagged: Mapping[str, object]) -> dict[str, str]:
    """Return the WAN addresses by IP version, under the keys of the LAN addresses that they replace.

    One that only repeats the LAN `address` is a default, and must not hide the tagged address `wan`.
    """
    found = {lan: tagged.get(wan) for lan, wan in (("lan_ipv4", "wan_ipv4"), ("lan_ipv6", "wan_ipv6"))}
    return {tag: ip for tag, ip in found.items() if type(ip) is str and ip != address}


def _is_usable(live: WatchedRows[Any]) -> bool:
    """Return whether a watch has data that DNS may serve.

    A watch whose token the servers now refuse is unusable, because its rows would never be updated again.
    """
    return live.is_ready and live.refusal is None


def _nothing() -> None:
    pass


class _Spelling:
    """A case-insensitive index of a watch's keys.

    Nearly all keys are lower case and can be looked up directly, so the index stores only the keys that are not.
    """

    def __init__(self, live: WatchedRows[Any]) -> None:
        self._live = live
        self._version = -1
        self._known: set[Key] = set()
        self._others: dict[str, list[str]] = {}

    def all_of(self, lower: str) -> list[str]:
        live = self._live
        if self._version != live.version:
            self._update()
        exact = [lower] if lower in live.rows else []
        return exact + self._others[lower] if lower in self._others else exact

    def _update(self) -> None:
        version = self._live.version
        keys = set(self._live.rows)
        others = self._others.copy()
        for key in PacedList(keys ^ self._known):
            if isinstance(key, str) and key != (lower := key.lower()):
                spellings = {key}.symmetric_difference(others.pop(lower, ()))  # adds or removes the key
                if spellings:
                    others[lower] = sorted(spellings)
        self._others = others
        self._known = keys
        self._version = version


class _Watched:
    """Base class of the objects that present one watch's rows to the DNS resolver."""

    def __init__(self, live: WatchedRows[Any]) -> None:
        self._live = live
        self._version = -1  # the watch's version at the last refresh

    @property
    def is_ready(self) -> bool:
        return _is_usable(self._live)

    @property
    def age_s(self) -> float:
        return self._live.age_s

    async def ready(self, timeout_s: float) -> bool:
        """Wait for the first result, and return whether it arrived in time. Return False if the token is refused."""
        try:
            return await self._live.ready(timeout_s) and _is_usable(self._live)
        except RostraError:
            return _is_usable(self._live)

    def on_change(self, callback: Callable[[], None]) -> Callable[[], None]:
        return self._live.on_change(callback)


class _Nodes(_Watched):
    def __init__(self, live: WatchedRows[Any], place: Place) -> None:
        super().__init__(live)
        self._place = place
        self._spelling = _Spelling(live)
        self._by_address: dict[bytes, str] = {}
        self._addresses: list[tuple[int, bytes]] = []  # sorted (length, address) pairs; built lazily
        self._above: set[str] = set()  # parent domains: "b.c" and "c" for a node "a.b.c"

    def get(self, name: str) -> Node | None:
        found = self._spelling.all_of(name)
        if not found or found[0] not in self._live.rows:  # it may have left while the index was built
            return None
        row = read_row(NodeRow, self._live.rows[found[0]])
        address = row.address
        tagged = row.tagged_addresses
        if self._place.is_translated:
            address = wan_address(row.address, row.tagged_addresses)
            tagged = _wan_ips(row.address, row.tagged_addresses)
        return Node(row.name, self._place.of(row), address, row.meta, tagged)

    def has_below(self, name: str) -> bool:
        self._update()
        return name in self._above

    def _update(self) -> None:
        version = self._live.version
        if self._version == version:
            return
        by_address = {}
        above = set()
        for _, row in paced_items(self._live.rows):
            node = read_row(NodeRow, row)
            name = by_address[pack_address(node.address)] = node.name.lower()
            while "." in name:
                name = name.partition(".")[2]
                above.add(name)
        self._by_address = by_address
        self._addresses = []
        self._above = above
        self._version = version

    def by_address(self, ip: bytes) -> Node | None:
        self._update()
        name = self._by_address.get(ip)
        return self.get(name) if name else None

    def within(self, subnet: Subnet) -> str:
        """Return the name of the node with the lowest address in the subnet, or "" if there is none."""
        self._update()
        names = self._by_address
        addresses = self._addresses or sorted((len(ip), ip) for ip, _ in paced_items(names))
        if names is self._by_address:
            self._addresses = addresses
        size = len(subnet.ip)
        number = int.from_bytes(subnet.ip, "big")
        rest = (1 << 8 * size - subnet.bits) - 1
        at = bisect_left(addresses, (size, (number & ~rest).to_bytes(size, "big")))
        is_there = at < len(addresses) and addresses[at] <= (size, (number | rest).to_bytes(size, "big"))
        return names[addresses[at][1]] if is_there else ""


class _Addresses(_Watched):
    """Maps instance addresses to services. If several share an address, the first by name wins."""

    def __init__(self, live: WatchedRows[Any]) -> None:
        super().__init__(live)
        self._by_address: dict[bytes | str, str] = {}  # keys: IPv6 packed, IPv4 as text

    def service_at(self, ip: bytes) -> str:
        if self._version != (version := self._live.version):
            found: dict[bytes | str, str] = {}
            for _, (address, name) in paced_items(self._live.rows):
                key = pack_address(address) if ":" in address else address
                if key not in found or name < found[key]:
                    found[key] = name
            self._by_address = found
            self._version = version
        return self._by_address.get(ip if len(ip) == 16 else socket.inet_ntoa(ip), "").lower()


class _Queries(_Watched):
    """The prepared queries, as the DNS resolver looks them up."""

    def __init__(
        self, results: Watches, node: str, token: str, nodes: Callable[[], _Nodes], peers: Callable[[], Sequence[str]]
    ) -> None:
        super().__init__(results.live(QueriesToRun(), token=token))
        self._results = results
        self._node = node
        self._token = token
        self._nodes = nodes
        self._peers = peers
        self._distances_of = -1
        self._distances = dict[str, Nearness]()

    def find(self, name: str, client: Subnet | None = None) -> PreparedQuery | None:
        try:
            row = definitions_in(self._live).find(name)
        except BadRequest:  # the id of a template
            return None
        return None if row is None else _Query(row, lambda node: self._nearness(node, client), self._peers)

    def has_below(self, name: str) -> bool:
        return name in definitions_in(self._live).dotted_suffixes

    def _nearness(self, node: str, client: Subnet | None) -> Nearness:
        """Return the estimated round-trip times from `node` to the other nodes.

        No times are known until the network coordinates have loaded.

        If `node` is `_ip`, times are measured from a node in the DNS client's subnet. If the client's address is
        unknown or is a loopback address, they are measured from the agent's own node.
        """
        coordinates = self._results.live(Coordinates(), token=self._token)
        if self._distances_of != (version := coordinates.version) or len(self._distances) >= ORIGINS_MAX:
            self._distances_of = version
            self._distances = {}
        if node == CLIENTS_NODE and client is not None and not ipaddress.ip_address(client.ip).is_loopback:
            node = self._nodes().within(client)
        elif node in (OWN_NODE, CLIENTS_NODE):
            node = self._node
        near = self._distances.get(node) or Nearness(node, coordinates.rows)
        if near:  # cache it: computing the distances is the slowest part of a response
            self._distances[node] = near
        return near


class _Query:
    """One prepared query, with its template rendered."""

    def __init__(self, row: QueryRow, nearness: Callable[[str], Nearness], peers: Callable[[], Sequence[str]]) -> None:
        self.service = row.service.lower()
        self.is_connect = row.connect
        self.is_ordered = bool(row.near)
        self.is_for_client = row.near == CLIENTS_NODE
        self.ttl_s = _ttl_s(row.dns_ttl)
        self.has_failover = bool(row.nearest_datacenters or row.datacenters)
        self._row = row
        self._nearness = nearness
        self._peers = peers

    def failover(self, others: Sequence[str]) -> Sequence[str]:
        return failover_order(self._row, others, self._peers())

    def choose(self, instances: Sequence[Instance]) -> Sequence[Instance]:
        chooses = chooser(self._row)
        chosen = PacedList([instance for instance in instances if chooses(instance.row)])
        if not self.is_ordered:
            return chosen
        near = self._nearness(self._row.near) or None
        ranked: list[tuple[float, float, int]] = []
        for at, instance in enumerate(chosen):  # unlike a sort, this loop can pause
            distance_s = 0.0 if near is None else near.to_s(instance.node)
            insort(ranked, (distance_s, random.random(), at))  # noqa: S311 - spreads load, guards nothing
        return PacedList([chosen[at] for _, _, at in PacedList(ranked)])


def _ttl_s(text: str) -> int | None:
    """Return the query's DNS TTL in seconds, or None if it is absent or invalid."""
    try:
        return min(max(0, parse_duration(text) // SECOND), 2**31 - 1) if text else None
    except ValueError:
        return None


class _Service(_Watched):
    """One service's instances, converted for the DNS resolver."""

    def __init__(self, live: WatchedRows[Any], place: Place) -> None:
        super().__init__(live)
        self._place = place
        self._made: dict[Key, Instance] = {}
        self._instances: list[Instance] = []

    def instances(self) -> Sequence[Instance]:
        if self._version != (version := self._live.version):
            old = self._made
            self._made = made = {
                key: old[key] if key in old and old[key].row is row else make_instance(row, self._place)
                for key, row in paced_items(self._live.rows)
            }
            self._instances = (list if len(made) <= SLICE_ROWS else PacedList)(made.values())
            self._version = version
        return self._instances


def make_instance(row: Row, place: Place) -> Instance:
    """Build an instance from a row of `health.service`: (node, service, checks of both)."""
    node = read_row(NodeRow, row[0])
    service = read_row(ServiceRow, row[1])
    tagged: Mapping[str, object] = tagged_addresses(service) if service.address else node.tagged_addresses
    if place.is_translated:
        lan = service.address or node.address
        wan = wan_service(row[1])
        tagged = _wan_ips(lan, tagged_addresses(service) if wan.address else node.tagged_addresses)
        # As in Consul, the SRV target of a translated node is its address and not its name.
        address = wan.address or wan_address(node.address, node.tagged_addresses)
        service = wan._replace(address=address if wan.address or address != lan else "")
    if not place.datacenter:  # as in Consul, the SRV target of a peer's instance is always its address
        service = service._replace(address=service.address or node.address)
    statuses: list[str] = []
    is_held = False
    for check in row[2]:
        statuses.append(check[_STATUS_AT])
        is_held |= GUARDED in check[_DEFINITION_AT]
    return Instance(
        node.name,
        place.of(node),
        node.address,
        address=service.address,
        port=service.port,
        ports=_named_ports(service) if service.ports else _NO_PORTS,
        tags=service.tags,
        status=worst_status(statuses),
        status_by_tag=_statuses_by_tag(row, service.tags) if is_held else _NO_STATUSES,
        weight_passing=service.weight_passing,
        weight_warning=service.weight_warning,
        row=row,
        ipv4=tagged.get("lan_ipv4"),
        ipv6=tagged.get("lan_ipv6"),
    )


def _statuses_by_tag(row: Row, tags: Sequence[str]) -> dict[str, Status]:
    """Return the status that a lookup of each tag sees of an instance that the health guard holds."""
    return {tag: worst_status(check[_STATUS_AT] for check in seen_by(tag, row)[2]) for tag in map(str.lower, tags)}


def _named_ports(service: ServiceRow) -> dict[str, int]:
    """Return an instance's named ports, skipping invalid ones: the servers store this map without validating it."""
    pairs = ((one.get("name"), one.get("port")) for one in service.ports)
    return {name.lower(): port for name, port in pairs if type(name) is str and type(port) is int and 0 < port <= 65535}


_NO_STATUSES: dict[str, Status] = {}
_NO_PORTS: dict[str, int] = {}
_DEFINITION_AT = CheckRow._fields.index("definition")
_STATUS_AT = CheckRow._fields.index("status")
