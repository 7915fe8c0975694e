"""Access log keys, and the Envoy format operators that a custom format may use.

The agent expands formats itself, for both kinds of proxy. Envoy never receives a format, only single operators from
this allow list, none of which reads a file or the environment.
"""

import json
import re
from collections.abc import Iterator

from rostra.mesh.fields import Json

#: Consul's keys, each with its operator.
KEYS = {
    "method": "REQ(:METHOD)",
    "path": "REQ(X-ENVOY-ORIGINAL-PATH?:PATH)",
    "authority": "REQ(:AUTHORITY)",
    "request_id": "REQ(X-REQUEST-ID)",
    "user_agent": "REQ(USER-AGENT)",
    "x_forwarded_for": "REQ(X-FORWARDED-FOR)",
    "upstream_service_time": "RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)",
} | {
    key: key.upper()
    for key in re.findall(
        r"\w+",
        """start_time route_name protocol response_code response_flags response_code_details duration
        connection_termination_details bytes_received bytes_sent upstream_host upstream_cluster upstream_local_address
        downstream_local_address downstream_remote_address requested_server_name upstream_transport_failure_reason""",
    )
}
#: The keys that Rostra adds. Each one's operator is the key in upper case.
OWN_KEYS = ("service", "engine", "direction", "source", "destination", "denied_by", "trace_id", "span_id")
KEY_OF = {operator: key for key, operator in KEYS.items()} | {key.upper(): key for key in OWN_KEYS}
#: Envoy's default line, followed by the caller and the destination.
TEXT_LINE = (
    '[%START_TIME%] "%REQ(:METHOD)% %REQ(X-ENVOY-ORIGINAL-PATH?:PATH)% %PROTOCOL%" %RESPONSE_CODE% %RESPONSE_FLAGS% '
    '%BYTES_RECEIVED% %BYTES_SENT% %DURATION% %RESP(X-ENVOY-UPSTREAM-SERVICE-TIME)% "%REQ(X-FORWARDED-FOR)%" '
    '"%REQ(USER-AGENT)%" "%REQ(X-REQUEST-ID)%" "%REQ(:AUTHORITY)%" "%UPSTREAM_HOST%" '
    '%DIRECTION% "%SOURCE%" "%DESTINATION%" "%DENIED_BY%" %TRACE_ID%'
)
#: An operator with its argument, and the length to which its value is cut.
OPERATOR = re.compile(r"%([A-Z][A-Z0-9_]*(?:\([^()]*\))?)(?::([0-9]{1,4}))?%|%%")
EXTRAS_MAX = 16
_EXTRA = re.compile(
    r"(?:REQ|RESP|TRAILER)\((?!.*(?:AUTHORIZATION|COOKIE|TOKEN)):?[A-Z0-9_-]{1,64}(?:\?:?[A-Z0-9_-]{1,64})?\)"
    r"|(?:REQUEST|RESPONSE)(?:_TX)?_DURATION|GRPC_STATUS(?:_NUMBER)?|HOSTNAME|CONNECTION_ID"
    r"|UPSTREAM_REQUEST_ATTEMPT_COUNT|(?:DOWN|UP)STREAM_(?:TLS_VERSION|TLS_CIPHER|PEER_URI_SAN)"
    r"|DOWNSTREAM_(?:REMOTE|LOCAL|DIRECT_REMOTE)_ADDRESS_WITHOUT_PORT"
)


def extras(logs: Json) -> list[str]:
    """Return the allowed operators in a format that have no standard key, and must be requested from Envoy."""
    found = {match[1].upper() for match in _operators(logs)} - KEY_OF.keys()
    return sorted(filter(_EXTRA.fullmatch, found))[:EXTRAS_MAX]


def errors(logs: Json) -> Iterator[str]:
    known = {*KEY_OF, *extras(logs)}
    for match in _operators(logs):
        if match[1].upper() not in known:
            yield f"{match[0][:64]} in column {match.start() + 1} cannot be logged: see docs/reference/telemetry.md"


def filled(form: object, line: Json, levels: int = 8) -> object:
    """Expand a parsed JSONFormat with a log line's values. A string that is just one operator keeps the value's
    type.
    """
    if isinstance(form, str):
        alone = OPERATOR.fullmatch(form)
        return _value(alone, line) if alone else OPERATOR.sub(lambda match: _text(match, line), form)
    if isinstance(form, dict):
        return {key: filled(one, line, levels - 1) for key, one in form.items() if levels}
    return [filled(one, line, levels - 1) for one in form if levels] if isinstance(form, list) else form


def as_text(form: str, line: Json) -> str:
    """Expand a TextFormat. Values are JSON-escaped, so that a caller cannot forge a field or a line."""
    return OPERATOR.sub(lambda match: json.dumps(_text(match, line))[1:-1], form.removesuffix("\n"))


def _operators(logs: Json) -> list[re.Match[str]]:
    return [match for match in OPERATOR.finditer(logs.get("JSONFormat") or logs.get("TextFormat", "")) if match[1]]


def _value(match: re.Match[str], line: Json) -> object:
    if not match[1]:
        return "%"
    value = line.get(KEY_OF.get(operator := match[1].upper(), operator))
    return value[: int(match[2])] if match[2] and isinstance(value, str) else value


def _text(match: re.Match[str], line: Json) -> str:
    return "-" if (value := _value(match, line)) is None else str(value)
