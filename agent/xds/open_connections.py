"""Configure a sidecar's TCP listeners so that the agent can reset single connections.

Envoy authorizes a TCP connection only once, and closes open connections only by draining their whole filter chain. So
the RBAC filter is delivered apart from the listener (ECDS), where changing it drains nothing. Every second, Envoy logs
each open connection to a FIFO, and `agent/proxies/denied_connections.py` resets those that are now denied.

A line is a JSON object. JSON escapes the caller's URI, which the CA of a linked site chooses.

    proxy          the proxy ID in hexadecimal
    local, remote  the addresses of Envoy's mutual TLS socket
    caller         the URIs of the caller's certificate; only an inbound connection has this key
    callee         the URI of the upstream's certificate; only an outbound connection has this key

Without such a FIFO (`Own.connections_log`), the functions here return their argument unchanged.
"""

from __future__ import annotations

from rostra.agent.xds.shapes import BY_ADS, EXTENSIONS, Compiled, Own, share, typed
from rostra.mesh.fields import Json

_INBOUND = {
    "local": "%DOWNSTREAM_LOCAL_ADDRESS%",
    "remote": "%DOWNSTREAM_DIRECT_REMOTE_ADDRESS%",
    "caller": "%DOWNSTREAM_PEER_URI_SAN%",
}
_OUTBOUND = {
    "local": "%UPSTREAM_LOCAL_ADDRESS%",
    "remote": "%UPSTREAM_REMOTE_ADDRESS%",
    "callee": "%UPSTREAM_PEER_URI_SAN%",
}
_PERIODIC = {"types": ["TcpPeriodic"]}
#: All logs of a filter share one interval. The flow log needs only one periodic line a minute, so it gets a sample.
_SAMPLED = {"runtime_key": "-", "percent_sampled": share(20), "use_independent_randomness": True}
_FOR_FLOWS = {
    "or_filter": {"filters": [{"log_type_filter": _PERIODIC | {"exclude": True}}, {"runtime_filter": _SAMPLED}]}
}


def discovered(compiled: Compiled, name: str, network_filter: Json) -> Json:
    """Add a network filter as the ECDS resource `name`, and return the filter that refers to that resource.

    Envoy closes new connections for as long as it lacks the resource.
    """
    if not compiled.own.connections_log:
        return network_filter
    config = network_filter["typed_config"]
    source = {"config_source": BY_ADS, "type_urls": [config["@type"]]}
    return {"name": compiled.add(EXTENSIONS, name, {"typed_config": config}), "config_discovery": source}


def reported(own: Own, tcp_proxy: Json, *, is_inbound: bool) -> Json:
    """Return the TCP proxy filter with an access log that reports each open connection once a second."""
    if not own.connections_log:
        return tcp_proxy
    config = tcp_proxy["typed_config"]
    fields = _INBOUND if is_inbound else _OUTBOUND
    form = {"json_format": {"proxy": own.proxy_id.encode().hex()} | fields}
    file = typed("access_loggers.file.v3.FileAccessLog", path=own.connections_log, log_format=form)
    logs = [
        one | {"filter": {"and_filter": {"filters": [_FOR_FLOWS, one["filter"]]}} if "filter" in one else _FOR_FLOWS}
        for one in config.get("access_log", ())
    ]
    logs.append({"name": "rostra.connections", "filter": {"log_type_filter": _PERIODIC}, "typed_config": file})
    options = {"access_log_flush_interval": "1s"}
    return tcp_proxy | {"typed_config": config | {"access_log": logs, "access_log_options": options}}
