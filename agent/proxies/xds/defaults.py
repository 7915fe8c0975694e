"""The limits, buffers and timeouts that Rostra sets in Envoy, and the settings that override them.

Envoy's own defaults suit an edge proxy for browsers, and some change between its versions. The values here let through
what an application can do without a proxy. Memory and file descriptors are limited for the whole process instead.
`docs/reference/proxy-limits.md` lists them for users.

Changing a listener drains its connections, so a listener omits each value for which Envoy's default is the right one:
a buffer of 1 MiB, the kernel's accept queue, and 15 s for listener filters.
"""

from collections.abc import Collection

from rostra.agent.proxies.xds.traffic import Outbound
from rostra.mesh.fields import Json
from rostra.mesh.proxy_limits import HEADERS_MAX, RESPONSE_HEADERS_KB

UNLIMITED = 2**32 - 1
#: Envoy's circuit breakers, by the key of `limits` that sets each.
BREAKERS = {
    "max_connections": "max_connections",
    "max_pending_requests": "max_pending_requests",
    "max_concurrent_requests": "max_requests",
}
#: The clients of an exposed path are untrusted, and a misconfigured path may lead back to its own listener.
EXPOSED_LIMITS = dict.fromkeys(BREAKERS, 1024)
#: Minimum retry concurrency. With less, one instance that hangs would fail a low-traffic caller's requests.
RETRIES_MIN = 32
_RETRY_BUDGET_PERCENT = 20

REQUEST_HEADERS_KB = 60
#: Envoy's maximum. A sidecar accepts this much from its own application, so that the destination's limit decides.
OUTBOUND_HEADERS_KB = 8192

#: What Envoy buffers for a connection before it stops reading from the other side.
_BUFFER_BYTES = 1 << 20
GATEWAY_BUFFER_BYTES = 32 << 10
#: Only a buffered request can be retried.
GATEWAY_RETRY_BODY_KB = 1024

GATEWAY_IDLE_S = 3600
_CLIENT_IDLE = "3600s"
#: A request is lost if the server closes an idle connection just as Envoy reuses it, so Envoy must close first. The
#: shortest default among common servers is gunicorn's 2 s, and most servers cannot be set to less than 1 s.
_APPLICATION_IDLE_MS = 900
#: In a shared pool, one failed attempt fails all clients that wait for the same endpoint. Their own connections then
#: stay open without a client, and a later client gets one that the server has closed.
_TCP_POOL: Json = {"connection_pool_per_downstream_connection": True}
NO_REUSE: Json = {"max_requests_per_connection": 1}

#: Servers should accept this many streams (RFC 9113, 6.5.2). Envoy opens further connections as needed.
_STREAMS = 100
_WINDOW_MAX = 2**31 - 1
#: With a smaller connection window, a few streams whose reader is slow would stall all others. Envoy closes a
#: connection that has more frames queued than these, which a burst on many streams can cause.
_HTTP2: Json = {
    "allow_connect": True,
    "initial_connection_window_size": _WINDOW_MAX,
    "max_outbound_frames": 100_000,
    "max_outbound_control_frames": 20_000,
}
#: Envoy's two defences against HTTP/2 Rapid Reset close a connection on which many streams are cancelled. In the mesh,
#: that ends the calls of all who share the connection. One is a runtime key, which applies to the whole process.
NO_PREMATURE_RESET_LIMIT = {"overload.premature_reset_total_stream_count": 10**9}
#: The other is nghttp2's, and has settings since this version of Envoy.
RESET_RATE_SINCE = (1, 39)
_NO_RESET_RATE_LIMIT = {"stream_reset_burst": UNLIMITED, "stream_reset_rate": UNLIMITED}
_HTTP1: Json = {
    "enable_trailers": True,
    "header_key_format": {
        "stateful_formatter": {
            "name": "preserve_case",
            "typed_config": {
                "@type": "type.googleapis.com/envoy.extensions.http.header_formatters.preserve_case.v3"
                ".PreserveCaseFormatterConfig",
                "forward_reason_phrase": True,
            },
        }
    },
}
#: Matches every protocol but "websocket", without the lookahead that RE2 lacks.
_NOT_WEBSOCKET = r"(?i)\C{0,8}|\C{10,}|" + "|".join(rf"\C{{{i}}}[^{char}]\C*" for i, char in enumerate("websocket"))

_CONNECTIONS_MAX = 50_000
#: The connections that a listener accepts in one turn of Envoy's event loop. If it took a whole burst at once, all
#: handshakes would be slow, and each would start further ones at other instances.
ACCEPTS_PER_TURN = 32
#: For listeners, logs, the admin API and the connection to the agent.
_RESERVED_FILES = 256
#: The share of its heap at which Envoy refuses new work. The rest is for work in progress.
MEMORY_SHARE = 0.8


def breakers(limits: Json, retries_min: int = RETRIES_MIN) -> Json:
    """Return the circuit breakers of a cluster. A limit that is missing or 0 is disabled."""
    thresholds: Json = {theirs: limits.get(ours) or UNLIMITED for ours, theirs in BREAKERS.items()}
    thresholds["retry_budget"] = {
        "budget_percent": {"value": limits.get("retry_budget_percent", _RETRY_BUDGET_PERCENT)},
        "min_retry_concurrency": retries_min,
    }
    return {"circuit_breakers": {"thresholds": [thresholds]}}


def unlimited() -> Json:
    """Return cluster settings that disable the circuit breakers, for a cluster whose callers have their own limits."""
    return {"circuit_breakers": {"thresholds": [dict.fromkeys((*BREAKERS.values(), "max_retries"), UNLIMITED)]}}


def application_reuse(config: Json) -> Json:
    """Return for how long Envoy reuses a connection to a program that is not an Envoy. `config` is the proxy's."""
    idle_ms = config.get("keepalive_timeout_ms", _APPLICATION_IDLE_MS)
    if idle_ms == 0:
        return NO_REUSE
    return {"idle_timeout": f"{idle_ms / 1000:.3f}s"}


def application_pool(protocol: str, config: Json) -> Json:
    """Return the pool settings of a cluster that leads to an application or to an external server."""
    return pool(protocol, application_reuse(config))


def pool(protocol: str, reuse: Json, pings: Json | None = None) -> Json:
    """Return the pool settings of a cluster. With the protocol "", the cluster uses each request's own version."""
    if protocol == "tcp":
        return dict(_TCP_POOL)
    streams = _HTTP2 | {"max_concurrent_streams": _STREAMS, "initial_stream_window_size": 4 << 20}
    http1 = {"http_protocol_options": _HTTP1}
    http2 = {"http2_protocol_options": streams | ({"connection_keepalive": pings} if pings else {})}
    message = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions"
    headers = {"max_headers_count": HEADERS_MAX, "max_response_headers_kb": RESPONSE_HEADERS_KB}
    options: Json = {"@type": f"type.googleapis.com/{message}", "common_http_protocol_options": headers | reuse}
    if protocol:
        options["explicit_http_config"] = http1 if protocol == "http" else http2
    else:
        options["use_downstream_protocol_config"] = http1 | http2
    return {"per_connection_buffer_limit_bytes": _BUFFER_BYTES, "typed_extension_protocol_options": {message: options}}


def connection_manager(config: Json, common: Json, *, allows_resets: bool = False) -> Json:
    """Return the settings of every HTTP connection manager. `common` adds to its `common_http_protocol_options`."""
    http1 = {
        "accept_http_10": True,
        "default_host_for_http_10": "none",
        "allow_custom_methods": True,  # see `routes.guarded`
        # An upgrade is only an offer (RFC 9110, 7.8). After one, Envoy could not authorize further requests.
        "ignore_http_11_upgrade": [{"safe_regex": {"regex": _NOT_WEBSOCKET}}],
    }
    http2 = {
        "max_concurrent_streams": config.get("max_concurrent_streams", 10_000),
        "initial_stream_window_size": 16 << 20,
        "override_stream_error_on_invalid_http_message": True,  # one bad request must not fail the others
    }
    return {
        "http_protocol_options": _HTTP1 | http1,
        "http2_protocol_options": _HTTP2 | http2 | (_NO_RESET_RATE_LIMIT if allows_resets else {}),
        "common_http_protocol_options": {"max_headers_count": HEADERS_MAX, "idle_timeout": _CLIENT_IDLE} | common,
        "max_request_headers_kb": config.get("max_request_headers_kb") or REQUEST_HEADERS_KB,
        "stream_idle_timeout": "0s",
        # Otherwise Envoy discards the rest of a response if the client reads nothing for a second before the close.
        "delayed_close_timeout": "0s",
        "upgrade_configs": [{"upgrade_type": "websocket"}],
        "proxy_100_continue": True,
        "server_header_transformation": "APPEND_IF_ABSENT",
    }


def for_untrusted(config: Json) -> Json:
    """Return the settings that replace those of `connection_manager` for clients outside the mesh."""
    return {
        "request_headers_timeout": "30s",
        "stream_idle_timeout": f"{GATEWAY_IDLE_S}s",
        "server_header_transformation": "OVERWRITE",
        "http2_protocol_options": {
            "allow_connect": True,
            "max_concurrent_streams": config.get("max_concurrent_streams", _STREAMS),
            "initial_stream_window_size": 256 << 10,
            "initial_connection_window_size": 1 << 20,
        },
    }


def for_outbound(config: Json, upstreams: Collection[Outbound], *, is_trusted: bool = True) -> Json:
    """Return a proxy's `config` with the header limit of a listener that leads to these upstreams.

    An HTTP/2 destination would reset an oversized request, or close a connection that others use. So the caller applies
    that destination's limit, as a gateway always does.
    """
    size_kb = max([REQUEST_HEADERS_KB, *(one.headers_kb for one in upstreams)])
    if is_trusted and all(one.chain["Protocol"] == "http" for one in upstreams):
        size_kb = OUTBOUND_HEADERS_KB
    return {"max_request_headers_kb": size_kb} | config


def for_inbound(config: Json, protocol: str, common: Json) -> Json:
    """Return the header limits of a listener whose callers are proxies, with room for the headers that they add.

    Otherwise a request just below the caller's limit would be reset in HTTP/2, which counts as the instance's failure.
    """
    size_kb = config.get("max_request_headers_kb") or REQUEST_HEADERS_KB
    if protocol != "http" and size_kb >= REQUEST_HEADERS_KB:  # callers do not apply a lower limit
        size_kb = min(size_kb + 4, OUTBOUND_HEADERS_KB)
    count = {"max_headers_count": HEADERS_MAX + 100}
    return {
        "max_request_headers_kb": size_kb,
        "common_http_protocol_options": common | count,
        # After an early response, such as 413, an immediate close would reset a caller that has not yet read it.
        "delayed_close_timeout": "1s",
    }


def retry_buffer(config: Json, default_kb: int = 0) -> Json:
    """Return the size of a virtual host's request buffer. Without one, it is that of the connection or stream."""
    size_kb = config.get("max_retry_body_kb", default_kb)
    return {"request_body_buffer_limit": size_kb << 10} if size_kb else {}


def connections_max(files_max: int) -> int:
    """Return how many connections an Envoy accepts, each of which needs a second one. `files_max` is 0 if unknown."""
    if not files_max:
        return _CONNECTIONS_MAX
    return max(1, min(_CONNECTIONS_MAX, (files_max - _RESERVED_FILES) // 2))


def with_connecting_limit(settings: Json, connections_max: int, addresses: int) -> Json:
    """Limit the connections that a TCP cluster makes at once, if each can take a socket for each of its `addresses`.

    Envoy crashes without a free descriptor. So if descriptors limit its connections, a cluster's further sockets may
    take a quarter of them. `connections_max` is 0 if unknown. The operator's own limit stays.
    """
    (thresholds,) = settings["circuit_breakers"]["thresholds"]
    if addresses < 2 or not 0 < connections_max < _CONNECTIONS_MAX or thresholds["max_pending_requests"] != UNLIMITED:
        return settings
    limited = thresholds | {"max_pending_requests": max(1, connections_max // (2 * (addresses - 1)))}
    return settings | {"circuit_breakers": {"thresholds": [limited]}}


def heap_bytes(limit_bytes: int, threads: int) -> int:
    """Return how much of its memory limit Envoy can allocate. Static data and each thread's stack count against it."""
    return max(limit_bytes - ((64 + 8 * threads) << 20), 64 << 20)


def overload_manager(files_max: int, memory_bytes: int) -> Json:
    """Return the settings with which Envoy refuses new work before it runs out of a resource. 0 is unknown."""

    def monitor(name: str, message: str, **fields: object) -> Json:
        config = {"@type": f"type.googleapis.com/envoy.extensions.resource_monitors.{message}", **fields}
        return {"name": f"envoy.resource_monitors.{name}", "typed_config": config}

    connections = monitor(
        "global_downstream_max_connections",
        "downstream_connections.v3.DownstreamConnectionsConfig",
        max_active_downstream_connections=connections_max(files_max),
    )
    if not memory_bytes:
        return {"resource_monitors": [connections]}
    heap = monitor("fixed_heap", "fixed_heap.v3.FixedHeapConfig", max_heap_size_bytes=memory_bytes)
    triggers = [{"name": heap["name"], "threshold": {"value": MEMORY_SHARE}}]
    actions = ("shrink_heap", "stop_accepting_requests", "reject_incoming_connections")
    return {
        "refresh_interval": "0.250s",
        "resource_monitors": [connections, heap],
        "actions": [{"name": f"envoy.overload_actions.{name}", "triggers": triggers} for name in actions],
    }
