"""Make Envoy report its open connections and streams, so that the agent can reset single ones.

Envoy authorizes a TCP connection or a request only once, and closes open connections only by draining their whole
filter chain. So the network RBAC filter is delivered apart from the listener (ECDS), where changing it drains nothing.
Every second, Envoy logs each TCP connection and each request that is still open to a FIFO, which
`agent/proxies/supervision/denied_connections.py` reads.

A line is a JSON object, because callers choose some of its values. A connection keeps the format that it started with,
also through an upgrade of the agent, so keys may be added but not changed.

    chain                    the encoded `Chain` that accepted the connection
    local, remote            the addresses of the accepted socket
    start, received, sent    the start in Unix microseconds, and the bytes from and to the client
    caller                   inbound: the URIs of the caller's certificate
    method, path, jwt, tries inbound HTTP: the request, its verified tokens, and the attempts to forward it
    callee, from, to         outbound: the URI of the upstream's certificate, and the addresses of the dialed socket
    host                     with `CloseStaleConnections`: the dialed host name; terminating gateways add from and to
    from, to                 inbound TCP: the addresses of the dialed socket, which is reset with the accepted one
"""

import base64
import json
import re
from collections.abc import Iterable
from functools import lru_cache
from hashlib import blake2b
from typing import NamedTuple

from rostra.agent.proxies.xds.shapes import BY_ADS, EXTENSIONS, LISTENERS, Compiled, share, typed
from rostra.agent.proxies.xds.traffic import Traffic
from rostra.agent.proxies.xds.upstreams import switchover
from rostra.mesh.fields import Json
from rostra.mesh.kinds.extensions import API_GATEWAY, Extension

_COMMON = {
    "local": "%DOWNSTREAM_DIRECT_LOCAL_ADDRESS%",
    "remote": "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS%",
    "start": "%START_TIME(%s%6f)%",
    "received": "%BYTES_RECEIVED%",
    "sent": "%BYTES_SENT%",
}
_INBOUND = {"caller": "%DOWNSTREAM_PEER_URI_SAN%"}
#: The limits keep a line below what the agent reads. The space makes Envoy write the tokens as text, which it can cut.
_REQUEST = {
    "method": "%REQ(:METHOD):32%",
    "path": "%PATH(NQ:PATH):2048%",
    "jwt": " %METADATA(DYNAMIC:envoy.filters.http.jwt_authn):4096%",  # Envoy 1.36 cannot limit DYNAMIC_METADATA
    "tries": "%UPSTREAM_REQUEST_ATTEMPT_COUNT%",
}
_DIALED = {"from": "%UPSTREAM_LOCAL_ADDRESS%", "to": "%UPSTREAM_REMOTE_ADDRESS%"}
_OUTBOUND = {"callee": "%UPSTREAM_PEER_URI_SAN%"} | _DIALED
_PERIODIC = {"types": ["TcpPeriodic", "DownstreamPeriodic"]}
#: All logs of a filter share one interval. The flow log needs only one periodic line a minute, so it gets a sample.
_SAMPLED = {"runtime_filter": {"runtime_key": "-", "percent_sampled": share(20), "use_independent_randomness": True}}
_IS_STREAM = {"duration_filter": {"comparison": {"op": "GE", "value": {"default_value": 20_000, "runtime_key": "-"}}}}


class Chain(NamedTuple):
    """A filter chain, as it was when it accepted a connection."""

    proxy_id: str
    service: str  # the proxy's own
    destination: str = ""  # the service whose intentions the chain enforces, if any
    direction: str = ""
    id: str = ""  # equal for all versions of the chain
    is_http: bool = False
    protections: tuple[str, ...] = ()

    def encode(self) -> str:
        return base64.b64encode(json.dumps(self, separators=(",", ":")).encode()).decode()


@lru_cache(16_384)
def decode_chain(encoded: str) -> Chain:
    """Parse the `chain` of a report. Raises ValueError or TypeError."""
    chain = Chain(*json.loads(base64.b64decode(encoded))[: len(Chain._fields)])
    return chain._replace(protections=tuple(chain.protections))


def protections_of(extensions: Iterable[Extension], direction: str, is_http: bool) -> tuple[str, ...]:
    """Return a digest of each authorization server and required script that must check the traffic of a chain."""
    found = []
    for one in _applying(extensions, direction):
        if server := one.authorizer:
            if is_http or server.protocol == "grpc":
                host = server.host.replace("localhost", "127.0.0.1")  # as in the marks of running Envoys
                found.append(_digest(server.service.lower(), host, server.port, server.path_prefix))
        elif one.is_required and is_http:
            found.append(_digest(one.arguments["Script"]))
    return tuple(found)


def discovered(compiled: Compiled, name: str, network_filter: Json) -> Json:
    """Add a network filter as the ECDS resource `name`, and return the filter that refers to that resource.

    Envoy closes new connections for as long as it lacks the resource. If the agent cannot reset connections, return the
    filter unchanged, so that changing it drains the listener.
    """
    if not compiled.own.setting.connections_log:
        return network_filter
    config = network_filter["typed_config"]
    source = {"config_source": BY_ADS, "type_urls": [config["@type"]]}
    return {"name": compiled.add(EXTENSIONS, name, {"typed_config": config}), "config_discovery": source}


def add_reports(compiled: Compiled, extensions: tuple[Extension, ...], traffic: Traffic) -> None:
    """Add the periodic access log to each compiled filter chain, and list the chains in `compiled.chains`."""
    for key, body in compiled.resources.items():
        # Escape hatches, exposed paths and stats pages stay unchanged.
        if key[0] == LISTENERS and body.get("enable_reuse_port") is False and "traffic_direction" in body:
            chains = [_reporting(compiled, extensions, traffic, body, chain) for chain in body["filter_chains"]]
            compiled.resources[key] = body | {"filter_chains": chains}


def _reporting(
    compiled: Compiled, extensions: tuple[Extension, ...], traffic: Traffic, listener: Json, filter_chain: Json
) -> Json:
    if not filter_chain.get("filters"):
        return filter_chain
    own = compiled.own
    *first, last = filter_chain["filters"]
    config = last["typed_config"]
    is_http = "http_filters" in config
    direction = listener["traffic_direction"].lower()
    destination = compiled.destinations.get(config["stat_prefix"], "")
    chain_id = _digest(listener["name"], config["stat_prefix"], "transport_socket" in filter_chain)
    compiled.chains[chain_id] = is_http
    protections = protections_of(extensions, direction, is_http)
    chain = Chain(own.proxy_id, own.service, destination, direction, chain_id, is_http, protections)
    fields = {"chain": chain.encode()} | _COMMON | (_INBOUND if destination else _OUTBOUND)
    if destination and is_http and not any(map(_may_rewrite, _applying(extensions, direction))):
        fields |= _REQUEST
    if not is_http:
        fields |= _DIALED
    if found := switchover.of_filter_chain(own, traffic, listener["name"], config["stat_prefix"], is_http):
        compiled.switchovers[chain_id] = found
        fields |= _DIALED | {"host": "%UPSTREAM_HOST_NAME_WITHOUT_PORT%"}
    form = {"json_format": fields}
    file = typed("access_loggers.file.v3.FileAccessLog", path=own.setting.connections_log, log_format=form)
    logs = [_sampled(one, is_http) for one in config.get("access_log", ())]
    logs.append({"name": "rostra.connections", "filter": {"log_type_filter": _PERIODIC}, "typed_config": file})
    config = config | {"access_log": logs, "access_log_options": {"access_log_flush_interval": "1s"}}
    return filter_chain | {"filters": [*first, last | {"typed_config": config}]}


def _applying(extensions: Iterable[Extension], direction: str) -> list[Extension]:
    return [one for one in extensions if one.listeners in (direction, API_GATEWAY)]


def _may_rewrite(one: Extension) -> bool:
    """Return whether a script may change a request's path or method, so that intentions saw another one."""
    return bool(re.search(r"""replace\s*\(\s*["']:(?:path|method)""", one.arguments.get("Script", "")))


def _sampled(flow_log: Json, is_http: bool) -> Json:
    periodic = {"and_filter": {"filters": [_IS_STREAM, _SAMPLED]}} if is_http else _SAMPLED
    wanted: Json = {"or_filter": {"filters": [{"log_type_filter": _PERIODIC | {"exclude": True}}, periodic]}}
    if "filter" in flow_log:
        wanted = {"and_filter": {"filters": [wanted, flow_log["filter"]]}}
    return flow_log | {"filter": wanted}


def _digest(*parts: object) -> str:
    return blake2b(json.dumps(parts).encode(), digest_size=6).hexdigest()
