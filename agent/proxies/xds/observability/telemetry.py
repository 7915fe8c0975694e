"""Add tracing and access logs to listeners and routes that are otherwise complete.

Envoy reports only to its agent, one JSON record per line, which `agent/telemetry/records.py` reads. Envoy does the
sampling itself, so a request that is not sampled costs the agent nothing. The trace sampling rate is set in the routes,
because changing a route, unlike changing a listener, closes no connection.
"""

from functools import cache
from importlib.resources import files

from rostra.agent.proxies.xds import proxy_protocol, shapes, spellings
from rostra.agent.proxies.xds.authorization import jwt_reasons
from rostra.agent.proxies.xds.authorization.rules import FILTER, RULE
from rostra.agent.proxies.xds.observability import flows
from rostra.agent.proxies.xds.shapes import LISTENERS, ROUTES, Compiled, Own, extension, per_route, some, typed
from rostra.mesh import log_format
from rostra.mesh.fields import Json
from rostra.mesh.flows import GRPC_FAILURES
from rostra.wire.values.durations import MILLISECOND

_HTTP = "envoy.filters.network.http_connection_manager"
_TCP = "envoy.filters.network.tcp_proxy"
_WITHOUT_QUERY = "PATH(NQ:ORIG_OR_PATH)"
_OF_RECORD = {
    "start_us": "%START_TIME(%s%6f)%",
    "duration_us": "%COMMON_DURATION(DS_RX_BEG:DS_TX_END:us)%",
    "span": "%DYNAMIC_METADATA(rostra.tracing:span)%",
    "denied_by": f"%DYNAMIC_METADATA({FILTER}:{RULE})%",
    "peer": "%DOWNSTREAM_PEER_URI_SAN%",
    "own": "%DOWNSTREAM_LOCAL_URI_SAN%",
    "target": "%CLUSTER_METADATA(rostra:target)%",
    "tries": "%UPSTREAM_REQUEST_ATTEMPT_COUNT%",
    "grpc": "%GRPC_STATUS_NUMBER%",
    "handshake": "%DOWNSTREAM_TRANSPORT_FAILURE_REASON%",
}


def observe(compiled: Compiled, is_edge: bool) -> None:
    """Add telemetry to the compiled listeners and routes. `is_edge` is true if untrusted clients call this proxy."""
    own = compiled.own
    tracing = compiled.own.records and compiled.own.telemetry.tracing
    for (kind, name), body in compiled.resources.items():
        if kind == ROUTES and tracing:
            its = per_route("filters.http.lua.v3.LuaPerRoute", filter_context=_context(tracing, is_edge))
            body = body | {"typed_per_filter_config": body.get("typed_per_filter_config", {}) | its}
        elif kind == LISTENERS and body.get("enable_reuse_port") is False:  # leave escape hatches unchanged
            body = _listener(own, body)
        compiled.resources[kind, name] = body


def _context(tracing: Json, is_edge: bool) -> Json:
    """Return the per-route filter context that tracing.lua reads."""
    routes = [
        {"prefix": prefix, "share": route["Sampling"]} | some(methods=dict.fromkeys(route.get("Methods", ()), True))
        for route in tracing.get("Routes", ())
        for prefix in spellings.uniform(route.get("PathPrefix", ""))
    ]
    doubts = is_edge and not tracing.get("TrustCallers")
    return some(
        share=tracing["Sampling"], routes=routes, formats=dict.fromkeys(tracing["Propagation"], True), doubts=doubts
    )


def _listener(own: Own, body: Json) -> Json:
    logs = own.telemetry.logs
    direction = body.get("traffic_direction", "").lower()
    chains = []
    for chain in body.get("filter_chains", ()):
        is_unlisted = proxy_protocol.is_for_unlisted(body, chain)
        filters = [_filter(own, one, direction, is_unlisted) for one in chain.get("filters", ())]
        chains.append(chain | some(filters=filters))
    if logs and "DisableListenerLogs" not in logs and direction:
        tests = ["connection.transport_failure_reason.contains('CERTIFICATE_VERIFY_FAILED')"]
        reads_headers = proxy_protocol.LISTENER_FILTER in body.get("listener_filters", ())
        if reads_headers:
            tests.append(f"connection.termination_details.contains('{proxy_protocol.REASON}')")
        is_refused = _any(_flagged("NR"), shapes.holds(" || ".join(tests)))
        # A connection that has matched no filter chain is not known to come from a listed peer.
        logger = _logger(own, "log", direction, is_refused, is_unlisted=reads_headers)
        body = body | {"access_log": [*body.get("access_log", ()), logger]}
    return body | {"filter_chains": chains}


def _filter(own: Own, one: Json, direction: str, is_unlisted: bool) -> Json:
    """Return the network filter `one` with tracing and access logs added.

    `direction` is "" for the listener of an exposed path, which gets access logs but no spans.
    """
    config = dict(one.get("typed_config", {}))
    is_http = one.get("name") == _HTTP
    if not ("rds" in config if is_http else one.get("name") == _TCP and config):
        return one
    tracing, logs = own.telemetry
    loggers = [*config.get("access_log", ())]
    is_grpc = all(stats in config.get("http_filters", ()) for stats in shapes.grpc_stats("grpc"))
    if is_http and tracing and own.records and direction and "tracing" not in config:
        config["http_filters"] = [_script(), *config["http_filters"]]
        sampled = shapes.has_metadata("rostra.tracing", "span", {"string_match": {"suffix": "-1"}})
        kept = _any(sampled, _failed(is_http), _lasts(tracing["Slow"]))
        loggers.append(_logger(own, "span", direction, kept, is_http, is_grpc, is_unlisted))
    if logs:
        least = logs.get("MinStatus", 0)
        wanted = _any(shapes.status_is(least, "GE") if least else {}, _lasts(logs.get("MinDuration", 0)))
        drawn = {"runtime_key": "-", "percent_sampled": shapes.share(logs["Sampling"])}
        chosen = _all(wanted, {"runtime_filter": drawn | {"use_independent_randomness": True}})
        logged = _any(chosen, _failed(is_http))
        loggers.append(_logger(own, "log", direction or "inbound", logged, is_http, is_grpc, is_unlisted))
    return one | {"typed_config": config | some(access_log=loggers)}


@cache
def _script() -> Json:
    source = {"inline_string": files(__package__).joinpath("tracing.lua").read_text()}
    return extension("filters.http.lua.v3.Lua", default_source_code=source, clear_route_cache=False)


def _logger(
    own: Own,
    purpose: str,
    direction: str,
    condition: Json,
    is_http: bool = False,
    is_grpc: bool = False,
    is_unlisted: bool = False,
) -> Json:
    """Return an access logger that writes JSON records to the agent's FIFO.

    If the proxy has no FIFO, the logger writes to Envoy's stdout instead, with the fields of Consul's access log
    format. Only the agent can remove tokens from a URL, so these lines have no query strings. If the peer
    `is_unlisted`, the addresses in its PROXY header are ignored.
    """
    extras = log_format.extras(own.telemetry.logs) if purpose == "log" else []
    operators = log_format.KEYS | {operator: operator for operator in extras}
    if is_http and not own.records:
        operators = {
            key: _WITHOUT_QUERY if ":PATH" in one or "ORIGINAL-PATH" in one else one
            for key, one in operators.items()
            if "REFERER" not in one
        }
    form = {key: f"%{one}:1024%" if "(" in one else f"%{one}%" for key, one in operators.items()}
    if is_unlisted:
        form = {key: proxy_protocol.unclaimed(one) for key, one in form.items()}
    if own.records:
        form |= _OF_RECORD | {"for": purpose, "proxy": own.proxy_id.encode().hex(), "direction": direction}
        if is_http:
            form["jwt"] = jwt_reasons.OPERATOR
        if is_grpc:
            form |= flows.DEADLINE
        sink = typed("access_loggers.file.v3.FileAccessLog", path=own.records)
    else:
        sink = typed("access_loggers.stream.v3.StdoutAccessLog")
    sink["log_format"] = {"json_format": form}
    at_end = {"log_type_filter": {"types": ["TcpPeriodic", "DownstreamPeriodic"], "exclude": True}}  # see flows.py
    return {"name": f"rostra.{purpose}", "filter": _all(at_end, condition), "typed_config": sink}


def _failed(is_http: bool) -> Json:
    if not is_http:
        return _flagged()
    is_grpc = {"header_filter": {"header": {"name": "content-type", "string_match": {"prefix": "application/grpc"}}}}
    return _any(
        shapes.status_is(500, "GE"),
        shapes.status_is(0),
        shapes.has_metadata(FILTER, RULE, {"present_match": True}),
        _all(is_grpc, {"grpc_status_filter": {"statuses": [*GRPC_FAILURES]}}),
    )


def _flagged(*flags: str) -> Json:
    return {"response_flag_filter": some(flags=[*flags])}


def _lasts(ns: int) -> Json:
    least = {"default_value": min(ns // MILLISECOND, 2**32 - 1), "runtime_key": "-"}
    return some(duration_filter=ns and {"comparison": {"op": "GE", "value": least}})


def _any(*conditions: Json, way: str = "or_filter") -> Json:
    """Combine the non-empty access log filters into one filter. `way` is Envoy's name for the operator
    (default: OR).
    """
    given = [*filter(None, conditions)]
    return {way: {"filters": given}} if len(given) > 1 else next(iter(given), {})


def _all(*conditions: Json) -> Json:
    return _any(*conditions, way="and_filter")
