"""Compile the filter chains with which a transparent proxy recognizes calls to the addresses of a `Destination`.

An IP address is matched directly. A host name is matched by the TLS server name, or for HTTP by the Host header.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping

from rostra.agent.xds import defaults, shapes
from rostra.agent.xds.shapes import CLUSTERS, ROUTES, UNSENT, Compiled, extension
from rostra.agent.xds.traffic import Outbound
from rostra.agent.xds.upstreams import routes
from rostra.connect_proxy.snapshot import Address
from rostra.mesh.fields import Json
from rostra.wire.values.address import is_address

_PLAIN = {"transport_protocol": "raw_buffer"}


def chains(
    compiled: Compiled,
    dialed: Mapping[Address, Outbound],
    others: list[Json],
    filter_of: Callable[[Outbound], Json],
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
                found.append({"filter_chain_match": match, "filters": [filter_of(upstream)]})
            elif upstream.is_http:
                by_host[host] = upstream
            else:
                found.append({"filter_chain_match": {"server_names": [host]}, "filters": [filter_of(upstream)]})
        if by_host:
            match = _PLAIN | {"application_protocols": ["http/1.0", "http/1.1", "h2c"]}
            manager = _by_host_header(compiled, port, by_host, config, has_passthrough=bool(passthrough))
            found.append({"filter_chain_match": match, "filters": [manager]})
            found += [one | {"filter_chain_match": _PLAIN} for one in passthrough]
        for one in found:
            yield one | {"filter_chain_match": one.get("filter_chain_match", {}) | {"destination_port": port}}


def inspectors(dialed: Mapping[Address, Outbound], first: list[Json]) -> Json:
    """Return the listener's settings with the listener filters `first`, and those that read host names."""
    added = []
    for is_http, name in ((False, "tls_inspector.v3.TlsInspector"), (True, "http_inspector.v3.HttpInspector")):
        ports = sorted({at.port for at, one in dialed.items() if one.is_http == is_http and not is_address(at.host)})
        if rules := [{"destination_port_range": {"start": port, "end": port + 1}} for port in ports]:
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
        allows_resets=compiled.own.allows_resets,
        strip_trailing_host_dot=True,
    )


def _add_passthrough(compiled: Compiled) -> str:
    settings: Json = {"type": "ORIGINAL_DST", "lb_policy": "CLUSTER_PROVIDED"} | defaults.unlimited()
    settings |= defaults.application_pool("", {})
    return compiled.add(CLUSTERS, "original-destination-http", settings)
