"""The flow log of one host: counts of the calls between services. The current minute is in memory, the rest in files.

A flow is a group of calls with the same source, destination, outcome, class of URL path and so on. Clients choose the
paths and proxies report the peer names, so the number of flows could grow without limit. Two limits therefore apply per
day: on the path classes of each pair of services, and on the flows of each service.

The methods take the current time as an argument, and must all be called from one thread.
"""

from collections import Counter, deque
from collections.abc import Callable, Iterable
from functools import lru_cache
from pathlib import Path
from typing import Any, NamedTuple

from rostra.agent.proxies.flows.files import FlowLogFiles
from rostra.agent.proxies.flows.pair_metrics import Pair, PairMetrics, without_peer
from rostra.mesh import flows, paths
from rostra.mesh.flows import DAY, FLOWS_MAX, MINUTE, Counts, Flow, FlowQuery, Tallies, count, joined
from rostra.runtime.clocks.trusted_clock import TrustedClock
from rostra.runtime.observability.metrics import Metrics

#: How many path classes are kept as they are, per pair of services and day.
ROUTES_MAX = 64
#: How many more are kept in a widened form.
WIDER_MAX = 32
#: Maximum flows per service and day.
OF_SERVICE_MAX = 20_000
#: A flow counts once more each time its names take this many bytes.
_FLOW_BYTES = 128
#: With more flows than this in memory, the current minute is stored early, in parts.
PRESENT_MAX = 8192
LIVE_MAX = 2048


class Answer(NamedTuple):
    """The result of a flow query. `is_partial` is true if some flows of the period are missing."""

    tallies: Tallies
    is_partial: bool = False


class FlowLog:
    """The counters of each flow, by minute, hour and day. File errors go to `warn(event, **fields)` and are not
    fatal. With a `clock`, files do not expire early because the time has jumped.
    """

    def __init__(
        self, directory: Path | None, bytes_max: int, warn: Callable[..., object], clock: TrustedClock | None = None
    ) -> None:
        self._clock = clock
        self._files = FlowLogFiles(directory, bytes_max, self._damaged)
        self._warn = warn
        self._minute = 0
        self._present: Tallies = {}
        self._live: deque[tuple[int, Flow, Counts]] = deque(maxlen=LIVE_MAX)
        self._routes: dict[tuple[str, ...], set[str]] = {}
        self._seen: dict[str, set[int]] = {}  # by service, the hashes of today's flows
        self.pairs = PairMetrics(self._forget)
        self.losses = Counter(dropped=0, damaged=0)

    def open(self) -> None:
        try:
            self._files.open()
        except OSError as error:
            self._warn("cannot read the flow log", error=str(error))
        if self._clock is not None and self._files.sizes:
            # The oldest minute is used, because the newest file may have been written with a wrong clock.
            self._clock.resume(min(self._files.sizes)[1])

    def take(self, calls: Iterable[tuple[Flow, Counts]], now_s: float) -> None:
        """Count calls in the current minute. A finished minute is stored first, even if `calls` is empty."""
        minute = int(now_s) // MINUTE * MINUTE
        now_ms = int(now_s * 1000)
        present = self._present
        if minute != self._minute:
            self.store(now_s)
            if minute // DAY != self._minute // DAY:
                self._routes = {}
                self._seen = {}
            self._minute = minute
        self.pairs.expire()
        batch: Tallies = {}
        for flow, counts in calls:
            if flow not in present and flow not in batch:
                flow = self._within_bounds(flow)
            count(batch, flow, counts, now_ms)
            self._live.append((now_ms, flow, counts))
        for flow, tally in batch.items():
            if flow not in present and len(present) >= PRESENT_MAX:
                self.store(now_s)
            present[flow] = joined(tally, present.get(flow))
            self.pairs.add(flow, tally)

    def drop(self, calls: int) -> None:
        """Record that this many calls of the current minute could not be counted."""
        if calls:
            self.losses["dropped"] += calls
            self._files.lose(self._minute)

    def store(self, now_s: float) -> None:
        try:
            if self._present:
                self._files.add(self._minute, self._present)
        except OSError as error:
            self.drop(sum(tally[flows.COUNT] for tally in self._present.values()))
            self._warn("flows cannot be stored", error=str(error), change="free up space in the data directory")
        self._present.clear()
        try:
            self._files.tidy(now_s if self._clock is None else self._clock.read().earliest_ms / 1000)
        except OSError as error:
            self._warn("old flows cannot be removed", error=str(error))

    def answer(self, question: FlowQuery, now_s: float, is_late: Callable[[], bool] = lambda: False) -> Answer:
        """Run a query, reading the newest period first. Once `is_late()` is true, stop and return a partial result."""
        self.take((), now_s)
        if question.is_live:
            return self._last_calls(question, now_s)
        found: Tallies = {}
        span_s = question.span_s
        is_partial = False
        by_time = "time" in question.by
        reduced = lru_cache(PRESENT_MAX)(lambda fields: question.reduced(Flow(*fields[: len(Flow._fields)])))

        def take(begin_s: int, rows: Iterable[Any]) -> None:
            for fields, tally in rows:
                if flow := reduced(fields):
                    flow = flow._replace(time_ms=begin_s * 1000) if by_time else flow
                    found[flow] = joined(tally, found.get(flow))

        begins = range(question.begins(now_s), question.last_slot(now_s) + 1, span_s)
        if now_s < begins[-1] + span_s:
            take(begins[-1], self._present.items())
        for begin_s in reversed(begins):
            if len(found) > FLOWS_MAX or is_late():
                return Answer(found, True)
            try:
                take(begin_s, self._files.rows((span_s, begin_s)))
            except OSError as error:
                is_partial = True
                self._warn("cannot read the flow log", error=str(error))
            is_partial |= (span_s, begin_s) in self._files.lost
        return Answer(found, is_partial)

    def metrics(self) -> Metrics:
        """Return the metrics of each pair of services, and of the flow log itself."""
        found = self.pairs.metrics()
        found.gauge("ledger.bytes", sum(self._files.sizes.values()))
        for name, n in self.losses.items():
            found.count(f"ledger.{name}_total", n)
        return found

    def _last_calls(self, question: FlowQuery, now_s: float) -> Answer:
        found: Tallies = {}
        begin_ms = (now_s - question.since_s) * 1000
        for at_ms, flow, counts in self._live:
            if at_ms >= begin_ms and counts[0] and (meant := question.reduced(flow)):
                count(found, meant._replace(time_ms=at_ms), counts, at_ms)
        found = {flow: joined(tally, None) for flow, tally in found.items()}
        return Answer(found, len(self._live) == LIVE_MAX and self._live[0][0] >= begin_ms)

    def _within_bounds(self, flow: Flow) -> Flow:
        seen = self._seen.setdefault(flow.own, set())
        routes = self._routes.get(flow[:3], set())
        if flow.route.startswith("/") and flow.route not in routes and len(routes) >= ROUTES_MAX:
            route = paths.wider(flow.route)
            has_room = route in routes or len(routes) < ROUTES_MAX + WIDER_MAX
            flow = flow._replace(route=route if has_room else paths.ANY_PATH)
        if hash(flow) not in seen and len(seen) >= OF_SERVICE_MAX:
            return without_peer(flow)
        seen.update(range(hash(flow), hash(flow) + 1 + flow.text_bytes // _FLOW_BYTES))
        if flow.route:
            self._routes.setdefault(flow[:3], routes).add(flow.route)
        return flow

    def _forget(self, pair: Pair) -> None:
        """Release what the daily limits keep for a pair that is gone."""
        self._routes.pop(pair, None)
        for service in pair[1:]:  # both ends may be on this host
            if not self.pairs.has_service(service):
                self._seen.pop(service, None)

    def _damaged(self, file: str, why: str) -> None:
        self.losses["damaged"] += 1
        self._warn("flow log file is damaged; renamed and skipped", file=file, error=why)
