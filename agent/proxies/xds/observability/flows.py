"""Configure the Envoy access log from which the agent counts calls between services (`agent/proxies/flows/lines.py`).

A line is a JSON object with the keys `peer` and `line`. `peer` has the URIs of the other end's certificate, which a
linked site chooses and which Envoy escapes only in JSON. `line` has these tab-separated fields, with `peer` left empty.
A client controls only the last two. A request also has the key `why`, with the origin of its response.
A listener that can refuse it adds `route_name` and `jwt`, and an HTTP/2 listener adds the keys of `DEADLINE`.
`agent/proxies/flows/outcomes.py` reads those. An outbound request has the key `id`, which the lines of its failed
attempts have as `attempt_of` (`agent/proxies/flows/repeats.py`). An inbound request has the key `socket`, with the
addresses of its connection (`agent/proxies/supervision/idle_connections.py`). A terminating gateway adds `upstream_tls`
for a server with TLS.

    when  microseconds  tries  sent  received  |  kind  service  peer  port  status  detail  |  method  path

A request or connection is counted when it ends. Until then, periodic lines show that it is still open. Envoy keeps
running while its agent is upgraded, so the agent may read lines in an older format. A changed format therefore needs a
new value of `kind`. With linked sites, handshakes have other keys: see `of_handshakes`.
"""

from urllib.parse import quote

from rostra.acl.intention_marks import qualified
from rostra.agent.proxies.xds import proxy_protocol
from rostra.agent.proxies.xds.authorization import jwt_reasons, jwt_rules
from rostra.agent.proxies.xds.authorization.rules import FILTER, RULE
from rostra.agent.proxies.xds.shapes import UNSENT, Own, holds, some, status_is, typed
from rostra.mesh.fields import Json
from rostra.mesh.paths import CHARS_MAX

DEADLINE = {"grpc_timeout": "%REQ(GRPC-TIMEOUT):16%", "waited_ms": "%DURATION%"}
_SIZES = "%BYTES_RECEIVED%\t%BYTES_SENT%"
_REQUEST_ID = "%CONNECTION_ID% %REQ(X-REQUEST-ID):36%"
_SOCKET = "%DOWNSTREAM_DIRECT_LOCAL_ADDRESS% %DOWNSTREAM_DIRECT_REMOTE_ADDRESS%"
_OF_ATTEMPT = {
    "attempt_of": _REQUEST_ID,
    "flags": "%RESPONSE_FLAGS%",
    "header_bytes": "%UPSTREAM_HEADER_BYTES_SENT%",
    "unsent": f"%RESP({UNSENT}):8%",
}
_FROM = "\t%DOWNSTREAM_LOCAL_PORT%"
_TO = "\t0"
_CALLER = "%DOWNSTREAM_PEER_URI_SAN%"
_CALLEE = "%UPSTREAM_PEER_URI_SAN%"
_TARGET = "%CLUSTER_METADATA(rostra:target)%"
_RULE = f"%DYNAMIC_METADATA({FILTER}:{RULE})%"
#: `tcp_proxy` also logs a connection whose certificate was refused, which would count as allowed under that identity.
_AFTER_HANDSHAKE = holds(
    "!has(connection.transport_failure_reason)"
    " || !connection.transport_failure_reason.contains('CERTIFICATE_VERIFY_FAILED')"
)


def of_target(own: Own, target: Json, site: str = "") -> Json:
    """Return the cluster metadata that lets Envoy's access log name the target's site, service and subset."""
    named = "/".join(
        quote(name, "") for name in (qualified(site, target.get("Service", "")), target.get("ServiceSubset", ""))
    )
    return some(metadata=(own.setting.flow_log or own.records) and {"filter_metadata": {"rostra": {"target": named}}})


def of_requests(
    own: Own, protocol: str, into: str = "", *, is_edge: bool = False, has_jwt_filter: bool = False
) -> Json:
    """Return an HTTP connection manager's access log settings, with which the agent counts requests.

    `into` is the name of the local service for an inbound listener, and "" for an outbound listener. `is_edge` is
    true for the listener of an ingress or API gateway. An outbound listener also gets settings for its `router`.
    """
    took = "%COMMON_DURATION(DS_RX_BEG:DS_TX_END:us)%"
    status = "%RESPONSE_CODE%" + " %GRPC_STATUS_NUMBER%" * (protocol == "grpc")
    about = (
        ("request", _name(into), _FROM, status, _RULE) if into else ("call", _name(own.service), _TO, status, _TARGET)
    )
    tries = "1" if into else "%UPSTREAM_REQUEST_ATTEMPT_COUNT%"
    request = "%REQ(:METHOD):16%", f"%PATH(NQ:PATH):{CHARS_MAX}%"
    peer = _CALLER if into else _CALLEE
    causes = {"why": "%RESPONSE_CODE_DETAILS%"}
    if protocol != "http":
        causes |= DEADLINE
    causes |= {"socket": _SOCKET} if into else {"id": _REQUEST_ID}
    if into or is_edge:
        causes |= {"route_name": "%ROUTE_NAME%", "jwt": jwt_reasons.OPERATOR}
    settings = _log(own, peer, took, tries, _SIZES, *about, *request, **causes) | _lives(own)
    if not into and (attempts := _logger(own, _OF_ATTEMPT).get("access_log")):
        may_be_undelivered = {"or_filter": {"filters": [{"response_flag_filter": {}}, status_is(503)]}}
        settings["router"] = {"upstream_log": [attempts[0] | {"filter": may_be_undelivered}]}
    if has_jwt_filter and own.setting.unknown_keys_log:
        settings.setdefault("access_log", []).append(_of_unknown_keys(own))
    return settings


def of_connections(own: Own, into: str = "", *, is_plain: bool = False) -> Json:
    """Return the access log settings for `tcp_proxy`. `into` is the local service if the connections are inbound."""
    status = "%RESPONSE_FLAGS%"
    kind = "plain" if is_plain else "connection"
    ended = "%CONNECTION_TERMINATION_DETAILS%"
    about = (kind, _name(into), _FROM, status, ended) if into else ("dial", _name(own.service), _TO, status, _TARGET)
    settings = _log(own, _CALLER if into else _CALLEE, "0", "1", _SIZES, *about, "", "")
    if settings and into and not is_plain:
        settings["access_log"][0]["filter"] = _AFTER_HANDSHAKE
    return settings | _lives(own)


def add_upstream_tls(own: Own, proxy: Json, service: str) -> None:
    """Make the `tcp_proxy` or HTTP connection manager of a terminating gateway log why a TLS handshake has failed."""
    for logger in proxy.get("access_log", ()):
        if logger["name"] == "rostra.flows":
            keys = logger["typed_config"]["log_format"]["json_format"]
            keys["upstream_tls"] = f"{_name(own.service)}/{_name(service)}/%UPSTREAM_TRANSPORT_FAILURE_REASON%"


def of_limited_connections(own: Own, target: Json, site: str) -> list[Json]:
    """Return the access loggers for the connections to `target` that `upstreams/connection_limit.py` refuses."""
    named = f"{_name(qualified(site, target['Service']))}/{_name(target.get('ServiceSubset', ''))}"
    settings = _log(own, "-", "0", "1", _SIZES, "dial", _name(own.service), _TO, "UO", named, "", "")
    # Envoy records no cause for this refusal. All others before the choice of a cluster have one.
    is_refused = holds("!has(xds.cluster_name) && response.flags == 0 && !has(connection.termination_details)")
    return [logger | {"filter": is_refused} for logger in settings.get("access_log", ())]


def of_handshakes(own: Own, into: str = "", *, has_sites: bool) -> Json:
    """Return a listener's access log settings for refused TLS handshakes.

    `into` is the destination service to log. If it is "", the SNI is logged instead.

    Envoy's default validator names the refused client in the failure reason. The SPIFFE validator, which linked sites
    need, does not, so the certificate's URIs are logged too. Any client can choose those, and only JSON escapes them.
    """
    name = _name(into) or "?%REQUESTED_SERVER_NAME%"
    port = "%DOWNSTREAM_LOCAL_PORT%"
    failure = "%DOWNSTREAM_TRANSPORT_FAILURE_REASON%"
    if has_sites:
        fields = {"service": name, "peer": _CALLER, "port": port, "failure": failure}
        return _logger(own, fields)
    return _log(own, "-", "0\t1\t0\t0", "handshake", name, "", port, "-", failure, "", "")


def of_proxy_headers(own: Own) -> Json:
    """Return a gateway listener's access log settings for the connections that `xds/proxy_protocol.py` refuses."""
    settings = _log(own, "-", "0\t1\t0\t0", "proxy-header", _name(own.service), _TO, "-", "-", "", "")
    for logger in settings.get("access_log", ()):
        logger["filter"] = holds(proxy_protocol.IS_REFUSED)
    return settings


def of_refused_clients(own: Own) -> Json:
    """Return the access log settings for the `tcp_proxy` that closes the connections which `ClientNetworks` refuses."""
    return _log(own, "-", "0\t1\t0\t0", "client-network", _name(own.service), _TO, "-", "-", "", "")


def _of_unknown_keys(own: Own) -> Json:
    """Return the access logger that `agent/proxies/flows/collector.py` reads."""
    form = {"json_format": {"jwt": f"%DYNAMIC_METADATA({jwt_rules.NAMESPACE})%"}}
    file = typed("access_loggers.file.v3.FileAccessLog", path=own.setting.unknown_keys_log, log_format=form)
    return {"name": "rostra.unknown_keys", "filter": jwt_reasons.may_need_other_keys(), "typed_config": file}


def _lives(own: Own) -> Json:
    return some(access_log_options=own.setting.flow_log and {"access_log_flush_interval": "30s"})


def _name(service: str) -> str:
    return quote(service, "").replace("%", "%%")


def _log(own: Own, peer: str, *fields: str, **more: str) -> Json:
    return _logger(own, {"peer": peer, "line": "\t".join(("%ACCESS_LOG_TYPE%", *fields))} | more)


def _logger(own: Own, keys: Json) -> Json:
    file = typed("access_loggers.file.v3.FileAccessLog", path=own.setting.flow_log, log_format={"json_format": keys})
    return some(access_log=own.setting.flow_log and [{"name": "rostra.flows", "typed_config": file}])
