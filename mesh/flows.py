"""Flows: the traffic counters that proxies report, and their aggregation into statistics.

The proxies at both ends of a call count it. The source's proxy knows the result that its application saw, and how often
the call was retried. The destination's proxy knows whether the intentions allowed the call. `flow_stats` matches the
two reports before it groups them, so that each call counts once, however the calls are grouped.

An end at another site is named `peer:SITE/SERVICE`. The site is part of the name, so that no reader, of any version,
merges it with a local service.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate, pairwise
from operator import add, attrgetter, sub
from typing import Any, NamedTuple

from rostra.acl.authorizer import Authorizer
from rostra.acl.intention_marks import qualified, split_source
from rostra.mesh.proxy_limits import BY_RULE
from rostra.wire.errors import BadRequest

SOURCE = "source"
DESTINATION = "destination"
ALLOWED = "allowed"
DENIED = "denied"
CANCELLED = "cancelled"
#: The placeholder name for a caller without a certificate, and for the destination of an unrouted call.
UNKNOWN = "(unknown)"
#: The placeholder name for flows beyond the size limit.
OTHERS = "(others)"
MINUTE = 60
HOUR = 3600
DAY = 86_400
#: Retention in seconds, by the length of a time slot.
KEPT_S = {MINUTE: DAY, HOUR: 2 * DAY, DAY: 14 * DAY}
#: Maximum flows in one response.
FLOWS_MAX = 50_000
NAME_CHARS_MAX = 256
#: The gRPC statuses that OpenTelemetry counts as server errors.
GRPC_FAILURES = (2, 4, 12, 13, 14, 15)


class Flow(NamedTuple):
    """The key under which proxies count calls: source, destination, outcome and further dimensions.

    Flows are stored and transmitted as tuples, so add new fields at the end. `outcome` is "2xx" to "5xx" for an HTTP
    response, "ok" for a TCP connection, "cancelled" for a request that its client has given up, or "failed" if there
    was no whole response. `node` and `time_ms` (the start of the time slot) are set only in query results.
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
    #: The response began, but the application or a proxy ended it early. The outcome is then a failure.
    is_cut: bool = False
    #: More than one attempt may have reached an application. Only the source's proxy knows this.
    is_repeated: bool = False

    @property
    def own(self) -> str:
        """Return the service whose proxy reported this flow."""
        return self.source if self.reporter == SOURCE else self.destination

    @property
    def site(self) -> str:
        """Return the site of the remote end, or "" if both ends are at this site."""
        return split_source(self.source)[0] or split_source(self.destination)[0]

    @property
    def is_refused_at_source(self) -> bool:
        """Return whether the source's own proxy, such as a gateway, refused the call, so that no destination saw it."""
        return self.decision == DENIED and self.reporter == SOURCE

    def refused(self, cause: str) -> Flow:
        """Return this flow as denied by the reporting proxy, for another cause than an intention."""
        return self._replace(decision=DENIED, rule=f"{self.own}: {cause}")

    @property
    def text_bytes(self) -> int:
        return len("".join((*self[:7], self.subset, self.method, self.route)).encode())


#: The values of `?by=`, each with its field in `Flow` and its name in a response.
DIMENSIONS = {
    name: (name, name.capitalize()) for name in Flow._fields[1 : Flow._fields.index("time_ms")] if name != "outcome"
}
DIMENSIONS |= {"class": ("outcome", "Class"), "tls": ("tls", "TLS"), "time": ("time_ms", "Time")}
DIMENSIONS |= {"site": ("site", "Site")}

#: The counters of one flow: first and last time in Unix milliseconds, sums, and a latency histogram over BOUNDS_US
#: without trailing zeros. SENT is the bytes that the source sent.
Tally = list[int]
FIRST, LAST, COUNT, TRIES, SENT, RECEIVED, TOOK_US, BUCKETS = range(8)
#: From 64 µs to nine minutes. The last bucket also counts all slower calls.
BOUNDS_US = tuple(64 << i for i in range(24))
Tallies = dict[Flow, Tally]
#: Calls, tries, bytes sent, bytes received, and total microseconds (0: unknown). All calls go into one bucket.
Counts = tuple[int, int, int, int, int]

#: Sums saturate at this value, whatever a proxy reports.
_SUM_MAX = 1 << 56
#: Limit for the names in one flow, so that a block of the flow log can hold all of its rows.
_TEXT_BYTES_MAX = 2300
_KINDS = [*map(type, Flow("", "", ""))]
_FAILURES = ("5xx", "failed")
#: The dimensions that the destination's proxy supplies.
_OF_DESTINATION = {"decision", "rule", "port", "node"}
#: The reporter of a flow that was matched from the reports of both ends.
_BOTH = "both"


class FlowQuery(NamedTuple):
    """A query for flows. `service` matches either end. `is_live` asks for the latest single calls instead of sums.

    `since_s` and `until_s` count back from now. Only a query that `has_marks` gets flows with `is_cut` and
    `is_repeated`, because 0.7.0 lacks those fields and would take two flows for one.
    """

    since_s: int = 300
    by: tuple[str, ...] = (SOURCE, DESTINATION)
    source: str = ""
    destination: str = ""
    service: str = ""
    only_denied: bool = False
    is_live: bool = False
    until_s: int = 0
    has_marks: bool = False

    @classmethod
    def read(cls, fields: Sequence[Any]) -> FlowQuery:
        """Validate a query received as a list of fields. Raises BadRequest."""
        found = cls(*fields[: len(cls._fields)])
        if [*map(type, found)] != [*map(type, cls())] or max(map(len, found[2:5])) > NAME_CHARS_MAX:
            raise BadRequest(f"a service name in a flow query may have at most {NAME_CHARS_MAX} characters")
        if not 0 < found.since_s <= KEPT_S[DAY]:
            raise BadRequest("since must be from 1s to 14d: older flows are not kept")
        if not 0 <= found.until_s <= found.since_s or (found.until_s and found.is_live):
            raise BadRequest("until must be later than since, and cannot be used with live")
        if len(found.by) > len(DIMENSIONS) or not all(word in DIMENSIONS for word in found.by):
            raise BadRequest(f"by must be a comma-separated list of: {', '.join(DIMENSIONS)}")
        return found

    @property
    def span_s(self) -> int:
        """Return the length of the time slots that serve this query."""
        if "time" in self.by and not self.until_s:
            return MINUTE if self.since_s <= KEPT_S[MINUTE] else DAY
        if self.since_s <= KEPT_S[MINUTE] and ("time" in self.by or self.since_s - self.until_s <= 2 * HOUR):
            return MINUTE
        if self.since_s <= KEPT_S[HOUR]:
            return HOUR
        return DAY

    def begins(self, now_s: float) -> int:
        """Return the start of the earliest time slot that the query covers, in Unix seconds. The whole slot is
        included, even if the requested period starts partway through it.
        """
        return int(now_s - self.since_s) // self.span_s * self.span_s

    def last_slot(self, now_s: float) -> int:
        """Return the start of the latest time slot that the query covers, in Unix seconds."""
        return int(now_s - self.until_s) // self.span_s * self.span_s

    def ends(self, now_s: float) -> float:
        return min(now_s, self.last_slot(now_s) + self.span_s)

    def reduced(self, flow: Flow) -> Flow | None:
        """Return the flow without the dimensions that the query does not group by, or None if it is filtered out."""
        source = flow.source.lower()
        destination = flow.destination.lower()
        by = self.by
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
            is_cut=flow.is_cut and self.has_marks,
            is_repeated=flow.is_repeated and self.has_marks,
        )


def may_see(can: Authorizer, source: str, destination: str) -> bool:
    """Return whether the authorizer `can` may read the traffic from `source` to `destination`.

    This needs read permission on both services. It also needs read permission on the destination's intentions, because
    a flow shows which intention applied. As for imported services, the rules for a name apply to it at every site.
    """
    source = split_source(source)[1]
    destination = split_source(destination)[1]
    is_named = source not in (UNKNOWN, OTHERS)
    return (
        can.service_read(destination) and can.intention_read(destination) and (not is_named or can.service_read(source))
    )


def sees_all(can: Authorizer, question: FlowQuery) -> bool:
    """Return whether the authorizer `can` may read every flow that the query could match.

    The result depends only on permissions, not on the stored flows. Reporting whether rows were actually filtered would
    reveal that hidden flows exist.
    """
    source, destination = (split_source(name)[1].strip("*") for name in (question.source, question.destination))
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
        found[FIRST] = min(one[FIRST], other[FIRST])
        found[LAST] = max(one[LAST], other[LAST])
    else:
        found = list(one)
    return found if sum(found) <= _SUM_MAX else [min(n, _SUM_MAX) for n in found]


def read_row(row: Any) -> tuple[Flow, Tally]:
    """Validate a row from an untrusted peer. Raises ValueError or TypeError."""
    fields, tally = row
    flow = Flow(*fields[: len(_KINDS)])
    if [*map(type, flow)] != _KINDS or not BUCKETS <= len(tally) <= BUCKETS + len(BOUNDS_US):
        raise ValueError("a flow has fields of the wrong type")
    if type(sum(tally)) is not int or min(tally) < 0 or max(tally) > _SUM_MAX or flow.time_ms >> 46:
        raise ValueError("a flow has impossible counts")
    if flow.text_bytes > _TEXT_BYTES_MAX:
        raise ValueError("a flow has names that are too long")
    return flow, list(tally)


# -- statistics -------------------------------------------------------------------------------------------------------


class _Sum:
    """The summed counters of several flows. Denied requests are counted separately from failed requests."""

    def __init__(self) -> None:
        self.tally: Tally = []
        self.failed = self.denied = self.denied_tries = self.cut = self.repeated = 0
        self.flows: Tallies = {}

    def take(self, flow: Flow, tally: Tally) -> None:
        self.tally = joined(tally, self.tally)
        self.flows[flow] = joined(tally, self.flows[flow]) if flow in self.flows else tally
        if flow.decision == DENIED:
            self.denied += tally[COUNT]
            self.denied_tries += max(tally[TRIES], tally[COUNT])
            return
        if flow.outcome in _FAILURES:
            self.failed += tally[COUNT]
        self.cut += tally[COUNT] * flow.is_cut
        self.repeated += tally[COUNT] * flow.is_repeated


def flow_stats(tallies: Tallies, question: FlowQuery, now_s: float) -> Iterator[dict[str, object]]:
    """Yield the sorted rows of `GET /v1/connect/flows`. Times are Unix milliseconds."""
    fields = [DIMENSIONS[word][0] for word in question.by]
    blocked = _blocked_pairs({flow: tally for flow, tally in tallies.items() if not flow.is_refused_at_source})
    rows: dict[tuple[Any, ...], _Sum] = {}
    for flow, tally in _calls(tallies, question):
        if flow.decision == DENIED or not question.only_denied:
            rows.setdefault(tuple(getattr(flow, field) for field in fields), _Sum()).take(flow, tally)
    for key in sorted(rows):
        named = {DIMENSIONS[word][1]: value for word, value in zip(question.by, key)}
        seconds = question.ends(now_s) - question.begins(now_s)
        if "Time" in named:
            seconds = min(question.span_s, now_s - named["Time"] / 1000)
        is_blocked = all(_pair_of(flow) in blocked for flow in rows[key].flows)
        for name in ("Source", "Destination"):
            if site := split_source(named.get(name, ""))[0]:
                named[f"{name}Site"] = site
        yield named | _shown(rows[key], max(seconds, 1.0), int(now_s * 1000)) | {"Blocked": is_blocked}


def remote_decisions(local: Tallies, remote: Tallies, here: str, there: str) -> Tallies:
    """Return what the datacenter `there` counted for the callers of `here` that it has denied, under their local names.

    `local` has the flows of `here`, and `remote` those of `there`. The result has only pairs of services that `local`
    has too, so another site cannot add an edge.
    """
    called = {_pair_of(flow) for flow in local if flow.reporter == SOURCE}
    renamed = {
        flow._replace(source=split_source(flow.source)[1], destination=qualified(there, flow.destination)): tally
        for flow, tally in remote.items()
        if flow.reporter == DESTINATION and flow.site == here
    }
    denied = called & {_pair_of(flow) for flow in renamed if flow.decision == DENIED}
    return {flow: tally for flow, tally in renamed.items() if _pair_of(flow) in denied}


def _pair_of(flow: Flow) -> tuple[str, str, int]:
    return flow.source, flow.destination, flow.time_ms


def _blocked_pairs(tallies: Tallies) -> set[tuple[str, str, int]]:
    """Return the pairs of source and destination whose traffic is entirely blocked by intentions.

    A pair is blocked if it has denied calls and no allowed calls. A pair is also blocked if a denial came after its
    last allowed call. Denials by an L7 permission are excluded from this second case, because they affect only some
    requests.
    """
    allowed_ms: dict[tuple[str, str, int], int] = {}
    for flow, tally in tallies.items():
        if flow.decision == ALLOWED:
            allowed_ms[_pair_of(flow)] = max(tally[LAST], allowed_ms.get(_pair_of(flow), 0))
    return {
        pair
        for flow, tally in tallies.items()
        if flow.decision == DENIED
        # The rule of an L7 permission has a suffix, as in "web => api: Permissions[0]".
        and ((pair := _pair_of(flow)) not in allowed_ms or (": " not in flow.rule and tally[LAST] > allowed_ms[pair]))
    }


_Counted = tuple[Flow, Tally]


def _calls(tallies: Tallies, question: FlowQuery) -> Iterator[_Counted]:
    """Yield flows in which each call counts once. Only a live query can list a call as each end saw it."""
    by = set(question.by)
    if question.is_live and by & _OF_DESTINATION:
        yield from tallies.items()
        return
    pairs: dict[tuple[str, str, int], list[_Counted]] = {}
    for flow, tally in tallies.items():
        if flow.is_refused_at_source:
            yield flow, tally
        else:
            pairs.setdefault((flow.source, flow.destination, flow.time_ms * ("time" in by)), []).append((flow, tally))
    end = DESTINATION if by & _OF_DESTINATION and "subset" not in by else SOURCE
    for reports in pairs.values():
        is_of_one_end = len({flow.reporter for flow, _ in reports}) == 1
        yield from reports if is_of_one_end else _Matcher(reports, end).calls()


class _Matcher:
    """Matches the calls that a source has sent with those that its destination has received.

    The source's counts decide how many calls there were and how they ended, because only its proxy sees retries and
    calls that reach no instance. The destination adds its decision, rule, node and port. `end` says whose paths,
    tries, bytes and latencies are shown.

    How many calls are matched must depend only on sums over all paths, subsets, nodes and ports. Hosts omit the
    dimensions that a query does not group by, so the totals would otherwise differ between groupings.
    """

    def __init__(self, reports: list[_Counted], end: str) -> None:
        self._end = end
        # The counters of the calls that are not matched yet.
        self._sent = [(flow, list(tally)) for flow, tally in reports if flow.reporter == SOURCE]
        self._received = [(flow, list(tally)) for flow, tally in reports if flow.reporter != SOURCE]
        self._open = {flow for flow, tally in reports if not tally[COUNT] and flow.reporter == end}
        self._found: list[_Counted] = []
        # Neither end knows which of several instances belongs to which of several subsets.
        has_subsets = len({flow.subset for flow, _ in self._sent}) > 1
        self._knows_node = not has_subsets or len({flow.node for flow, _ in self._received}) == 1
        self._knows_port = not has_subsets or len({flow.port for flow, _ in self._received}) == 1

    def calls(self) -> Iterator[_Counted]:
        # If most calls come from a source that reports nothing, perhaps with a stolen certificate, the destination's
        # counts decide instead.
        counting_end = DESTINATION if _requests(self._received) > 2 * _tries(self._sent) else SOURCE
        self._match_denials()
        allowed = [one for one in self._received if one[0].decision != DENIED]
        self._match(  # the source of a TCP connection does not learn that the application is down
            [one for one in self._sent if one[0].outcome == "ok"],
            [one for one in allowed if one[0].outcome == "failed"],
        )
        self._match_equal(self._sent, allowed, attrgetter("outcome", "method", "route"))
        self._match_equal(self._sent, allowed, attrgetter("outcome"))  # a route may have rewritten the path
        if counting_end == SOURCE:  # after a timeout or a reset, the two ends see different outcomes
            unanswered = [one for one in allowed if one[0].outcome in ("failed", CANCELLED)]
            self._match([one for one in self._sent if one[0].outcome in (*_FAILURES, CANCELLED)], unanswered)
        yield from self._found
        for flow, tally in (*self._sent, *self._received):
            if tally[COUNT] and flow.reporter == counting_end:
                yield flow, tally
            elif flow.decision == DENIED and flow.outcome == "failed":
                continue  # the retries of a refused handshake, which the source has counted as tries
            elif flow in self._open or (tally[COUNT] and flow.reporter == self._end == DESTINATION):
                # An open stream, an attempt that was retried, or a call that its source has not reported yet.
                tries = tally[TRIES] if flow.outcome in _FAILURES else 0
                yield flow, [*tally[:COUNT], 0, tries, *tally[SENT:]]

    def _match_denials(self) -> None:
        """Mark the source's requests that the destination has denied.

        A source's proxy does not learn that an intention denied a request. It sees a 403, a 503 after several refused
        handshakes, or a TCP connection that closes.
        """
        allows_none = all(flow.decision != ALLOWED for flow, _ in self._received)
        sent = _grouped(
            (one for one in self._sent if not one[0].is_cut),
            lambda flow: "failed" if flow.protocol == "tcp" or flow.outcome in _FAILURES else flow.outcome,
        )
        denied = (one for one in self._received if one[0].decision == DENIED)
        for outcome, denials in _grouped(denied, attrgetter("outcome")).items():
            candidates = sent.get(outcome, [])
            requests, tries, denied_tries = _requests(candidates), _tries(candidates), _requests(denials)
            if not 0 < denied_tries <= 2 * tries:  # from a source that reports nothing
                self._found += [(flow, _take(tally, tally[COUNT])) for flow, tally in denials if tally[COUNT]]
                continue
            rule = max(denials, key=lambda one: one[1][LAST])[0].rule
            # A denied TCP connection looks "ok". Refused handshakes are retried, and other errors usually are not.
            candidates.sort(key=lambda one: (one[0].outcome != "ok", -one[1][TRIES] / max(1, one[1][COUNT])))
            if outcome == "failed" and not allows_none:
                tries_each = -(-tries // requests)
                estimate = max(1, round(denied_tries / tries_each), denied_tries - (tries - requests))
                self._match(candidates, denials, estimate)
                continue
            if outcome != "failed":
                self._match_equal(candidates, denials, attrgetter("method", "route"))
            self._match(candidates, denials)
            if allows_none:  # the two ends report at different moments, so the source's surplus was denied as well
                self._found += [
                    (flow._replace(decision=DENIED, rule=rule), [*_take(tally, tally[COUNT])[:SENT], 0, 0, 0])
                    for flow, tally in candidates
                    if tally[COUNT]
                ]

    def _match_equal(self, sent: list[_Counted], received: list[_Counted], key: Callable[[Flow], object]) -> None:
        groups = _grouped(received, key)
        for value, those in _grouped(sent, key).items():
            self._match(those, groups.get(value, []))

    def _match(self, sent: list[_Counted], received: list[_Counted], count_max: int = _SUM_MAX) -> None:
        """Match as many calls as possible: the first ones of `sent`, and an equal share of each of `received`."""
        total = min(_requests(sent), _requests(received), count_max)
        if not total:
            return
        waiting = [one for one in reversed(sent) if one[1][COUNT]]
        shares = _shares([tally[COUNT] for _, tally in received], total, _requests(received))
        for (there, received_tally), left in zip(received, shares):
            while left:
                here, sent_tally = waiting[-1]
                n = min(left, sent_tally[COUNT])
                left -= n
                self._add(here, _take(sent_tally, n), there, _take(received_tally, n))
                if not sent_tally[COUNT]:
                    waiting.pop()

    def _add(self, sent: Flow, sent_tally: Tally, received: Flow, received_tally: Tally) -> None:
        """Record calls that both ends have counted."""
        is_denied = received.decision == DENIED
        is_of_destination = self._end == DESTINATION
        # A refused handshake has no path. `intention suggest` must not learn an allowed path from the source.
        has_own_path = bool(received.route) if is_denied else is_of_destination
        path = received if has_own_path else sent
        flow = sent._replace(
            reporter=DESTINATION if is_of_destination else _BOTH,
            outcome="failed" if sent.outcome == "ok" and received.outcome == "failed" else sent.outcome,
            decision=received.decision,
            rule=received.rule if is_denied else sent.rule or received.rule,
            tls=sent.tls and received.tls,
            port=received.port * self._knows_port,
            method=path.method,
            route=path.route,
            node=received.node * self._knows_node,
            time_ms=received.time_ms,
        )
        if is_denied:
            self._found.append((flow, [*received_tally[:COUNT], *sent_tally[COUNT:SENT], 0, 0, 0]))
        else:
            self._found.append((flow, received_tally if is_of_destination else sent_tally))


def _grouped[Key](flows: Iterable[_Counted], key: Callable[[Flow], Key]) -> dict[Key, list[_Counted]]:
    groups: dict[Key, list[_Counted]] = {}
    for one in flows:
        groups.setdefault(key(one[0]), []).append(one)
    return groups


def _requests(flows: list[_Counted]) -> int:
    return sum(tally[COUNT] for _, tally in flows)


def _tries(flows: list[_Counted]) -> int:
    return sum(max(tally[TRIES], tally[COUNT]) for _, tally in flows if tally[COUNT])


def _shares(counts: Sequence[int], part: int, whole: int) -> list[int]:
    """Multiply each count by `part / whole`, and round so that the errors do not add up."""
    sums = ((total * part + whole // 2) // whole for total in accumulate(counts, initial=0))
    return [after - before for before, after in pairwise(sums)]


def _take(tally: Tally, n: int) -> Tally:
    """Remove `n` calls from a tally, and return them with their share of its other counters."""
    whole = tally[COUNT]
    taken = list(tally)
    if n < whole:
        taken[COUNT:] = [total * n // whole for total in tally[COUNT:BUCKETS]] + _shares(tally[BUCKETS:], n, whole)
    tally[COUNT:] = map(sub, tally[COUNT:], taken[COUNT:])
    return taken


def of_one_end(tallies: Tallies, end: str) -> Iterable[tuple[Flow, Tally]]:
    """Return the flows that one end of the calls reported. `end` is SOURCE or DESTINATION.

    If that end reported nothing for a pair of services, the other end's flows are returned for that pair.
    """
    known = {flow[1:3] for flow in tallies if flow.reporter == end}
    return (row for row in tallies.items() if row[0].reporter == end or row[0][1:3] not in known)


def latency_ms(tally: Tally, quantile: float) -> float | None:
    """Estimate a latency quantile by linear interpolation within its bucket."""
    left = quantile * sum(tally[BUCKETS:])
    for low, high, n in zip((0, *BOUNDS_US), BOUNDS_US, tally[BUCKETS:]):
        if n and left <= n:
            return round((low + (high - low) * left / n) / 1000, 3)
        left -= n
    return None


def _shown(row: _Sum, seconds: float, now_ms: int) -> dict[str, object]:
    tally = row.tally
    reporters = {flow.reporter for flow in row.flows}
    requests = tally[COUNT]
    tries = max(tally[TRIES], tally[COUNT])
    allowed = requests - row.denied
    allowed_tries = max(allowed, tries - row.denied_tries)
    denials = [flow for flow in row.flows if flow.decision == DENIED]
    timed_by = [one for one in denials if one.reporter != SOURCE or one.rule.startswith(f"{one.own}: ")] or denials
    failed_ms = [one[LAST] for flow, one in row.flows.items() if flow.decision != DENIED and flow.outcome in _FAILURES]
    return {
        "Protocol": min(flow.protocol for flow in row.flows),
        "Requests": requests,
        "Rate": requests / seconds,
        "Failed": row.failed,
        "Cut": row.cut,
        "Repeated": row.repeated,
        "Denied": row.denied,
        "Success": 1 - row.failed / allowed if allowed else None,
        "Tries": tries,
        "FailedTries": allowed_tries - (allowed - row.failed),
        "ActualRate": tries / seconds,
        "ActualSuccess": (allowed - row.failed) / allowed_tries if allowed_tries else None,
        **{f"P{p}Ms": latency_ms(tally, p / 100) for p in (50, 95, 99)},
        "MeanMs": round(tally[TOOK_US] / timed / 1000, 3) if (timed := sum(tally[BUCKETS:])) else None,
        "BytesSent": tally[SENT],
        "BytesReceived": tally[RECEIVED],
        "Secured": all(flow.tls for flow in row.flows),
        "DeniedBy": sorted({flow.rule for flow in denials if flow.rule}),
        "LimitedBy": sorted({BY_RULE[flow.rule].name for flow in row.flows if flow.rule in BY_RULE}),
        "LastDenied": min(max(row.flows[flow][LAST] for flow in timed_by), now_ms) if denials else None,
        "LastFailed": min(max(failed_ms), now_ms) if row.failed else None,
        "First": min(tally[FIRST], tally[LAST], now_ms),
        "Last": min(tally[LAST], now_ms),
        "CountedBy": _BOTH if len(reporters) > 1 else min(reporters),
    }
