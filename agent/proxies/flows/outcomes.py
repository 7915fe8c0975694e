"""Interpret how a request has ended in Envoy, for flows, access logs and spans.

This names the refusals that have another cause than an intention, finds the responses that were cut, and tells a
request that its client has cancelled from one that has failed.

Envoy logs no status for a cancelled gRPC call, or infers UNKNOWN from the HTTP status 200. A gRPC client also
resets a call at its deadline. Before any response, that is how a server that hangs shows, so such a call remains a
failure. The source's Envoy and the server end the call at the same deadline, and either may be faster than the client.
"""

import re
from collections.abc import Mapping

from rostra.agent.proxies.xds.authorization import jwt_reasons
from rostra.mesh.fields import Json

AUTHORIZER = "authorization service"
CLIENT_NETWORK = "client network"
PROXY_HEADER = "PROXY header from an unlisted address"
#: By Envoy's response code details, or by the name of a route with a direct response.
_CAUSES = {
    "ambiguous_path": "ambiguous path",
    "ext_authz_denied": AUTHORIZER,
    "ext_authz_error": f"{AUTHORIZER} failed",
    "local_rate_limited": "rate limit",
    "lower_case_method": "lower-case method",
    "path_normalization_failed": "ambiguous path",
    "request_payload_too_large": "request too large",
    "route_not_found": "no route",
}
#: The gRPC status of a cancelled call.
CANCELLED_STATUS = 1
_UNKNOWN = 2
_DEADLINE_EXCEEDED = 4
#: Envoy's response code details if the client has reset the stream, or has closed its connection.
_ENDED_BY_CLIENT = ("http2.remote_reset", "downstream_remote_disconnect")
#: The beginnings of the details with which the application or a proxy ends a response that has begun.
_CUTS = (
    "upstream_",
    "response_timeout",
    "stream_idle_timeout",
    "max_duration_timeout",
    "overload",
    "downstream_local_disconnect",
)
_TIMEOUT = re.compile("([0-9]{1,8})([HMSmun])")
_UNIT_MS = {"H": 3_600_000, "M": 60_000, "S": 1000, "m": 1, "u": 1e-3, "n": 1e-6}
#: The client's timer starts before the request reaches Envoy.
_DEADLINE_SHARE = 0.8
#: The timers of Envoy and the server start later, but the server's may expire a little early.
_EXPIRED_SHARE = 0.9


def cause_of(record: Mapping[str, object], outcome: str) -> str:
    """Return why Envoy has refused a request, or "" if it has not. A response with 5xx is a failure instead."""
    why = str(record.get("why"))
    if outcome == "5xx":
        return ""
    if why.startswith("rbac_access_denied_matched_policy[client_network"):
        return CLIENT_NETWORK
    if why.startswith(("rbac_access_denied", "jwt_authn_access_denied")):
        reason = str(record.get("jwt") or jwt_reasons.NONE)
        return "JWT rule" if reason == jwt_reasons.NONE else reason[:256]
    if why == "lua_response" and outcome == "4xx":
        return "script"
    return _CAUSES.get(str(record.get("route_name")) if why == "direct_response" else why, "")


def denied_by(record: Json, service: str) -> str | None:
    """Return the rule that has refused a request at a proxy of `service`, for a record of `telemetry.py`."""
    if record["denied_by"] and record["direction"] == "inbound":
        return jwt_reasons.explained(record["denied_by"], record.get("jwt"))
    if (why := record["response_code_details"]) == "via_upstream":
        return None
    cause = cause_of(record | {"why": why}, f"{record['response_code'] // 100}xx")
    return f"{service}: {cause}" if cause else None


def is_cancelled(
    record: Mapping[str, object], why: object, http_status: int, grpc_status: int | None, has_body: bool
) -> bool:
    """Return whether the client has cancelled a request or a gRPC call. `why` is Envoy's response code details.

    `has_body` says whether the client was sent a message.
    A `record` from an HTTP/2 listener has the keys of `DEADLINE` in `agent/proxies/xds/observability/flows.py`.
    """
    if why not in _ENDED_BY_CLIENT:
        has_response = has_body or (why == "max_duration_timeout" and grpc_status == _UNKNOWN)
        is_cut_short = http_status == 200 and grpc_status in (_UNKNOWN, _DEADLINE_EXCEEDED)
        return has_response and is_cut_short and _has_waited(record, _EXPIRED_SHARE)
    if http_status:
        return http_status == 200 and grpc_status == _UNKNOWN
    return not _has_waited(record, _DEADLINE_SHARE)


def is_cut(why: str, http_status: int) -> bool:
    """Return whether an unfinished response was ended by anything but its client. A WebSocket has no such end."""
    return http_status >= 200 and why.startswith(_CUTS)


def _has_waited(record: Mapping[str, object], share: float) -> bool:
    """Return whether a call has a deadline, and has lasted for this share of it."""
    waited_ms = record.get("waited_ms")
    timeout = _TIMEOUT.fullmatch(str(record.get("grpc_timeout")))
    if timeout is None or not isinstance(waited_ms, int):
        return False
    return waited_ms + 1 >= share * int(timeout[1]) * _UNIT_MS[timeout[2]]
