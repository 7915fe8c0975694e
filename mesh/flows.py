"""Flows: what proxies count, how counts add up, and the figures that people read.

Both ends of a call count it. The source knows what its application saw, and how often it tried. The destination knows
what the intentions decided. `figures` makes one row of both, so that nothing counts twice.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from operator import add
from typing import Any, NamedTuple

from rostra.acl.authorizer import Authorizer
from rostra.wire.errors import BadRequest

SOURCE, DESTINATION = "source", "destination"
ALLOWED, DENIED = "allowed", "denied"
#: A caller without a certificate, and all for which there was no room.
UNKNOWN, OTHERS = "(unknown)", "(others)"
MINUTE, HOUR, DAY = 60, 3600, 86_400
#: By the seconds of a slot, for how long such slots are kept.
KEPT_S = {MINUTE: DAY, HOUR: 2 * DAY, DAY: 14 * DAY}
#: Of one answer.
FLOWS_MAX = 50_000
NAME_CHARS_MAX = 256


class Flow(NamedTuple):
    """What is counted together. It is on disks and on the wire: new fields go to the end.

    `outcome`: "2xx" to "5xx", of connections "ok", and "failed" where there was no answer. Only answers have `node`,
    and `time_ms`, at which a slot begins.
    """

    reporter: str
    source: str
    destination: str
    protocol: str = "tcp"
    outcome: str = "ok"
    decision: str = ""
    rule: str = ""
    tls: bool = True
    subset: str = ""
    port: int = 0
    method: str = ""
    route: str = ""
    node: str = ""
    time_ms: int = 0

    @property
    def own(self) -> str:
        """The service whose proxy has counted it."""
        return self.source if self.reporter == SOURCE else self.destination

    @property
    def text_bytes(self) -> int:
        return len("".join((*self[:7], self.subset, self.method, self.route)).encode())


#: The words of `?by=`, each with its field and its name in an answer.
DIMENSIONS = {name: (name, name.capitalize()) for name in Flow._fields[1:-1] if name != "outcome"}
DIMENSIONS |= {"class": ("outcome", "Class"), "tls": ("tls", "TLS"), "time": ("time_ms", "Time")}

#: The first and last time in Unix milliseconds, sums, and how many took at most each of BOUNDS_US. Zeros at its end are
#: left out. SENT is what the source sent.
Tally = list[int]
FIRST, LAST, COUNT, TRIES, SENT, RECEIVED, TOOK_US, BUCKETS = range(8)
#: From 64 µs to nine minutes. The last bucket has all that took longer, too.
BOUNDS_US = tuple(64 << i for i in range(24))
Tallies = dict[Flow, Tally]
#: How many, their tries, bytes sent and received, and the microseconds of all (0: not known). They share one bucket.
Counts = tuple[int, int, int, int, int]

#: A sum stays there, whatever a proxy claims.
_SUM_MAX = 1 << 56
#: Of one flow, so that a block holds all its rows.
_TEXT_BYTES_MAX = 2300
_KINDS = [*map(type, Flow("", "", ""))]
_FAILURES = ("5xx", "failed")


class Question(NamedTuple):
    """`service`: at either end. `is_live`: the last single calls, in place of sums."""

    since_s: int = 300
    by: tuple[str, ...] = (SOURCE, DESTINATION)
    source: str = ""
    destination: str = ""
    service: str = ""
    only_denied: bool = False
    is_live: bool = False

    @classmethod
    def read(cls, fields: Sequence[Any]) -> Question:
        """Raises BadRequest."""
        found = cls(*fields[: len(cls._fields)])
        if [*map(type, found)] != [*map(type, cls())] or max(map(len, found[2:5])) > NAME_CHARS_MAX:
            raise BadRequest(f"a question about flows names services by at most {NAME_CHARS_MAX} characters")
        if not 0 < found.since_s <= KEPT_S[DAY]:
            raise BadRequest("since must be from 1s to 14d: older flows are not kept")
        if len(found.by) > len(DIMENSIONS) or not all(word in DIMENSIONS for word in found.by):
            raise BadRequest(f"by takes these words, with commas between them: {', '.join(DIMENSIONS)}")
        return found

    @property
    def span_s(self) -> int:
        """Of the slots that answer it."""
        if "time" in self.by:
            return MINUTE if self.since_s <= KEPT_S[MINUTE] else DAY
        return MINUTE if self.since_s <= 2 * HOUR else HOUR if self.since_s <= KEPT_S[HOUR] else DAY

    def begins(self, now_s: float) -> int:
        """Unix seconds: the slot in which its time begins counts whole."""
        return int(now_s - self.since_s) // self.span_s * self.span_s

    def reduced(self, flow: Flow) -> Flow | None:
        """Without the details that it does not ask for; None where it is not meant."""
        source, destination, by = flow.source.lower(), flow.destination.lower(), self.by
        if (
            self.source.lower() not in ("", "*", source)
            or self.destination.lower() not in ("", "*", destination)
            or self.service.lower() not in ("", "*", source, destination)
            or (self.only_denied and flow.decision != DENIED)
        ):
            return None
        return Flow(
            *flow[:8],
            flow.subset * ("subset" in by),
            flow.port * ("port" in by),
            flow.method * ("method" in by),
            flow.route * ("route" in by),
        )


def may_see(can: Authorizer, source: str, destination: str) -> bool:
    """A flow names both services, and an intention of the destination."""
    is_named = source not in (UNKNOWN, OTHERS)
    return (
        can.service_read(destination) and can.intention_read(destination) and (not is_named or can.service_read(source))
    )


def sees_all(can: Authorizer, question: Question) -> bool:
    """By its rights alone: whether anything was left out would tell of flows that it may not see."""
    source, destination = (name.strip("*") for name in (question.source, question.destination))
    of_all = can.service_read_all("")
    into = may_see(can, UNKNOWN, destination) if destination else of_all and can.intention_read_all("")
    return into and (can.service_read(source) if source else of_all)


def count(tallies: Tallies, flow: Flow, counts: Counts, now_ms: int) -> None:
    tally = tallies.get(flow)
    if tally is None:
        tally = tallies[flow] = [now_ms, now_ms, 0, 0, 0, 0, 0]
    n, tries, sent, received, took_us = counts
    tally[LAST] = now_ms
    tally[COUNT] += n
    tally[TRIES] += tries
    tally[SENT] += sent
    tally[RECEIVED] += received
    if n and took_us:
        tally[TOOK_US] += took_us
        at = BUCKETS + min((took_us // n >> 6).bit_length(), 23)
        if at >= len(tally):
            tally += [0] * (at + 1 - len(tally))
        tally[at] += n


def joined(one: Sequence[int], other: Sequence[int] | None) -> Tally:
    if other:
        found = [*map(add, one, other), *(one[len(other) :] or other[len(one) :])]
        found[FIRST], found[LAST] = min(one[FIRST], other[FIRST]), max(one[LAST], other[LAST])
    else:
        found = list(one)
    return found if sum(found) <= _SUM_MAX else [min(n, _SUM_MAX) for n in found]


def read_row(row: Any) -> tuple[Flow, Tally]:
    """Of a peer that may mean harm. Raises ValueError and TypeError."""
    fields, tally = row
    flow = Flow(*fields[: len(_KINDS)])
    if [*map(type, flow)] != _KINDS or not BUCKETS <= len(tally) <= BUCKETS + len(BOUNDS_US):
        raise ValueError("a flow has fields of other kinds")
    if type(sum(tally)) is not int or min(tally) < 0 or max(tally) > _SUM_MAX or flow.time_ms >> 46:
        raise ValueError("a flow has impossible counts")
    if flow.text_bytes > _TEXT_BYTES_MAX:
        raise ValueError("a flow has names that are too long")
    return flow, list(tally)


# -- figures ----------------------------------------------------------------------------------------------------------


class _Sum:
    """Of several flows. `refused`: those that were denied with an answer, which is no failure to their source."""

    def __init__(self) -> None:
        self.tally: Tally = []
        self.failed = self.denied = self.refused = 0
        self.flows: list[Flow] = []

    def take(self, flow: Flow, tally: Tally) -> None:
        self.tally = joined(tally, self.tally)
        self.flows.append(flow)
        is_denied, has_failed = flow.decision == DENIED, flow.outcome in _FAILURES
        self.failed += tally[COUNT] * (is_denied or has_failed)
        self.denied += tally[COUNT] * is_denied
        self.refused += tally[COUNT] * (is_denied and not has_failed)

    def take_ends(self, source: _Sum | None, destination: _Sum | None) -> None:
        """What both ends of one pair have counted."""
        if source and destination and destination.tally[COUNT] > 2 * source.tally[TRIES]:
            source = None  # most calls come from where nobody counts, perhaps with a stolen certificate
        own = source or destination
        assert own is not None
        failed = own.failed
        if source and destination:
            # A source of TCP learns of a deny only by the end of its connection.
            failed += destination.failed if own.flows[0].protocol == "tcp" else destination.refused
            self.flows += destination.flows
        self.tally = joined(own.tally, self.tally)
        self.flows += own.flows
        self.failed += min(failed, own.tally[COUNT])
        self.denied += destination.denied if destination else 0


def figures(tallies: Tallies, question: Question, now_s: float) -> Iterator[dict[str, Any]]:
    """The rows of `GET /v1/connect/flows`, in order; times are Unix milliseconds."""
    fields = [Flow._fields.index(DIMENSIONS[word][0]) for word in question.by]
    pairs: dict[tuple[Any, ...], dict[str, _Sum]] = {}
    for flow, tally in of_one_end(tallies, _end_for(question)):
        ends = pairs.setdefault((*(flow[i] for i in fields), flow.source, flow.destination), {})
        ends.setdefault(flow.reporter, _Sum()).take(flow, tally)
    rows: dict[tuple[Any, ...], _Sum] = {}
    for key, ends in pairs.items():
        rows.setdefault(key[:-2], _Sum()).take_ends(ends.get(SOURCE), ends.get(DESTINATION))
    for key in sorted(rows):
        named = {DIMENSIONS[word][1]: value for word, value in zip(question.by, key)}
        seconds = now_s - question.begins(now_s)
        if "Time" in named:
            seconds = min(question.span_s, now_s - named["Time"] / 1000)
        yield named | _shown(rows[key], max(seconds, 1.0), int(now_s * 1000))


def of_one_end(tallies: Tallies, end: str) -> Iterable[tuple[Flow, Tally]]:
    """What that end has counted. The other one speaks for pairs of which it knows nothing."""
    known = {flow[1:3] for flow in tallies if flow.reporter == end}
    return (row for row in tallies.items() if row[0].reporter == end or row[0][1:3] not in known)


def latency_ms(tally: Tally, quantile: float) -> float | None:
    """As if the times in a bucket were spread evenly."""
    left = quantile * sum(tally[BUCKETS:])
    for low, high, n in zip((0, *BOUNDS_US), BOUNDS_US, tally[BUCKETS:]):
        if n and left <= n:
            return round((low + (high - low) * left / n) / 1000, 3)
        left -= n
    return None


def _end_for(question: Question) -> str:
    """Where the ends would put one call into different rows, only one of them counts."""
    if question.is_live:
        return ""
    by = set(question.by)
    return DESTINATION if by & {"decision", "rule", "port", "node"} else SOURCE if by & {"subset", "class"} else ""


def _shown(row: _Sum, seconds: float, now_ms: int) -> dict[str, Any]:
    tally, reporters = row.tally, {flow.reporter for flow in row.flows}
    requests, tries = tally[COUNT], max(tally[TRIES], tally[COUNT])
    return {
        "Protocol": min(flow.protocol for flow in row.flows),
        "Requests": requests,
        "Rate": requests / seconds,
        "Failed": row.failed,
        "Denied": row.denied,
        "Success": 1 - row.failed / requests if requests else None,
        "Tries": tries,
        "ActualRate": tries / seconds,
        "ActualSuccess": (requests - row.failed) / tries if tries else None,
        **{f"P{p}Ms": latency_ms(tally, p / 100) for p in (50, 95, 99)},
        "MeanMs": round(tally[TOOK_US] / timed / 1000, 3) if (timed := sum(tally[BUCKETS:])) else None,
        "BytesSent": tally[SENT],
        "BytesReceived": tally[RECEIVED],
        "Secured": all(flow.tls for flow in row.flows),
        "DeniedBy": sorted({flow.rule for flow in row.flows if flow.decision == DENIED and flow.rule}),
        "First": min(tally[FIRST], tally[LAST], now_ms),
        "Last": min(tally[LAST], now_ms),
        "CountedBy": "both" if len(reporters) > 1 else min(reporters),
    }
