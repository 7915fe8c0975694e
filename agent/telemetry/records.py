"""Convert a proxy's record of one request or connection to an access log line and a span. No I/O.

`of_envoy` and `of_builtin` first bring the output of both kinds of proxy into a common form, the record. It is a dict
with the keys of `mesh/log_format.py`, and a few more keys for spans.
"""

import json
import re
import time
from collections.abc import Iterable, Iterator, Mapping
from datetime import UTC, datetime
from functools import lru_cache
from random import random
from typing import Any
from urllib.parse import unquote

from rostra.acl.intention import HERE, UNLINKED, Origin, deciding_rule
from rostra.acl.intention_marks import qualified
from rostra.agent.proxies.flows import outcomes
from rostra.agent.proxies.xds.traffic import Inbound, Traffic
from rostra.agent.telemetry.control_spans import new_id
from rostra.agent.telemetry.formats import Span
from rostra.mesh import log_format
from rostra.mesh.fields import Json
from rostra.mesh.flows import GRPC_FAILURES, UNKNOWN, Counts, Flow
from rostra.mesh.kinds.parts import METHODS
from rostra.mesh.kinds.telemetry import Policy
from rostra.mesh.log_redaction import without_tokens
from rostra.runtime import fast_json
from rostra.wire.values.durations import MILLISECOND

_KEYS = sorted([*log_format.KEYS, *log_format.OWN_KEYS])
_METHODS = frozenset(METHODS.split())
_DOMAIN = re.compile("spiffe://([^/]+)/")
_SERVICE = re.compile(r"spiffe://[\w.-]+/ns/default/dc/[\w-]+/svc/([^\s,\]]+)")
#: Envoy's response flags for the built-in proxy's failure reasons. Any other failure is UF.
_FLAGS = {"no_endpoint": "UH", "no_local_application": "UH", "denied": "-"}
#: Span attributes and their record keys. Names follow OpenTelemetry's conventions if one exists.
_TAGS = {
    "http.request.method": "method",
    "http.response.status_code": "response_code",
    "http.request.resend_count": "retries",
    "rpc.grpc.status_code": "grpc",
    "user_agent.original": "user_agent",
} | {
    f"rostra.{key}": key
    for key in re.findall(
        r"\w+", "engine source destination subset denied_by request_id upstream_host bytes_received bytes_sent"
    )
}


def of_envoy(told: Json, traffic: Traffic) -> Json:
    """Build a record from an entry of Envoy's access log, whose format `observability/telemetry.py` defines."""
    told = without_tokens(told)
    service = traffic.own.service
    status = told["response_code"]
    trace, span, parent, flag = (told["span"] or "---").split("-")
    source = service
    destination, subset = map(unquote, (told["target"] or "/").split("/"))
    origin = HERE
    if told["direction"] == "inbound":
        source = _service(told["peer"] or told["handshake"])
        destination = _service(told["own"]) or service
    judges = (traffic.own, *(linked.inbound for linked in traffic.linked))
    judge = next((one for one in judges if one.service.lower() == destination.lower()), None)
    if source and judge and told["direction"] == "inbound":
        origin = _origin(told, judge)
    if source and (told["handshake"] or "rbac_access_denied" in (told["connection_termination_details"] or "")):
        rule = deciding_rule(source, destination, judge.intentions if judge else (), origin)
        is_denied = told["direction"] == "inbound" and "SAN" in (told["handshake"] or "SAN")
        told["denied_by"] = rule if is_denied else None
    grpc = None if told["grpc"] is None else int(told["grpc"])
    if told["protocol"]:
        told["denied_by"] = outcomes.denied_by(told, destination if told["direction"] == "inbound" else service)
        error = (not 0 < status < 500 and f"{status} {told['response_code_details']}") or ""
        error = error or f"gRPC {grpc}" * (grpc in GRPC_FAILURES)
        if outcomes.is_cancelled(told, told["response_code_details"], status, grpc, bool(told["bytes_sent"])):
            error = ""
            grpc = outcomes.CANCELLED_STATUS if grpc is not None or "waited_ms" in told else None
            is_slow = 0 < traffic.telemetry.tracing.get("Slow", 0) <= (told["duration"] or 0) * MILLISECOND
            if told["for"] == "span" and flag != "1" and not is_slow:  # Envoy has kept it only as a failure
                told["for"] = ""
    else:
        error = told["handshake"] or told["response_flags"].strip("-")
        told["response_code"] = None
    return told | {
        "service": service,
        "engine": "envoy",
        "source": qualified(origin.site, source) or None,
        "destination": destination or None,
        "subset": subset or None,
        "trace_id": trace or None,
        "span_id": span or None,
        "parent": parent,
        "is_sampled": flag == "1",
        "start_us": int(told["start_us"]),
        "duration_us": int(told["duration_us"] or 1000 * (told["duration"] or 0)),
        "retries": max(0, told["tries"] - 1) or None,
        "grpc": grpc,
        "error": "denied" if told["denied_by"] else error,
    }


def of_builtin(row: Any, service: str, policy: Policy) -> Json:
    """Build a record from a row that the built-in proxy sent (`connect_proxy/flows.py`). Raises ValueError.

    The local end of the connection is always named `service`, so a proxy cannot report traffic as another service.
    """
    match row:
        case [[str(peer), str(decision), str(rule), str(subset), *_], bool(is_outbound), bool(has_relayed), *rest]:
            reason, client, dialled = (str(text)[:300] or None for text in rest[0][:3])
            dice, start_us, took_us, received, sent = (int(number) % 2**53 for number in rest[1][:5])
        case _:
            raise ValueError("no record")
    tracing, logs = policy
    ends = (service, peer[:255] or None)
    is_sampled = dice < tracing.get("Sampling", 0) * 10_000
    least_ns = logs.get("MinDuration", 0)
    is_wanted = 1000 * took_us >= least_ns if least_ns else not logs.get("MinStatus")
    has_span = bool(tracing) and (is_sampled or not has_relayed)
    has_line = not has_relayed or (is_wanted and dice < logs.get("Sampling", 0) * 10_000)
    return {
        "for": ["span"] * has_span + ["log"] * has_line,
        "service": service,
        "engine": "builtin",
        "direction": "outbound" if is_outbound else "inbound",
        "source": ends[not is_outbound],
        "destination": ends[is_outbound],
        "subset": subset[:255] or None,
        "denied_by": rule[:600] if decision == "denied" else None,
        "trace_id": new_id(32) if has_span else None,
        "span_id": new_id() if has_span else None,
        "parent": "",
        "is_sampled": is_sampled,
        "start_time": datetime.fromtimestamp(start_us / 1e6, UTC).isoformat(timespec="milliseconds")[:-6] + "Z",
        "start_us": start_us,
        "duration": 1000 * took_us // MILLISECOND,
        "duration_us": took_us,
        "bytes_received": received,
        "bytes_sent": sent,
        "response_flags": "-" if has_relayed else _FLAGS.get(reason or "", "UF"),
        "connection_termination_details": None if reason == "done" else reason,
        "downstream_remote_address": client,
        "upstream_host": dialled,
        "error": "" if has_relayed else reason or "failed",
    }


def as_span(record: Json, tags: Json) -> Span:
    """Build the span for a record.

    The span's name contains no text that a client can choose freely. Its URL path omits the query string, which may
    contain secrets. A terminating gateway reports as the service that was called, as that service's sidecar would.
    """
    is_inbound = record["direction"] == "inbound"
    is_for_other = is_inbound and record["destination"].lower() != record["service"].lower()
    method = record.get("method")
    if method in _METHODS:
        verb = method
    elif record.get("protocol"):
        verb = "HTTP"
    else:
        verb = "TCP"
    if record["is_sampled"]:
        why_kept = "sampled"
    elif record["error"]:
        why_kept = "error"
    else:
        why_kept = "slow"
    own = {tag: record.get(key) for tag, key in _TAGS.items()} | {
        "url.path": (record.get("path") or "").partition("?")[0] or None,
        "rostra.response_flags": record["response_flags"].strip("-") or None,
        "rostra.kept": why_kept,
        "rostra.gateway": record["service"] if is_for_other else None,
    }
    return Span(
        record["destination" if is_for_other else "service"],
        f"{verb} {record['destination'] or ''}".rstrip(),
        "server" if is_inbound else "client",
        record["trace_id"] or new_id(32),
        record["span_id"] or new_id(),
        record["parent"],
        1000 * record["start_us"],
        1000 * record["duration_us"],
        tags | own,
        record["error"],
        record["source" if is_inbound else "destination"],
    )


def fields_of(record: Json) -> Json:
    return {key: record.get(key) for key in _KEYS}


def as_line(record: Json, logs: Json) -> bytes:
    if "JSONFormat" in logs:
        return json.dumps(log_format.filled(_decoded(logs["JSONFormat"]), record)).encode()
    if "TextFormat" in logs or logs.get("Format") == "text":
        return log_format.as_text(logs.get("TextFormat", log_format.TEXT_LINE), record).encode()
    return fast_json.dumps(fields_of(record))


_decoded = lru_cache(4)(json.loads)


def _origin(told: Json, judge: Inbound) -> Origin:
    """Return the site of an inbound record's caller. A refused handshake does not show our own trust domain."""
    theirs, ours = (_DOMAIN.search(text or "") for text in (told["peer"] or told["handshake"], told["own"]))
    origin = judge.origin(theirs[1]) if theirs else HERE
    return HERE if origin == UNLINKED and not (ours and theirs and ours[1] != theirs[1]) else origin


def _service(text: str | None) -> str:
    """Return the service of the first SPIFFE ID in `text`, or ""."""
    found = _SERVICE.search(text or "")
    return unquote(found[1]) if found else ""


def of_connections(connections: Iterable[tuple[Flow, Counts]], tracing: Mapping[str, Json]) -> Iterator[Json]:
    """Yield the record of each failed or sampled connection. `tracing` has the settings of each calling service.

    These are the outbound TCP connections in Envoy's flow log. Envoy has no access logger for their spans, because
    adding or changing one would close the listener's connections. The flow log has no times, so such a span has no
    duration.
    """
    for flow, (_, _, bytes_up, bytes_down, _) in connections:
        if flow.destination == UNKNOWN or not (settings := tracing.get(flow.source)):
            continue
        is_sampled = random() * 100 < settings["Sampling"]  # noqa: S311
        error = "" if flow.outcome == "ok" else flow.rule or flow.outcome
        if is_sampled or error:
            yield {
                "service": flow.source,
                "engine": "envoy",
                "direction": "outbound",
                "source": flow.source,
                "destination": flow.destination,
                "subset": flow.subset or None,
                "trace_id": None,
                "span_id": None,
                "parent": "",
                "is_sampled": is_sampled,
                "start_us": time.time_ns() // 1000,
                "duration_us": 0,
                "bytes_received": bytes_up,
                "bytes_sent": bytes_down,
                "response_flags": "-",
                "error": error,
            }
