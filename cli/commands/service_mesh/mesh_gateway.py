"""Test traffic for gateways in `rostra mesh check`.

The requests are derived from the listeners, routes and clusters that the gateway's Envoy has received.
"""

from collections.abc import Iterator
from ipaddress import ip_address, ip_network

from rostra.cli.api import Json
from rostra.cli.command import Call
from rostra.cli.commands.service_mesh import mesh_probes
from rostra.cli.commands.service_mesh.mesh_causes import explained
from rostra.cli.commands.service_mesh.mesh_probes import Listener, Request
from rostra.cli.commands.service_mesh.proxy import PREFLIGHT_ROUTE, short_name
from rostra.cli.diagnosis import FAIL, NOTE, SKIP, Result
from rostra.wire.values.shell import shell_words

#: One run sends at most this many requests and handshakes to a gateway.
PROBES_MAX = 32
#: Replaces the wildcard in a host name.
_ANY_LABEL = "mesh-check"


def probe(
    call: Call, proxy: Json, resources: Json, protocols: dict[str, str], only: bool, roots_pem: str
) -> Iterator[Result]:
    """Test every listener of a gateway.

    `protocols` has the protocol of each service behind the gateway, by lowercase name. If the flag `only` is true,
    routes to other services are not tested.
    """
    services = set(protocols)
    is_supervised = "envoy" in proxy["Engines"]
    planned = [
        (Listener(at["address"], at["port_value"], is_supervised=is_supervised), request, service)
        for listener in resources["listeners"]
        if (at := listener["address"].get("socket_address"))
        for request, service in _requests(listener, resources, call["path"], services)
        if not only or service.lower() in services
    ]
    if not planned:
        fix = (
            "add a listener and a route, and see"
            f" `rostra config read -kind {shell_words(proxy['Kind'])} -name {shell_words(proxy['Service'])}`"
        )
        yield Result(FAIL, "listeners", "the gateway has no listener with a route to test", fix)
    for at, request, service in planned[:PROBES_MAX]:
        name = f"listener {at.port}" + f" to {service}" * bool(service)
        if proxy["Kind"] == "terminating-gateway":
            if service.lower() in services and not _has_endpoints(resources, service):
                fix = f"register it, or see `rostra explain service {shell_words(service)}`"
                yield Result(FAIL, f"endpoints of {service}", f"no healthy instance of {service}", fix)
            identity = service if service.lower() in services else ""  # unknown for a subset behind a wildcard
            result = mesh_probes.mesh_handshake(name, at, roots_pem, identity, request.host)
            yield from explained(call, proxy["ID"], result, [service])
        elif not service:
            fix = "add a route for it; `rostra config read` shows why a route is not bound, under Status"
            yield Result(FAIL, name, f"{at} has no route to a service", fix)
        elif _refuses(resources, at):
            yield mesh_probes.refused_host(name, at)
        else:
            sent = request._replace(protocol=protocols.get(service.lower(), "http"))
            yield from explained(call, proxy["ID"], mesh_probes.send(name, at, sent, service), [service], sent)
    if proxy["Kind"] == "terminating-gateway":
        yield Result(
            NOTE, "services", "only a caller can send a request through; run `rostra mesh check CALLER SERVICE`"
        )
    if len(planned) > PROBES_MAX:
        why = f"{len(planned) - PROBES_MAX} routes were not tested; the limit is {PROBES_MAX}"
        yield Result(SKIP, "listeners", why, "name an UPSTREAM to test only its routes")


def _refuses(resources: Json, at: Listener) -> bool:
    """Return whether the `ClientNetworks` of a listener's tcp-route refuse the connections of this host."""
    own = (
        one for one in resources["listeners"] if one["address"].get("socket_address", {}).get("port_value") == at.port
    )
    ranges = [found for one in own for chain in one.get("filter_chains", ()) for found in _refused_by(chain)]
    source = mesh_probes.source_of(at) if ranges else ""
    networks = (ip_network((one["address_prefix"], one["prefix_len"])) for one in ranges)
    return bool(source) and any(ip_address(source) in one for one in networks)


def _refused_by(chain: Json) -> list[Json]:
    """Return the client addresses whose connections a filter chain closes."""
    return list(chain.get("filter_chain_match", {}).get("source_prefix_ranges", ()))


def _has_endpoints(resources: Json, service: str) -> bool:
    assignments = [*resources["endpoints"], *(one.get("load_assignment", {}) for one in resources["clusters"])]
    own = [one for one in assignments if short_name(one.get("cluster_name", "")).lower() == service.lower()]
    return not own or any(group.get("lb_endpoints") for one in own for group in one.get("endpoints", ()))


def _requests(listener: Json, resources: Json, path: str, services: set[str]) -> list[tuple[Request, str]]:
    """Return a (request, service) pair for each host and destination service of a listener.

    A listener without routes gives a single pair, whose service is "".
    """
    chains = [chain for chain in listener.get("filter_chains", ()) if not _refused_by(chain)]
    found = dict[tuple[str, str], Request]()
    uses_tls = any("transport_socket" in chain for chain in chains)
    awaits_header = any(one["name"].endswith(".proxy_protocol") for one in listener.get("listener_filters", ()))
    redirects = False
    timeouts = {one["name"]: float(one.get("connect_timeout", "5s").rstrip("s")) for one in resources["clusters"]}
    tables = {one["name"]: one for one in resources["routes"]}
    if listener.get("traffic_direction") == "INBOUND":  # a terminating gateway tells its services apart by SNI
        names = [name for chain in chains for name in chain.get("filter_chain_match", {}).get("server_names", ())]
        return [(Request(host=name), _service_in(name, services)) for name in names]
    for settings in (one.get("typed_config", {}) for chain in chains for one in chain.get("filters", ())):
        for cluster in _clusters(settings)[:1]:
            request = Request(uses_tls=uses_tls, connect_timeout_s=timeouts.get(cluster, 5.0))
            found["", _service_in(cluster, services)] = request._replace(sends_proxy_header=awaits_header)
        for host in tables.get(settings.get("rds", {}).get("route_config_name"), {}).get("virtual_hosts", ()):
            name = host["domains"][0].replace("*", _ANY_LABEL)
            redirects |= any("redirect" in route for route in host["routes"])
            for target, cluster in _paths(host["routes"], path):
                found.setdefault((name, _service_in(cluster, services)), Request(target, bool(path), name, uses_tls))
    if redirects and not uses_tls:
        return [(Request("/"), "HTTPS")]
    return [(request, service) for (_, service), request in found.items()] or [(Request(), "")]


def _paths(routes: list[Json], chosen: str) -> list[tuple[str, str]]:
    """Return the request paths to test, each with the cluster that it is routed to.

    If the user has given a path (`chosen`), only that path is returned. Otherwise the paths are the route prefixes that
    have no header or query condition, shortest first, or "/" if there are none. Exact-path routes are left out, because
    requesting such a path may trigger an action.
    """
    routes = [one for one in routes if one.get("name") != PREFLIGHT_ROUTE]
    forwarding = [(one["match"], cluster) for one in routes for cluster in _clusters(one.get("route", {}))[:1]]
    plain = [(m["prefix"], c) for m, c in forwarding if "prefix" in m and not {"headers", "query_parameters"} & {*m}]
    if plain and not chosen:
        return sorted(plain, key=lambda pair: len(pair[0]))
    fitting = [c for prefix, c in plain if chosen.startswith(prefix)] or [c for _, c in forwarding]
    return [(chosen or "/", cluster) for cluster in fitting[:1]]


def _clusters(action: Json) -> list[str]:
    weighted = [one["name"] for one in action.get("weighted_clusters", {}).get("clusters", ())]
    return [action["cluster"]] if "cluster" in action else weighted


def _service_in(cluster: str, services: set[str]) -> str:
    """Return the service in a cluster name, `[SUBSET.]SERVICE.default…`. Service names may contain dots."""
    name = short_name(cluster)
    without_subset = name.partition(".")[2]
    return without_subset if name.lower() not in services and without_subset.lower() in services else name
