"""`rostra trace list|show`: displays traces from a collector's file export, which has one OTLP JSON request per
line.
"""

import json
from collections.abc import Iterator
from typing import Any, NamedTuple

from rostra.cli.command import FORMAT, Call, Command, Flag
from rostra.cli.errors import Failed, UsageError
from rostra.cli.output import note, say
from rostra.runtime.parsing.inputs import InputError, read_lines

_BAR_CHARS = 30
_LABEL_CHARS_MAX = 70
_DEPTH_MAX = 20
_LINE_CHARS_MAX = 64 << 20


class _Span(NamedTuple):
    start_ns: int
    end_ns: int
    id: str
    parent: str
    label: str
    error: str
    tags: tuple[tuple[str, str], ...]


def _list(call: Call) -> None:
    traces = _traces(call, "")
    if call.print_if_json([_summary(trace, spans) for trace, spans in traces]):
        return
    for trace, spans in traces:
        say(f"{_title(trace, spans)}  {spans[0].label}")


def _show(call: Call) -> None:
    wanted = "".join(call.args[1:]).lower()
    traces = _traces(call, wanted)
    if wanted and len(traces) > 1:
        raise Failed(f"{len(traces)} trace IDs start with {wanted}: give more of the ID")
    trace, spans = traces[-1]
    if call.print_if_json(_summary(trace, spans) | {"Spans": [_span_as_json(span) for span in spans]}):
        return
    start_ns = spans[0].start_ns
    by_id = {span.id: span for span in spans}
    scale = _BAR_CHARS / max(1, max(span.end_ns for span in spans) - start_ns)
    rows = [(("  " * min(depth, _DEPTH_MAX) + span.label)[:_LABEL_CHARS_MAX], span) for depth, span in _tree(spans)]
    width = max(len(label) for label, _ in rows)
    say(f"trace {_title(trace, spans)}")
    for label, span in rows:
        before = min(_BAR_CHARS - 1, int((span.start_ns - start_ns) * scale))
        bar = (" " * before + "█" * max(1, round((span.end_ns - span.start_ns) * scale)))[:_BAR_CHARS]
        remarks = [f"ERROR {span.error}"] if span.error else []
        if span.parent and span.parent not in by_id:
            remarks.append("(its parent is not in the file)")
        elif span.parent and (early_ns := by_id[span.parent].start_ns - span.start_ns) > 0:
            remarks.append(f"(clock skew: {_ms(early_ns)} or more)")
        took = _ms(span.end_ns - span.start_ns)
        say(" ".join([f"{label:<{width}} {took:>11} |{bar:<{_BAR_CHARS}}|", *remarks]))
        for key, value in span.tags if call["tags"] else ():
            say(f"{'':<{len(label) - len(label.lstrip()) + 4}}{key}={value}")


def _tree(spans: list[_Span]) -> Iterator[tuple[int, _Span]]:
    """Yield each span once with its depth, after its parent, even if the parent links form a cycle."""
    ids = {span.id for span in spans}
    seen = set()
    children = dict[str, list[_Span]]()
    for span in spans:
        children.setdefault(span.parent, []).append(span)
    left = [(0, span) for span in sorted(spans, key=lambda span: span.parent in ids)][::-1]
    while left:
        depth, span = left.pop()
        if span not in seen:
            seen.add(span)
            yield depth, span
            left += [(depth + 1, child) for child in reversed(children.pop(span.id, []))]


def _traces(call: Call, prefix: str) -> list[tuple[str, list[_Span]]]:
    """Read the traces whose IDs start with `prefix`. Traces and their spans are sorted oldest first."""
    if not call.args:
        raise UsageError("give the file that the collector's `file` exporter writes, or - for stdin")
    name = call.args[0]
    found = dict[str, set[_Span]]()
    unread = 0
    try:
        for line in filter(str.strip, read_lines(name, _LINE_CHARS_MAX)):
            try:
                for trace, span in _spans(json.loads(line)):
                    if trace.startswith(prefix):
                        found.setdefault(trace, set()).add(span)
            except ValueError, TypeError, LookupError, AttributeError, RecursionError, OverflowError:
                unread += 1
    except InputError as error:
        raise Failed(f"cannot read {error}") from None
    if unread:
        note(f"lines of {name} that were skipped because they are not OTLP JSON: {unread}")
    if not found:
        raise Failed(f"{name} has no trace {prefix}".rstrip())
    return sorted(((trace, sorted(spans)) for trace, spans in found.items()), key=lambda pair: pair[1][0])


def _spans(request: Any) -> Iterator[tuple[str, _Span]]:
    for resource in request.get("resourceSpans", ()):
        service = dict(_tags(resource.get("resource", {}))).get("service.name", "unknown")
        for span in (span for scope in resource.get("scopeSpans", ()) for span in scope.get("spans", ())):
            start_ns, end_ns = (int(span[f"{which}TimeUnixNano"]) % 2**64 for which in ("start", "end"))
            status = span.get("status", {})
            ids = (span["spanId"].lower(), span.get("parentSpanId", "").lower())
            error = str(status.get("message") or "failed") if status.get("code") in (2, "STATUS_CODE_ERROR") else ""
            label = f"{service}: {span.get('name', '')}"
            yield span["traceId"].lower(), _Span(start_ns, max(start_ns, end_ns), *ids, label, error, _tags(span))


def _tags(holder: Any) -> tuple[tuple[str, str], ...]:
    pairs = holder.get("attributes", ())
    return tuple((str(pair["key"]), str(value)) for pair in pairs for value in pair.get("value", {}).values())


def _summary(trace: str, spans: list[_Span]) -> dict[str, object]:
    return {
        "TraceID": trace,
        "Name": spans[0].label,
        "DurationNs": _duration_ns(spans),
        "SpanCount": len(spans),
        "FailedCount": sum(bool(span.error) for span in spans),
    }


def _span_as_json(span: _Span) -> dict[str, object]:
    return {
        "SpanID": span.id,
        "ParentID": span.parent,
        "Name": span.label,
        "StartNs": span.start_ns,
        "DurationNs": span.end_ns - span.start_ns,
        "Error": span.error,
        "Tags": dict(span.tags),
    }


def _title(trace: str, spans: list[_Span]) -> str:
    summary = _summary(trace, spans)
    return f"{trace}  {_ms(_duration_ns(spans))}  {len(spans)} spans, {summary['FailedCount']} failed"


def _duration_ns(spans: list[_Span]) -> int:
    return max(span.end_ns for span in spans) - spans[0].start_ns


def _ms(ns: int) -> str:
    return f"{ns / 1e6:.2f} ms"


_TEXT = "FILE is the output of an OpenTelemetry collector's `file` exporter, or - for stdin."

COMMANDS = {
    "list": Command(
        "trace list FILE",
        "List the traces in a file",
        _list,
        (FORMAT,),
        text=_TEXT,
        max_args=1,
        example="rostra trace list traces.json",
    ),
    "show": Command(
        "trace show FILE [ID] [options]",
        "Show one trace as a tree",
        _show,
        (Flag("tags", "Also show the attributes of each span.", "switch"), FORMAT),
        text=f"{_TEXT} ID may be a prefix. Without it, the newest trace is shown.",
        max_args=2,
        example="rostra trace show traces.json 4bf92f -tags",
    ),
}
