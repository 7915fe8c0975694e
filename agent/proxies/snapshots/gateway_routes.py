"""Compute where a mesh gateway sends each server name, for both the built-in gateway and Envoy.

`destinations` covers this site's services with a fixed number of watches. `routes` adds one watch for each linked site.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import lru_cache
from ipaddress import ip_address
from itertools import chain, zip_longest
from typing import NamedTuple

from rostra.agent.cluster.interface import Key, Row
from rostra.agent.proxies.snapshots.gateway_endpoints import gateway_of
from rostra.agent.proxies.snapshots.site_access import sites_of
from rostra.agent.proxies.snapshots.subsets import Subset
from rostra.agent.proxies.snapshots.switchover import Standing, StandingIn, switchover_of
from rostra.agent.proxies.snapshots.upstreams import entries_in
from rostra.agent.proxies.snapshots.watch_set import WatchSet
from rostra.connect_proxy.gateway.snapshot import (
    HOST_NAMES_MAX,
    NAMES_MAX,
    SERVICES,
    SITE,
    Destination,
    Route,
    destination_key,
)
from rostra.connect_proxy.snapshot import ENDPOINTS_MAX, NAME_CHARS_MAX, Endpoint, port_server_name
from rostra.mesh.gateways import TERMINATING
from rostra.mesh.kinds.routing import CLOSE_STALE
from rostra.mesh.server_names import external_name, internal_name
from rostra.server.state.discovery.catalog import BARE_SERVICE_NAMES, Nodes, mesh_destination
from rostra.server.state.engine.rows import NodeRow, ServiceRow, read_row
from rostra.server.state.federation.exports import NEVER_EXPORTED
from rostra.server.state.federation.imported import ImportedGateways
from rostra.server.state.federation.mesh_gateway import MeshGateways, MeshInstances, SiteExports, SiteExportsRow
from rostra.server.state.mesh.config_entry import ConfigEntries
from rostra.wire.conventions.mesh_rule import DEFAULT_RULE, MeshRule
from rostra.wire.values.address import is_address

#: The limit on the size of a gateway's destinations as JSON, which must fit into a snapshot with its other parts.
DESTINATIONS_BYTES_MAX = 6 << 20
#: The limit on the gateways of one linked site, so that no site can make the snapshot too large to be loaded.
SITE_GATEWAYS_MAX = 64
_LOOPBACK = ("127.0.0.0/8", "::1")
_UNNAMED = ("", "")
_is_address = lru_cache(maxsize=65_536)(is_address)


class Destinations(NamedTuple):
    """This site's destinations by `destination_key`, how many services did not fit, and its instances' addresses."""

    by_key: dict[str, Destination]
    left_out: int
    addresses: frozenset[str]


class _Place(NamedTuple):
    """An instance in one subset. An endpoint is None if the instance does not serve there."""

    preferred: Endpoint | None
    usable: Endpoint | None
    standing: tuple[Endpoint, Standing] | None  # only with `CloseStaleConnections`

    @classmethod
    def of(cls, row: Row, subset: Subset, closes_stale: bool = False) -> _Place:
        standing = StandingIn(subset)(row) if closes_stale else None
        if not subset.selects(row):
            return cls(None, None, standing)
        preferred = subset.endpoint(row)
        return cls(preferred, preferred or replace(subset, rule=subset.rule.lenient).endpoint(row), standing)


class _Member(NamedTuple):
    """One instance. `name` is its service in lower case, or the name of its terminating gateway."""

    name: str
    is_terminating: bool
    node: str
    address: str
    #: By subset and named port.
    places: dict[tuple[str, str], _Place]


@dataclass(frozen=True)
class _Members:
    """A callable that converts a row of `MeshInstances`. It is equal to another one while the subsets are equal."""

    subsets: Mapping[str, Mapping[str, Subset]]  # by service and name
    rule: MeshRule
    closing: frozenset[str]  # the services with `CloseStaleConnections`

    def __hash__(self) -> int:
        return len(self.subsets)

    def __call__(self, row: Row) -> _Member | None:
        service = read_row(ServiceRow, row[1])
        address = _canonical(service.address)
        if service.kind == TERMINATING:
            return _Member(
                service.name.lower(), True, service.node, address, {_UNNAMED: _Place.of(row, Subset(rule=self.rule))}
            )
        name = mesh_destination(service).lower()
        try:
            named = [port_server_name(one["name"]) for one in (service.proxy or {}).get("local_service_ports", ())]
        except TypeError, KeyError, AttributeError:  # a hostile agent can register a row of any shape
            return None
        places = {
            (subset_name, port): _Place.of(row, subset, name in self.closing)
            for subset_name, subset in {"": Subset(rule=self.rule), **self.subsets.get(name, {})}.items()
            for port in ("", *named)
        }
        return _Member(name, False, service.node, address, places)


def destinations(watched: WatchSet, previous: Mapping[str, Destination], rule: MeshRule = DEFAULT_RULE) -> Destinations:
    """Return this site's destinations. Unchanged ones are the objects in `previous`. Call this within `gather`."""
    resolvers = entries_in(watched.rows(ConfigEntries("service-resolver")))
    subsets = {
        name: {subset.lower(): Subset.of(given, rule) for subset, given in entry["Subsets"].items()}
        for (_, name), entry in resolvers.items()
        if "Subsets" in entry
    }
    closing = frozenset(name for (_, name), entry in resolvers.items() if CLOSE_STALE in entry)
    members = watched.each(MeshInstances(), _Members(subsets, rule, closing))
    closing = frozenset() if closing and watched.is_restored else closing
    inside: dict[str, dict[tuple[str, str], list[_Place]]] = {}
    terminating: dict[str, dict[tuple[str, str], list[_Place]]] = {}
    for member in members:
        its = (terminating if member.is_terminating else inside).setdefault(member.name, {})
        for variant, place in member.places.items():
            its.setdefault(variant, []).append(place)
    for service, places in _outside(watched, terminating).items():  # such a gateway applies subsets itself
        inside.setdefault(service, {(subset, ""): places for subset in ("", *subsets.get(service, ()))})
    found = dict[str, Destination]()
    room = DESTINATIONS_BYTES_MAX
    left_out = 0
    for service, variants in inside.items():
        if service == NEVER_EXPORTED or not (service.isascii() and service.isprintable()) or len(service) > 200:
            continue  # no server name can name it
        chosen = {variant: _choose(those, rule, service in closing) for variant, those in variants.items()}
        size = sum(2 * len(service) + 150 + sum(len(e.address) + 44 for e in chain(*both)) for both in chosen.values())
        if size > room:
            left_out += 1
            continue
        room -= size
        for (subset, port), (kept, stale) in chosen.items():
            labels = f"{subset}.{service}" if subset else service
            if subset and labels in inside:
                continue  # a service of that name comes first
            key = destination_key(labels, port)
            known = previous.get(key)
            is_same = known is not None and (known.service, known.endpoints, known.stale) == (service, kept, stale)
            found[key] = known if known is not None and is_same else Destination(service, kept, stale)
    return Destinations(found, left_out, frozenset(member.address for member in members if member.address))


def _choose(
    places: list[_Place], rule: MeshRule, closes_stale: bool
) -> tuple[tuple[Endpoint, ...], tuple[Endpoint, ...]]:
    """Return the endpoints of one destination, and its stale instances."""
    serving = rule.choose(lambda rule: [one.usable if rule.accepts_warning else one.preferred for one in places])
    stale = switchover_of([("", (one.standing for one in places if one.standing))]).listed if closes_stale else ()
    return tuple(filter(None, serving))[:ENDPOINTS_MAX], stale


def _outside(
    watched: WatchSet, gateways: Mapping[str, Mapping[tuple[str, str], list[_Place]]]
) -> dict[str, list[_Place]]:
    """Return the instances of the terminating gateways that lead to each service."""
    found: dict[str, list[_Place]] = {}
    for (_, gateway), entry in entries_in(watched.rows(ConfigEntries(TERMINATING))).items() if gateways else ():
        names = {service["Name"].lower() for service in entry.get("Services", ())}
        if "*" in names:
            names = names - {"*"} | {str(name).lower() for name in watched.rows(BARE_SERVICE_NAMES)}
        for name in sorted(names) if gateway in gateways else ():
            found.setdefault(name, []).extend(gateways[gateway][_UNNAMED])
    return found


def routes(watched: WatchSet, datacenter: str, trust_domain: str) -> tuple[Route, ...]:
    """Return the routes to this site's services and to other sites. Call this within `watched.gather`."""
    sites = sites_of(watched)
    ours = {at for one in watched.each(MeshGateways(), gateway_of) for at in (one.lan, one.wan)} if sites else set()

    def gateways_of(site: str) -> tuple[Endpoint, ...]:
        theirs = watched.each(ImportedGateways(site), _wan_endpoint)
        return tuple(one for one in theirs if one not in ours)[:SITE_GATEWAYS_MAX]  # one of ours would make a loop

    to_sites = (Route(site.trust_domain.lower(), SITE, site.name, gateways_of(site.name)) for site in sites)
    exports = {**watched.rows(SiteExports(targets=True)), **watched.rows(SiteExports())}
    return (*_to_services(exports, datacenter, trust_domain), *to_sites)


def _to_services(rows: Mapping[Key, Row], datacenter: str, trust_domain: str) -> Iterator[Route]:
    """Yield the routes to this site's services.

    A server name proves nothing, so a peer could send the names that are meant for federated datacenters. A site whose
    links are all peers therefore has no route for those.
    """
    links = [read_row(SiteExportsRow, row) for key, row in sorted(rows.items(), key=str) if isinstance(key, str)]
    if not links or any(link.is_datacenter for link in links):
        yield Route(_suffix(internal_name("", "", datacenter, trust_domain)), SERVICES, exported=("*",))
    for link in links:
        names = {*link.names, *(target for name in link.names for target in rows.get(("targets", name), ()))}
        exported = tuple(sorted(one for one in names if len(one) <= NAME_CHARS_MAX and one.isprintable()))
        if exported or not link.is_datacenter:
            suffix = _suffix(external_name("", "", link.site, trust_domain))
            yield Route(suffix, SERVICES, link.site, exported=exported[:NAMES_MAX])


def _suffix(server_name: str) -> str:
    return server_name.removeprefix(".").lower()


def _wan_endpoint(row: Row) -> Endpoint | None:
    gateway = gateway_of(row)
    return gateway.wan if gateway is not None and gateway.is_healthy and not gateway.dials_out else None


def host_names(local: Iterable[Endpoint], of_sites: Iterable[Iterable[Endpoint]]) -> tuple[str, ...]:
    """Return the host names to resolve: those of this site's endpoints, and then one of each linked site in turn."""

    def names_in(endpoints: Iterable[Endpoint]) -> Iterator[str]:
        return (one.address for one in endpoints if not _is_address(one.address))

    in_turn = filter(None, chain.from_iterable(zip_longest(*map(names_in, of_sites))))
    return tuple(dict.fromkeys(chain(names_in(local), in_turn)))[:HOST_NAMES_MAX]


def local_sources(watched: WatchSet, of_instances: frozenset[str]) -> tuple[str, ...]:
    """Return loopback and the addresses of this site's nodes and mesh instances. Call this within `watched.gather`."""
    of_nodes = (address for addresses in watched.each(Nodes(), _addresses_of) for address in addresses)
    return (*_LOOPBACK, *sorted(of_instances.union(of_nodes) - {""}))[:NAMES_MAX]


def _addresses_of(row: Row) -> tuple[str, ...]:
    node = read_row(NodeRow, row)
    lan = (address for tag, address in node.tagged_addresses.items() if tag.startswith("lan"))
    return tuple(map(_canonical, (node.address, *lan)))


def _canonical(address: str) -> str:
    """Return an IP address as a socket reports it, or "" for anything else."""
    with suppress(ValueError):
        return str(ip_address(address)).partition("%")[0]
    return ""
