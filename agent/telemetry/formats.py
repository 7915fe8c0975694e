"""Encode spans, log lines and metrics in the JSON formats of OTLP, Zipkin and Datadog. No I/O.

Each item is encoded before it is queued. A queue therefore knows its size in bytes, and building a request body only
concatenates the encoded items.
"""

import math
import re
from collections.abc import Callable, Iterator
from functools import partial
from itertools import pairwise
from typing import NamedTuple

from rostra import __version__
from rostra.mesh.fields import Json
from rostra.runtime import fast_json

#: Encoded items, each with the name of its service.
Batch = list[tuple[str, bytes]]
#: The service name under which agents and servers report.
ROSTRA = "rostra"
_KINDS = {"internal": 1, "server": 2, "client": 3}
_SEVERITIES = {"info": 9, "warn": 13, "error": 17}
_CUMULATIVE = {"aggregationTemporality": 2}
_SAMPLE = re.compile(r"([\w:]+)(?:\{(.*)\})? (\S+)")
_LABEL = re.compile(r'(\w+)="((?:[^"\\]|\\.)*)"')


class Span(NamedTuple):
    """A finished span. IDs are hexadecimal. `parent` is "" for a root span, and `error` is "" for a success.

    `peer` is the service at the other end of a call, if it is known. Backends draw their service graphs from it.
    """

    service: str
    name: str
    kind: str
    trace: str
    id: str
    parent: str
    start_ns: int
    duration_ns: int
    tags: Json
    error: str = ""
    peer: str | None = None


class Dialect(NamedTuple):
    """The URL path and the request body encoder of one telemetry backend.

    The encoder `body` takes a batch of encoded items and the attributes of this node.
    """

    path: str
    body: Callable[[Batch, Json], bytes]


def otlp_span(span: Span, host: Json) -> Json:
    return {
        "traceId": span.trace,
        "spanId": span.id,
        "parentSpanId": span.parent,
        "name": span.name,
        "kind": _KINDS[span.kind],
        "startTimeUnixNano": str(span.start_ns),
        "endTimeUnixNano": str(span.start_ns + span.duration_ns),
        # OpenTelemetry has renamed this attribute. Backends read one name or the other.
        "attributes": _attributes(span.tags | _peer_tags(span, "peer.service", "service.peer.name")),
        "status": {"code": 2, "message": span.error} if span.error else {},
    }


def zipkin_span(span: Span, host: Json) -> Json:
    found = {
        "traceId": span.trace,
        "id": span.id,
        "parentId": span.parent,
        "name": span.name,
        "kind": span.kind != "internal" and span.kind.upper(),
        "timestamp": span.start_ns // 1000,
        "duration": max(1, span.duration_ns // 1000),
        "localEndpoint": {"serviceName": span.service},
        "remoteEndpoint": span.peer and {"serviceName": span.peer},
        "tags": _texts(span.tags | host | {"error": span.error or None}),
    }
    return {key: value for key, value in found.items() if value}


def datadog_span(span: Span, host: Json) -> list[Json]:
    """Encode a span as a Datadog trace chunk with only that span.

    The sampling priority is set so that Datadog's agent keeps the span instead of sampling a second time.
    """
    more = {"span.kind": span.kind, "_dd.p.tid": span.trace[:16], "error.message": span.error or None}
    found = {
        "trace_id": int(span.trace[16:], 16),
        "span_id": int(span.id, 16),
        "parent_id": int(span.parent or "0", 16),
        "name": f"rostra.{span.kind}",
        "resource": span.name,
        "service": span.service,
        "start": span.start_ns,
        "duration": span.duration_ns,
        "error": int(bool(span.error)),
        "meta": _texts(span.tags | host | more | _peer_tags(span, "peer.service")),
        "metrics": {"_sampling_priority_v1": 2},
    }
    return [found]


def otlp_line(at_ns: int, level: str, text: str, fields: Json, trace: str = "", span: str = "") -> Json:
    return {
        "timeUnixNano": str(at_ns),
        "severityNumber": _SEVERITIES.get(level, 0),
        "severityText": level.upper(),
        "body": {"stringValue": text},
        "attributes": _attributes(fields),
        "traceId": trace,
        "spanId": span,
    }


def otlp_metrics(page: str, since_ns: int, now_ns: int) -> Iterator[Json]:
    """Yield one OTLP metric for each series of a Prometheus page, under the same name.

    A backend that translates OTLP to Prometheus appends `_total` to counters unless its suffixes are turned off.
    """
    for (name, kind, labels), values in _series(page).items():
        point: Json = {"attributes": _attributes(dict(labels)), "timeUnixNano": str(now_ns)}
        point |= {"startTimeUnixNano": str(since_ns)} if kind != "gauge" else {}
        if kind in ("histogram", "summary"):
            count = int(values.pop("_count", 0))
            point |= {"count": str(count), "sum": values.pop("_sum", 0)}
            steps = sorted((float(step), value) for step, value in values.items() if step != "+Inf")
        if kind == "histogram":
            within = [str(int(high - low)) for low, high in pairwise([0, *(n for _, n in steps), count])]
            point |= {"explicitBounds": [bound for bound, _ in steps], "bucketCounts": within}
        elif kind == "summary":
            point["quantileValues"] = [{"quantile": quantile, "value": value} for quantile, value in steps]
        else:
            point["asDouble"] = values[""]
        more = {"counter": _CUMULATIVE | {"isMonotonic": True}, "histogram": _CUMULATIVE}.get(kind, {})
        yield {"name": name, kind.replace("counter", "sum"): {"dataPoints": [point], **more}}


def _series(page: str) -> dict[tuple[str, str, tuple[tuple[str, str], ...]], dict[str, float]]:
    """Parse Prometheus text into a dict of series, keyed by (name, type, labels).

    Each series is a dict of its samples. A counter or gauge has only the key "". A histogram or summary has a key for
    each bucket bound or quantile, and the keys `_sum` and `_count`.
    """
    kinds = dict(re.findall(r"^# TYPE (\S+) (counter|gauge|histogram|summary)$", page, re.MULTILINE))
    found: dict[tuple[str, str, tuple[tuple[str, str], ...]], dict[str, float]] = {}
    for sample in filter(None, map(_SAMPLE.match, page.split("\n"))):
        name = sample[1]
        step = ""
        value = float(sample[3])
        labels = {
            key: re.sub(r"\\(.)", lambda escape: escape[1].replace("n", "\n"), text)
            for key, text in _LABEL.findall(sample[2] or "")
        }
        family = name if name in kinds else re.sub(r"_(bucket|sum|count)$", "", name)
        if kinds.get(family) in ("histogram", "summary"):
            step = labels.pop("le", "") or labels.pop("quantile", "") or name.removeprefix(family)
            name = family
        if math.isfinite(value):
            found.setdefault((name, kinds.get(name, "gauge"), tuple(labels.items())), {})[step] = value
    return found


def _peer_tags(span: Span, *names: str) -> Json:
    return dict.fromkeys(names, span.peer) if span.peer else {}


def _attributes(fields: Json) -> list[Json]:
    return [
        {"key": key, "value": {"intValue" if type(value) is int and abs(value) < 2**63 else "stringValue": str(value)}}
        for key, value in fields.items()
        if value is not None
    ]


def _texts(fields: Json) -> dict[str, str]:
    return {key: str(value) for key, value in fields.items() if value is not None}


def _listed(batch: Batch, host: Json) -> bytes:
    return b"[%b]" % b",".join(item for _, item in batch)


def _by_resource(signal: str, items: str, batch: Batch, host: Json) -> bytes:
    found: dict[str, list[fast_json.Fragment]] = {}
    for service, item in batch:
        found.setdefault(service, []).append(fast_json.Fragment(item))
    resources = [
        {
            "resource": {"attributes": _attributes(host | {"service.name": service})},
            f"scope{signal}": [{"scope": {"name": ROSTRA, "version": __version__}, items: its}],
        }
        for service, its in found.items()
    ]
    return fast_json.dumps({f"resource{signal}": resources})


#: Keyed by the field of `Backend`. The first backend that the config entry names gets the spans.
TRACES: dict[str, tuple[Dialect, Callable[[Span, Json], object]]] = {
    "Zipkin": (Dialect("/api/v2/spans", _listed), zipkin_span),
    "Datadog": (Dialect("/v0.4/traces", _listed), datadog_span),
    "OTLP": (Dialect("/v1/traces", partial(_by_resource, "Spans", "spans")), otlp_span),
}
LOGS = Dialect("/v1/logs", partial(_by_resource, "Logs", "logRecords"))
METRICS = Dialect("/v1/metrics", partial(_by_resource, "Metrics", "metrics"))
