"""The cumulative metrics of each pair of services, which expire when the services are gone.

An agent knows when a service leaves its own host. Of a service on another host, it only sees that the calls stop. The
less certain it is that a pair is gone, the longer the pair is kept. All series of a pair are removed together, because
its bytes and latencies are their sums, and must not decrease.
"""

import time
from collections import Counter, OrderedDict
from collections.abc import Callable

from msgspec import Struct, field

from rostra.mesh import flows
from rostra.mesh.flows import HOUR, MINUTE, OTHERS, SOURCE, Flow, Tallies, Tally, joined
from rostra.runtime.observability.metrics import Metrics

#: Maximum series of `rostra_mesh_requests_total` that name both ends. A tenth more name only the reporting service.
SERIES_MAX = 2000
#: How long the series of a departed service remain, for a last scrape or for its next deployment.
DEPARTED_S = 5 * MINUTE
#: How long any other pair remains without a call. A daily job keeps its counters.
IDLE_S = 25 * HOUR
_BOUNDS_S = tuple(bound / 1e6 for bound in flows.BOUNDS_US[:-1])

#: Reporter, source and destination.
Pair = tuple[str, str, str]


class _Queue(Struct):
    """Pairs with the time of their last use, oldest first. At the limit, `evict_s` applies instead of `expire_s`."""

    evict_s: float
    expire_s: float
    used_at: OrderedDict[Pair, float] = field(default_factory=OrderedDict)


class PairMetrics:
    """The series of all pairs. `on_removed` is called with each pair that expires or is evicted."""

    def __init__(self, on_removed: Callable[[Pair], None], clock: Callable[[], float] = time.monotonic) -> None:
        self._on_removed = on_removed
        self._clock = clock
        self._series: dict[Pair, Tallies] = {}
        self._marked: dict[Pair, Counter[str]] = {}  # by metric; only for pairs that speak HTTP
        self._size = 0
        self._by_service: dict[str, set[Pair]] = {}
        self._departed_at: OrderedDict[str, float] = OrderedDict()
        self._reporter_departed = _Queue(0, DEPARTED_S)
        self._peer_departed = _Queue(MINUTE, DEPARTED_S)  # it may still run on other hosts
        self._live = _Queue(10 * MINUTE, IDLE_S)
        self._queues = self._reporter_departed, self._peer_departed, self._live

    def set_present(self, service: str, is_present: bool) -> None:
        """Record whether a service, named in lower case, has a proxy on this host."""
        if is_present and service not in self._departed_at:
            return
        self._departed_at.pop(service, None)
        if not is_present:
            self._departed_at[service] = self._clock()
        for pair in self._by_service.get(service, ()):
            self._touch(pair)

    def has_service(self, service: str) -> bool:
        return service.lower() in self._by_service

    def add(self, flow: Flow, tally: Tally) -> None:
        key = Flow(*flow[:6])
        if key[:3] in self._series:
            self._touch(key[:3])
        if not self._has(key) and not self._make_room(key[:3]):
            key = without_peer(key)
            if not self._has(key) and self._size >= SERIES_MAX + SERIES_MAX // 10:
                key = key._replace(source=OTHERS, destination=OTHERS)
        pair = key[:3]
        if not self._has(key):
            self._size += 1
            for service in pair[1:]:
                self._by_service.setdefault(service.lower(), set()).add(pair)
        series = self._series.setdefault(pair, {})
        series[key] = joined(tally, series.get(key))
        if flow.protocol == "http":
            marked = self._marked.setdefault(pair, Counter())
            marked["mesh.responses_cut_total"] += tally[flows.COUNT] * flow.is_cut
            if flow.reporter == SOURCE:
                marked["mesh.requests_repeated_total"] += tally[flows.COUNT] * flow.is_repeated
        self._touch(pair)

    def expire(self) -> None:
        now = self._clock()
        while self._departed_at and now - next(iter(self._departed_at.values())) >= DEPARTED_S:
            self._departed_at.popitem(last=False)
        for queue in self._queues:
            while pair := self._oldest(queue, queue.expire_s):
                self._remove(queue, pair)

    def metrics(self) -> Metrics:
        self.expire()
        found = Metrics("rostra")
        for pair, series in self._series.items():
            labels = dict(zip(Flow._fields, pair))
            if site := Flow(*pair).site:
                labels["site"] = site
            total: Tally = []
            for key, tally in series.items():
                result = {"protocol": key.protocol, "class": key.outcome, "decision": key.decision}
                found.count("mesh.requests_total", tally[flows.COUNT], labels | result)
                total = joined(tally, total)
            for name, count in self._marked.get(pair, {}).items():
                found.count(name, count, labels)
            found.count("mesh.bytes_total", total[flows.SENT], labels | {"direction": "sent"})
            found.count("mesh.bytes_total", total[flows.RECEIVED], labels | {"direction": "received"})
            times = found.histogram("mesh.request_seconds", labels)
            buckets = total[flows.BUCKETS :]
            buckets += [0] * (len(flows.BOUNDS_US) - len(buckets))
            times.bounds = _BOUNDS_S
            times.follow({"buckets": dict(enumerate(buckets)), "sum_s": total[flows.TOOK_US] / 1e6})
        return found

    def _has(self, key: Flow) -> bool:
        return key in self._series.get(key[:3], ())

    def _touch(self, pair: Pair) -> None:
        for queue in self._queues:
            queue.used_at.pop(pair, None)
        own, peer = (pair[1], pair[2]) if pair[0] == SOURCE else (pair[2], pair[1])
        queue = self._live
        if own.lower() in self._departed_at:
            queue = self._reporter_departed
        elif peer.lower() in self._departed_at:
            queue = self._peer_departed
        queue.used_at[pair] = self._clock()

    def _make_room(self, for_pair: Pair) -> bool:
        """Evict other pairs until one more series fits, and return whether it does."""
        for queue in self._queues:
            while self._size >= SERIES_MAX and (pair := self._oldest(queue, queue.evict_s)) and pair != for_pair:
                self._remove(queue, pair)
        return self._size < SERIES_MAX

    def _oldest(self, queue: _Queue, idle_s: float) -> Pair | None:
        """Return the least recently used pair, if it has been idle for `idle_s`."""
        pair = next(iter(queue.used_at), None)
        return pair if pair and self._clock() - queue.used_at[pair] >= idle_s else None

    def _remove(self, queue: _Queue, pair: Pair) -> None:
        del queue.used_at[pair]
        self._size -= len(self._series.pop(pair))
        self._marked.pop(pair, None)
        for service in {pair[1].lower(), pair[2].lower()}:
            self._by_service[service].remove(pair)
            if not self._by_service[service]:
                del self._by_service[service]
        self._on_removed(pair)


def without_peer(flow: Flow) -> Flow:
    """Return the flow that counts a call beyond a limit: it names only the reporting service."""
    ends = (flow.source, OTHERS) if flow.reporter == SOURCE else (OTHERS, flow.destination)
    return Flow(flow.reporter, *ends, *flow[3:6], tls=flow.tls, is_cut=flow.is_cut, is_repeated=flow.is_repeated)
