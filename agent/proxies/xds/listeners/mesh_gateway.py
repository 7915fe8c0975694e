"""Compile a mesh gateway's routes for an Envoy that the user or a scheduler starts. It gets no certificates.

The listener has one named filter chain for each server name and for each linked site. A `filter_chain_matcher` selects
among them, because changing it drains no connection, whereas changing a chain's own match does. Envoy counts
the names that select no chain as `no_filter_chain_match`.
"""

import re
from collections.abc import Callable, Iterator
from ipaddress import ip_network

from rostra.agent.proxies.xds import defaults, shapes
from rostra.agent.proxies.xds.chain_matchers import SERVER_NAME, SOURCE, by_pattern, use
from rostra.agent.proxies.xds.protections import Protective, protective
from rostra.agent.proxies.xds.shapes import Compiled, extension, some
from rostra.agent.proxies.xds.upstreams import attempts, clusters, remote
from rostra.connect_proxy.gateway.liveness import KEEPALIVE
from rostra.connect_proxy.gateway.snapshot import SERVICES, SITE, GatewaySnapshot
from rostra.connect_proxy.snapshot import PORT_SUFFIX, Address, Endpoint
from rostra.mesh.fields import Json
from rostra.wire.conventions.link_routing import LINK_REQUEST_NAME, LINK_SUFFIX
from rostra.wire.values.durations import MILLISECOND

_SERVERS = "servers"

#: Pairs of a server name, or of a site's trust domain, and a cluster.
_Chains = tuple[tuple[str, str], ...]


def parts(gateway: GatewaySnapshot) -> Iterator[tuple[str, Callable[..., object], tuple[object, ...]]]:
    """Yield the parts of a gateway's resources, as `agent/proxies/xds/resources.py` compiles them."""
    names = list[tuple[str, str]]()
    sites = list[tuple[str, str]]()
    used = dict[str, tuple[Endpoint, ...]]()
    for route in gateway.routes:
        if route.kind == SITE:
            sites.append((route.suffix, f"site~{route.site}"))
            used[f"site~{route.site}"] = route.endpoints
        exported = frozenset(route.exported)
        for key, destination in gateway.destinations.items() if route.kind == SERVICES else ():
            if "*" in exported or destination.service in exported:
                labels, _, port_name = key.partition(" ")
                cluster = "service~" + key.replace(" ", "~")
                names.append((".".join(filter(None, (labels, route.suffix, port_name))), cluster))
                used[cluster] = destination.endpoints
    for cluster, endpoints in used.items():
        yield f"the cluster {cluster}", _add_cluster, (cluster, endpoints, gateway.connect_timeout_ms)
    yield "the servers", _add_servers, (gateway.servers, gateway.connect_timeout_ms)
    yield "the gateway", _add_listeners, (gateway.listeners, tuple(names), tuple(sites), gateway.local_sources)


def _add_cluster(compiled: Compiled, name: str, endpoints: tuple[Endpoint, ...], timeout_ms: int) -> None:
    plan = attempts.WITHIN_SITE
    settings = plan.of_cluster(timeout_ms * MILLISECOND, is_default=False) | {"lb_policy": "ROUND_ROBIN"}
    settings |= remote.KEEPALIVE | defaults.unlimited() | defaults.application_pool("tcp", {})
    clusters.add_cluster(compiled, name, (endpoints,), settings | _ejection(), plan, ejects=True)


def _add_servers(compiled: Compiled, servers: tuple[Endpoint, ...], timeout_ms: int) -> None:
    """Add the cluster for other sites' links. A header tells the server where a connection comes from."""
    _add_cluster(compiled, _SERVERS, servers, timeout_ms)
    plain = extension("transport_sockets.raw_buffer.v3.RawBuffer")
    message = "transport_sockets.proxy_protocol.v3.ProxyProtocolUpstreamTransport"
    transport = extension(message, config={"version": "V1"}, transport_socket=plain)
    compiled.resources[shapes.CLUSTERS, compiled.own.scope + _SERVERS][Protective("transport_socket")] = transport


def _ejection() -> Json:
    """Return settings that avoid an endpoint after one failed connect, unless all endpoints have failed."""
    outliers = {"consecutive_5xx": 1, "max_ejection_percent": 100, "base_ejection_time": "5s", "interval": "1s"}
    panic = {"healthy_panic_threshold": {"value": 1}, "update_merge_window": "0s"}
    return {"outlier_detection": outliers | {"max_ejection_time": "30s"}, "common_lb_config": panic}


def _add_listeners(
    compiled: Compiled, binds: tuple[Address, ...], names: _Chains, sites: _Chains, local_sources: tuple[str, ...]
) -> None:
    def chain(name: str, cluster: str) -> Json:
        stat = compiled.own.stat("mesh_gateway_" + cluster.partition("~")[0])
        relay = shapes.tcp_proxy(stat, compiled.own.scope + cluster, **attempts.WITHIN_SITE.of_filter())
        return {"name": name, "filters": [relay]}

    of_links = by_pattern(rf".+{re.escape(LINK_SUFFIX)}|{re.escape(LINK_REQUEST_NAME)}", _SERVERS)
    matcher: Json = {"matcher_list": {"matchers": [of_links]}}
    matcher |= some(on_no_match=sites and {"matcher": _to_sites(sites, local_sources)})
    if names:
        tree = {"input": SERVER_NAME, "exact_match_map": {"map": {name: use(name) for name, _ in names}}}
        matcher = {"matcher_tree": tree, "on_no_match": {"matcher": matcher}}
    chains = [chain(*pair) for pair in (*names, *sites, (_SERVERS, _SERVERS))]
    for at in binds:
        compiled.listener(
            "default",
            at,
            chains,
            binds,
            filter_chain_matcher=matcher,
            listener_filters=[extension("filters.listener.tls_inspector.v3.TlsInspector")],
            listener_filters_timeout="10s",
            socket_options=[{"level": level, "name": name, "int_value": value} for level, name, value in KEEPALIVE],
        )


def _to_sites(sites: _Chains, local_sources: tuple[str, ...]) -> Json:
    """Return a matcher that selects a site by its trust domain, for clients of this site only."""

    def by_name(suffix: str) -> Json:
        return by_pattern(rf".+\.{re.escape(suffix)}(?:\.[^.]+{re.escape(PORT_SUFFIX)})?", suffix)

    networks = [ip_network(source, strict=False) for source in local_sources]
    ranges = [{"address_prefix": str(one.network_address), "prefix_len": one.prefixlen} for one in networks]
    by_site = {"matcher": {"matcher_list": {"matchers": [by_name(suffix) for suffix, _ in sites]}}}
    local = {"@type": "type.googleapis.com/xds.type.matcher.v3.IPMatcher"}
    from_here = protective(ranges=ranges) | {"on_match": by_site}
    custom = {"name": "local", "typed_config": local | {"range_matchers": [from_here]}}
    return {"matcher_tree": {"input": SOURCE, "custom_match": custom}}
