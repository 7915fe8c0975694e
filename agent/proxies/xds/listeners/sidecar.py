"""Compile a sidecar's listeners: the public one, exposed paths, one per upstream, and the transparent proxy's."""

import re
from collections.abc import Callable, Iterator, Mapping
from typing import Any

from rostra.agent.proxies.xds import defaults, shapes, spellings, tls
from rostra.agent.proxies.xds.authorization import rbac
from rostra.agent.proxies.xds.chain_matchers import selecting
from rostra.agent.proxies.xds.filters import application_probe
from rostra.agent.proxies.xds.listeners import inbound
from rostra.agent.proxies.xds.observability import flows
from rostra.agent.proxies.xds.protections import of_hatch, protective
from rostra.agent.proxies.xds.shapes import CLUSTERS, LISTENERS, ROUTES, UNSENT, Compiled, duration, extension
from rostra.agent.proxies.xds.traffic import Inbound, Outbound
from rostra.agent.proxies.xds.upstreams import attempts, clusters, connection_limit, routes
from rostra.connect_proxy.snapshot import CONNECT_TIMEOUT_MS, PORT_SUFFIX, Address, Endpoint, NamedPort
from rostra.mesh import virtual
from rostra.mesh.entries import GLOBAL
from rostra.mesh.fields import Json
from rostra.wire.conventions.refused_traffic import Problem
from rostra.wire.values.address import is_address
from rostra.wire.values.durations import MILLISECOND

_ORIGINAL = [extension("filters.listener.original_dst.v3.OriginalDst")]
_PLAIN = {"transport_protocol": "raw_buffer"}


def add_public(
    compiled: Compiled,
    own: Inbound,
    at: Address,
    local: Address,
    roots: tuple[str, ...],
    is_redirected: bool,
    ports: tuple[NamedPort, ...] = (),
) -> None:
    config = own.config
    secured = inbound.secured(compiled, own, roots)
    timeout_ns = (config.get("local_connect_timeout_ms") or CONNECT_TIMEOUT_MS) * MILLISECOND
    settings: Json = {"connect_timeout": duration(timeout_ns)}
    settings |= defaults.application_pool(own.protocol, config) | defaults.unlimited()
    known = len(compiled.problems)
    cluster = _add_local(compiled, "local_app", local, settings)
    if not config.keys() & {"envoy_local_cluster_json", "envoy_public_listener_json"}:
        # Envoy may not dial the application.
        compiled.public_refusal = "; ".join(one.text for one in compiled.problems[known:])
    for hatch in config.get("envoy_local_cluster_json", ()):
        compiled.add(CLUSTERS, "local_app", of_hatch(hatch))
    for hatch in config.get("envoy_public_listener_json", ()):
        _add_guarded(compiled, hatch, secured, rbac.of_connections(compiled.own, own))
        return
    action: Json = {"cluster": cluster}
    repeats = None
    if local.path and "envoy_local_cluster_json" not in config:
        # The kernel refuses a non-blocking `connect` while the socket's accept queue is full.
        action["retry_policy"] = attempts.retries_to_socket(timeout_ns)
        repeats = attempts.to_socket(timeout_ns)
    chains = [secured | {"filters": inbound.filters(compiled, own, "public_listener", action, repeats)}]
    for named in ports:
        name = named.server_name.partition(".")[0]
        action = {"cluster": _add_local(compiled, f"local_app_{name}", Address(local.host, named.port), settings)}
        filters = inbound.filters(compiled, own, f"public_listener_{name}", action)
        names = [named.server_name, f"*.{named.server_name}"]  # the second has come through a mesh gateway
        chains.append(secured | {"filter_chain_match": {"server_names": names}, "filters": filters})
    if ports:  # close connections to an unknown named port
        chains.append({"filter_chain_match": {"server_names": ["*" + PORT_SUFFIX]}, "filters": []})
    if (own.entries.get(GLOBAL, {}) | own.entry("service-defaults")).get("MutualTLSMode") == "permissive":
        if is_redirected and local.port not in (0, at.port):
            counted = flows.of_connections(compiled.own, own.service, is_plain=True)
            plain = shapes.tcp_proxy(compiled.own.stat("permissive_public_listener"), cluster, **counted)
            chains.append({"filter_chain_match": {"destination_port": local.port}, "filters": [plain]})
        else:
            text = "MutualTLSMode permissive applies only in transparent mode, for a service with a port"
            compiled.problems.append(Problem(text))
    handshakes = flows.of_handshakes(compiled.own, own.service, has_sites=bool(own.sites))
    more = _balance(config, "inbound") | handshakes | compiled.movable(at)
    applications = {named.server_name: Address(local.host, named.port) for named in ports}
    applications |= {} if "envoy_local_cluster_json" in config else {"*": local}
    refusals = {name: application_probe.refusal(compiled.own, to, own.protocol) for name, to in applications.items()}
    chains, more["filter_chain_matcher"] = selecting(chains, refusals, needs_name="require_sni" in config)
    reads_hello = ports or "require_sni" in config or own.protocol != "tcp"
    inspectors = [*(_ORIGINAL if is_redirected else ()), *(tls.INSPECTOR if reads_hello else ())]
    if reads_hello and is_redirected and local.port not in (0, at.port):  # a plaintext server may speak first
        inspectors[-1] = inspectors[-1] | {"filter_disabled": _port_is(local.port)}
    name = compiled.listener("public_listener", at, chains, [at], listener_filters=inspectors, **more)
    compiled.sources[LISTENERS, name] = f"service-defaults/{own.service}, proxy-defaults/global and the registration"


def add_drained_public(compiled: Compiled, *given: Any) -> None:
    """Add the routes, clusters and secrets of the sidecar's public listener, but not the listener itself.

    Use this while the removed listener drains, so that changes of intentions still apply to its open connections.
    """
    add_public(compiled, *given)
    compiled.drains = True


def _port_is(port: int) -> Json:
    return {"destination_port_range": {"start": port, "end": port + 1}}


def add_exposed(compiled: Compiled, paths: tuple[Json, ...], at: Address, local: Address) -> None:
    """Add a plaintext listener for exposed paths."""
    name = re.sub(r"[^A-Za-z0-9]", "", paths[0]["path"])
    found = []
    for path in paths:
        to = Address(local.host, path["local_path_port"]) if path.get("local_path_port") else local
        protocol = path.get("protocol", "http")
        settings = defaults.application_pool(protocol, {}) | defaults.breakers(defaults.EXPOSED_LIMITS)
        cluster = _add_local(compiled, f"exposed_cluster_{to.port}_{protocol}", to, settings)
        action = {"cluster": cluster, "timeout": "0s"}
        found += [{"match": {"path": one}, "route": action} for one in spellings.uniform(path["path"])]
    stat = f"exposed_path_filter_{name}_{at.port}"
    named = compiled.add(ROUTES, stat, {"virtual_hosts": [routes.host(stat, found)]})
    only = shapes.http_proxy(compiled.own.stat(stat), named, {}, **defaults.for_untrusted({}))
    del only["typed_config"]["upgrade_configs"]  # after an upgrade Envoy would relay requests for any path
    sources = [{"address_prefix": one, "prefix_len": 128 if ":" in one else 32} for one in paths[0].get("sources", ())]
    match = shapes.some(**protective(source_prefix_ranges=sources))
    compiled.listener(f"exposed_path_{name}", at, [{"filters": [only]} | shapes.some(filter_chain_match=match)], [at])


def add_upstream(compiled: Compiled, outbound: Outbound, config: Json) -> None:
    """Add an upstream's clusters and routes, and its listener if it has a local address."""
    name = _id(compiled, outbound)
    if outbound.is_http:
        hosts = [routes.host(name, routes.of_chain(compiled, outbound)) | defaults.retry_buffer(config)]
        compiled.add(ROUTES, name, {"virtual_hosts": hosts, "response_headers_to_remove": [UNSENT]})
    chains = [{"filters": _to_upstream(compiled, outbound, config)}]
    compiled.drains = outbound.drained is not None
    if hatches := outbound.config.get("envoy_listener_json"):
        compiled.add(LISTENERS, hatches[0].get("name", name), of_hatch(hatches[0]))
    elif at := outbound.bind or outbound.drained:
        compiled.listener(name, at, chains, **_balance(outbound.config, "outbound"), **compiled.movable(at))


def add_redirected(compiled: Compiled, at: Address, upstreams: tuple[Outbound, ...], config: Json) -> None:
    """Add the transparent proxy listener, which picks a filter chain by a connection's original destination.

    Destinations that must be refused get a filter chain without filters, which closes the connection.
    """

    def to(network: str, bits: int, *filters: Json) -> Json:
        ranges = [{"address_prefix": network, "prefix_len": bits}]
        return {"filter_chain_match": {"prefix_ranges": ranges}, "filters": list(filters)}

    added = Compiled(compiled.own)  # discarded: `add_upstream` adds the clusters
    chains = [to(one.virtual, 32, *_to_upstream(added, one, config)) for one in upstreams if one.virtual]
    # Refuse loopback: a direct connection to this listener would make Envoy call itself forever.
    chains += [to(virtual.NETWORK, virtual.PREFIX_BITS), to("127.0.0.0", 8), to("::1", 128)]
    if "MeshDestinationsOnly" not in compiled.own.mesh.get("TransparentProxy", {}):
        settings = {"type": "ORIGINAL_DST", "lb_policy": "CLUSTER_PROVIDED"} | defaults.unlimited()
        settings |= defaults.application_pool("tcp", {})
        cluster = compiled.add(CLUSTERS, "original-destination", settings)
        chains.append({"filters": [shapes.tcp_proxy(compiled.own.stat("upstream.original-destination"), cluster)]})
    dialed = {one.dialed: one for one in upstreams if one.dialed}
    chains += list(_destination_chains(compiled, dialed, chains, lambda one: _to_upstream(added, one, config), config))
    compiled.listener(
        "outbound_listener", at, chains, **_destination_inspectors(dialed, _ORIGINAL), traffic_direction="OUTBOUND"
    )


def _id(compiled: Compiled, outbound: Outbound) -> str:
    datacenter = outbound.chain["Datacenter"]
    name = (outbound.variant or outbound.name) + ("" if datacenter == compiled.own.datacenter else f"?dc={datacenter}")
    # An upstream's routes must not overwrite the routes that enforce intentions.
    return f"upstream/{name}" if name.startswith(("public_listener", "exposed_path_")) else name


def _to_upstream(compiled: Compiled, outbound: Outbound, config: Json) -> list[Json]:
    if not outbound.is_http:
        return connection_limit.tcp_filters(compiled, outbound)
    counting = shapes.grpc_stats(outbound.chain["Protocol"])
    manager = shapes.http_proxy(
        routes.stat_of(compiled, outbound),
        compiled.own.scope + _id(compiled, outbound),
        defaults.for_outbound(config, [outbound]),
        counting,
        allows_resets=compiled.own.setting.allows_resets,
        **flows.of_requests(compiled.own, outbound.chain["Protocol"]),
    )
    return [manager]


def _add_local(compiled: Compiled, name: str, at: Address, settings: Json) -> str:
    if at.path:
        return clusters.add_socket_cluster(compiled, name, at.path, settings)
    is_fixed = is_address(at.host) or at.host == "localhost"
    if not is_fixed:  # a name could resolve to a cloud metadata address
        compiled.problems.append(Problem(f"local_service_address must be an IP address for Envoy, not {at.host}"))
    priorities = ((Endpoint(at.host, at.port),),) if at.port and is_fixed else ()
    return clusters.add_cluster(compiled, name, priorities, settings)


def _add_guarded(compiled: Compiled, hatch: Json, secured: Json, intentions: Json) -> None:
    """Add the listener from `envoy_public_listener_json`, with the mesh's TLS and intentions in every filter chain."""

    def plain(part: Json) -> Json:
        return {re.sub("[A-Z]", lambda upper: f"_{upper[0].lower()}", key): value for key, value in part.items()}

    def guarded(chain: Json) -> Json:
        return plain(chain) | secured | {"filters": [intentions, *chain.get("filters", ())]}

    listener = plain(hatch)
    listener["filter_chains"] = [*map(guarded, listener.get("filter_chains", ()))]
    if "default_filter_chain" in listener:
        listener["default_filter_chain"] = guarded(listener["default_filter_chain"])
    compiled.add(LISTENERS, listener.get("name", "public_listener"), of_hatch(listener))


def _balance(config: Json, direction: str) -> Json:
    exact = f"balance_{direction}_connections" in config and {"exact_balance": Json()}
    return {"traffic_direction": direction.upper(), "connection_balance_config": exact}


# Compile the filter chains with which a transparent proxy recognizes calls to the addresses of a `Destination`.
#
# An IP address is matched directly. A host name is matched by the TLS server name, or for HTTP by the Host header.


def _destination_chains(
    compiled: Compiled,
    dialed: Mapping[Address, Outbound],
    others: list[Json],
    filters_of: Callable[[Outbound], list[Json]],
    config: Json,
) -> Iterator[Json]:
    """Yield the chains for the destinations' ports. `others` are the chains for any port.

    Once a property of a connection has matched, Envoy does not go back to chains without it. So each port repeats the
    other chains.
    """
    passthrough = [one for one in others if "filter_chain_match" not in one]
    for port in sorted({at.port for at in dialed}):
        found = list(others)
        by_host = {}
        for host, upstream in ((at.host, one) for at, one in dialed.items() if at.port == port and at.host != "::1"):
            if is_address(host):
                match: Json = {"prefix_ranges": [{"address_prefix": host, "prefix_len": 128 if ":" in host else 32}]}
                found.append({"filter_chain_match": match, "filters": filters_of(upstream)})
            elif upstream.is_http:
                by_host[host] = upstream
            else:
                found.append({"filter_chain_match": {"server_names": [host]}, "filters": filters_of(upstream)})
        if by_host:
            match = _PLAIN | {"application_protocols": ["http/1.0", "http/1.1", "h2c"]}
            manager = _by_host_header(compiled, port, by_host, config, has_passthrough=bool(passthrough))
            found.append({"filter_chain_match": match, "filters": [manager]})
            found += [one | {"filter_chain_match": _PLAIN} for one in passthrough]
        for one in found:
            yield one | {"filter_chain_match": one.get("filter_chain_match", {}) | {"destination_port": port}}


def _destination_inspectors(dialed: Mapping[Address, Outbound], first: list[Json]) -> Json:
    """Return the listener's settings with the listener filters `first`, and those that read host names."""
    added = []
    for is_http, name in ((False, "tls_inspector.v3.TlsInspector"), (True, "http_inspector.v3.HttpInspector")):
        ports = sorted({at.port for at, one in dialed.items() if one.is_http == is_http and not is_address(at.host)})
        if rules := [_port_is(port) for port in ports]:
            enabled = {"or_match": {"rules": rules}} if len(rules) > 1 else rules[0]
            added.append(extension(f"filters.listener.{name}") | {"filter_disabled": {"not_match": enabled}})
    # A client that waits for the server to speak sends nothing to inspect.
    patience = {"listener_filters_timeout": "1s", "continue_on_listener_filters_timeout": True} if added else {}
    return {"listener_filters": [*first, *added], **patience}


def _by_host_header(
    compiled: Compiled, port: int, upstreams: Mapping[str, Outbound], config: Json, *, has_passthrough: bool
) -> Json:
    name = f"destinations/{port}"
    scratch = Compiled(compiled.own)  # `add_upstream` adds the clusters, with their endpoints
    hosts = [routes.host(host, routes.of_chain(scratch, one), [host]) for host, one in upstreams.items()]
    hosts = [host | defaults.retry_buffer(config) for host in hosts]
    if has_passthrough:
        action = {"cluster": _add_passthrough(compiled), "timeout": "0s", "idle_timeout": "0s"}
        hosts.append(routes.host("others", [{"match": {"prefix": "/"}, "route": action}]))
    table = {"virtual_hosts": hosts, "ignore_port_in_host_matching": True, "response_headers_to_remove": [UNSENT]}
    return shapes.http_proxy(
        compiled.own.stat(f"upstream.destinations_{port}"),
        compiled.add(ROUTES, name, table),
        defaults.for_outbound(config, upstreams.values()),
        allows_resets=compiled.own.setting.allows_resets,
        strip_trailing_host_dot=True,
    )


def _add_passthrough(compiled: Compiled) -> str:
    settings: Json = {"type": "ORIGINAL_DST", "lb_policy": "CLUSTER_PROVIDED"} | defaults.unlimited()
    settings |= defaults.application_pool("", {})
    return compiled.add(CLUSTERS, "original-destination-http", settings)
