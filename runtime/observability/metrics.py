"""Counters, gauges and histograms, and their JSON and Prometheus formats.

An agent updates a metric by name, as in `metrics.count("http.hot")`; the caller must keep the number of label values
small. A call costs a dictionary lookup and never raises. The server process and the proxy keep their counters in
dataclass fields instead, which is cheaper. `counters_to_map` turns such a dataclass into a nested map, and
`Metrics.take` imports that map.
"""

import math
import re
import time
from bisect import bisect_left
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from dataclasses import fields
from datetime import UTC, datetime
from functools import lru_cache
from itertools import groupby
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from _typeshed import DataclassInstance

#: Upper bounds in milliseconds. A loop step has its limit at 2, hence the fine grain around it.
BUCKETS_MS = (0.25, 0.5, 1.0, 2.0, 3.0, 5.0, 10.0, 25.0, 50.0, 100.0, 250.0, 500.0, 1000.0, 2500.0, 5000.0, 10000.0)
#: Upper bounds in seconds, for disk and Raft latencies.
BUCKETS_S = (0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0)

#: The quantiles of a summary.
QUANTILES = (0.5, 0.9, 0.99)
#: The minimum window that the quantiles cover. Totals since startup would hide the present.
RECENT_S = 10.0

#: The number of label sets whose text is kept for the next scrape.
FORMATTED_LABELS_MAX = 4096

Labels = tuple[tuple[str, str], ...]
Series = tuple[str, Labels]


class Histogram:
    """A histogram: counts per bucket, and the values' sum, sum of squares, minimum and maximum in the unit of
    `bounds`.
    """

    __slots__ = ("_before", "_looked", "_looked_at", "bounds", "buckets", "count", "high", "low", "squares", "total")

    def __init__(self, bounds: tuple[float, ...] = BUCKETS_MS) -> None:
        self.bounds = bounds
        self.buckets = [0] * (len(bounds) + 1)
        self.count = 0
        self.total = 0.0
        self.squares = 0.0
        self.low = math.inf
        self.high = 0.0
        #: The buckets at the last two reads of the quantiles.
        self._looked = self.buckets[:]
        self._before = self.buckets[:]
        #: When `_looked` was copied.
        self._looked_at = -math.inf

    def add(self, value: float) -> None:
        self.buckets[bisect_left(self.bounds, value)] += 1
        self.count += 1
        self.total += value
        self.squares += value * value
        if value > self.high:
            self.high = value
        if value < self.low:
            self.low = value

    def add_instants(self, n: int) -> None:
        """Count `n` events that were too short to be worth timing."""
        self.buckets[0] += n
        self.count += n
        self.low = 0.0

    def follow(self, told: Mapping[str, Any], *, times: float = 1) -> None:
        """Overwrite this histogram with one that another process has reported, in the format of `counters_to_map`.

        `times` is the factor that converts the reported values to this histogram's unit.
        """
        self.buckets = list(told["buckets"].values())
        if sum(self.buckets) < self.count:  # that process has restarted
            self._looked = self._before = [0] * len(self.buckets)
        self.count = sum(self.buckets)
        self.total = times * told.get("sum_s", told.get("sum_ms", 0.0))
        self.low = 0.0
        self.high = times * told.get("max_s", told.get("longest_ms", 0.0))

    @property
    def unit_ms(self) -> int:
        return 1000 if self.bounds == BUCKETS_S else 1

    @property
    def deviation(self) -> float:
        if self.count < 2:
            return 0.0
        variance = (self.squares - self.total * self.total / self.count) / (self.count - 1)
        return math.sqrt(max(0.0, variance))

    def quantiles(self, now: float | None = None) -> dict[float, float]:
        """Return the quantiles of the recent values, or NaN for each quantile if there are no such values.

        Values are recent if they were added since an earlier call of this method. The call that is used for this is at
        least `RECENT_S` seconds old.
        """
        now = time.monotonic() if now is None else now
        if now - self._looked_at >= RECENT_S:
            self._before, self._looked, self._looked_at = self._looked, self.buckets[:], now
        recent = [n - before for n, before in zip(self.buckets, self._before)]
        return {quantile: self._quantile(quantile, recent) for quantile in QUANTILES}

    def _quantile(self, quantile: float, buckets: list[int]) -> float:
        """Estimate a quantile by linear interpolation within its bucket."""
        left = quantile * sum(buckets)
        low = 0.0
        for high, n in zip((*self.bounds, self.high), buckets):
            if n and left <= n:
                return low + max(0.0, high - low) * left / n
            left = left - n
            low = high
        return math.nan

    def by_bound(self) -> dict[str, int]:
        """Return the non-cumulative counts by the upper bound of each bucket."""
        return dict(zip((*map(str, self.bounds), "inf"), self.buckets))


def durations() -> Histogram:
    """Return a new histogram for durations in seconds."""
    return Histogram(BUCKETS_S)


def counters_to_map(counted: DataclassInstance) -> dict[str, Any]:
    """Return the fields of a dataclass of counters as plain values and maps."""
    return {field.name: plain(getattr(counted, field.name)) for field in fields(counted)}


def plain(value: object) -> object:
    if isinstance(value, Histogram):
        return {"count": value.count, "sum_s": value.total, "max_s": value.high, "buckets": value.by_bound()}
    return dict(value) if isinstance(value, dict) else value


class Metrics:
    def __init__(self, prefix: str = "consul", rules: Iterable[str] = (), shows_others: bool = True) -> None:
        """Create a metrics registry. `prefix` is prepended to every metric's name.

        Each rule is `+NAME` to show, or `-NAME` to hide, the metrics that start with NAME. The longest matching rule
        wins, and `shows_others` applies if none matches.
        """
        self._prefix = f"{prefix}." if prefix else ""
        self._rules = sorted([*rules, "+" if shows_others else "-"], key=lambda rule: (len(rule), rule), reverse=True)
        self._totals: dict[Series, Callable[[], float]] = {}
        self._counters: dict[Series, float] = {}
        self._gauges: dict[Series, float | Callable[[], float | None]] = {}
        self._histograms: dict[Series, Histogram] = {}
        self._summaries: set[str] = set()

    def count(self, name: str, n: float = 1, labels: Mapping[str, str] | None = None) -> None:
        series = (name, _labels(labels) if labels else ())
        self._counters[series] = self._counters.get(series, 0) + n

    def total(self, name: str, read: Callable[[], float]) -> None:
        """Register a counter whose value is kept elsewhere, and returned by `read`."""
        self._totals[name, ()] = read

    def gauge(
        self, name: str, value: float | Callable[[], float | None], labels: Mapping[str, str] | None = None
    ) -> None:
        """Set a gauge to a value, or to a function that is called whenever the metrics are read."""
        self._gauges[name, _labels(labels)] = value

    def histogram(self, name: str, labels: Mapping[str, str] | None = None) -> Histogram:
        """Return the named histogram, creating it on first use. Callers on fast paths keep the result and call its
        `add`.
        """
        series = (name, _labels(labels))
        found = self._histograms.get(series)
        if found is None:
            found = self._histograms[series] = Histogram()
        return found

    def summary(self, name: str, labels: Mapping[str, str] | None = None) -> Histogram:
        """Return a histogram that Prometheus sees as a summary of recent quantiles, as Consul's dashboards expect."""
        self._summaries.add(name)
        return self.histogram(name, labels)

    def alias(self, name: str, summary: Histogram) -> None:
        """Show a summary under a second name."""
        self._summaries.add(name)
        self._histograms[name, ()] = summary

    def counter(self, name: str, labels: Mapping[str, str] | None = None) -> float:
        return self._counters.get((name, _labels(labels)), 0)

    def include(self, other: Metrics) -> None:
        """Copy the metrics of `other`. Its callback metrics are evaluated now, so that another thread can format the
        copy.
        """
        self._gauges |= other._read_gauges()
        self._counters |= other._read_counters()
        self._histograms |= other._histograms
        self._summaries |= other._summaries

    def take(self, name: str, value: object, *, counters: Container[str] = (), grows: bool = False) -> None:
        """Import a nested map as metrics with dotted names.

        A map that has the key `buckets` becomes a histogram. A number becomes a counter if its own key, or the key of
        an enclosing map, is listed in `counters`. All other numbers become gauges.
        """
        if isinstance(value, dict):
            rest = self._take_histogram(name, value) if isinstance(value.get("buckets"), dict) else value
            for key, inner in rest.items():
                self.take(f"{name}.{key}", inner, counters=counters, grows=grows or key in counters)
        elif isinstance(value, bool | int | float):
            if grows:
                self._counters[name, ()] = value
            else:
                self.gauge(name, float(value))

    def _take_histogram(self, name: str, value: dict[str, Any]) -> dict[str, object]:
        """Import a histogram, and return the other values of its map."""
        found = self._histograms[name, ()] = Histogram(tuple(float(b) for b in value["buckets"] if b != "inf"))
        found.follow(value)
        return {key: inner for key, inner in value.items() if key not in ("buckets", "count", "sum_s", "sum_ms")}

    # -- views ----------------------------------------------------------------------------------------------------

    def gauges(self) -> list[tuple[Series, float]]:
        return self._shown(self._read_gauges())

    def counters(self) -> list[tuple[Series, float]]:
        return self._shown(self._read_counters())

    def histograms(self) -> list[tuple[Series, Histogram]]:
        return self._shown(self._histograms)

    def to_json(self, now: datetime | None = None) -> dict[str, Any]:
        """Return the body of `GET /v1/agent/metrics`. Counters and samples are totals since the start of the agent."""
        at = (now or datetime.now(UTC)).strftime("%Y-%m-%d %H:%M:%S +0000 UTC")
        return {
            "Timestamp": at,
            "Gauges": [
                {"Name": name, "Value": value, "Labels": dict(labels)} for (name, labels), value in self.gauges()
            ],
            "Points": [],
            "Counters": [
                {
                    "Name": name,
                    "Count": int(n),
                    "Rate": 0,
                    "Sum": n,
                    "Min": 1,
                    "Max": n,
                    "Mean": 1,
                    "Stddev": 0,
                    "Labels": dict(labels),
                }
                for (name, labels), n in self.counters()
            ],
            "Samples": [
                {
                    "Name": name,
                    "Count": h.count,
                    "Rate": 0,
                    "Sum": h.total,
                    "Min": h.low if h.count else 0,
                    "Max": h.high,
                    "Mean": h.total / h.count if h.count else 0,
                    "Stddev": h.deviation,
                    "Labels": dict(labels),
                }
                for (name, labels), h in self.histograms()
            ],
        }

    def to_prometheus(self) -> str:
        """Return the metrics in Prometheus's text format 0.0.4.

        Summaries cannot be aggregated across agents, so each summary is also exported as a histogram.
        """
        families: dict[str, list[str]] = {}

        def add(name: str, kind: str, samples: Iterable[tuple[str, Labels, float]]) -> None:
            metric = re.sub(r"[^a-zA-Z0-9_:]", "_", name)
            lines = families.setdefault(metric, [f"# HELP {metric} {metric}\n# TYPE {metric} {kind}\n"])
            lines += [f"{metric}{end}{format_labels(labels)} {_number(value)}\n" for end, labels, value in samples]

        for kind, values in (("gauge", self.gauges()), ("counter", self.counters())):
            for name, series in groupby(values, lambda one: one[0][0]):
                add(name, kind, [("", labels, value) for (_, labels), value in series])
        for (name, labels), h in self.histograms():
            if (short := name.removeprefix(self._prefix)) in self._summaries:
                recent = [("", (*labels, ("quantile", str(q))), value) for q, value in h.quantiles().items()]
                add(name, "summary", [*recent, ("_sum", labels, h.total), ("_count", labels, h.count)])
                short = re.sub("(?<=[a-z])(?=[A-Z])", "_", short).lower()
                add(f"rostra_{short}_seconds", "histogram", _buckets(h, labels, 1000))
            else:
                add(name, "histogram", _buckets(h, labels, 1))
        return "".join(line for lines in families.values() for line in lines)

    def _shown[T](self, values: Mapping[Series, T]) -> list[tuple[Series, T]]:
        """Return the series that the show and hide rules allow, sorted by name, with the metric prefix added to each
        name.
        """
        shown = {name: self._prefix + name for name in {name for name, _ in values} if self._shows(name)}
        return [((shown[name], labels), values[name, labels]) for name, labels in sorted(values) if name in shown]

    def _shows(self, name: str) -> bool:
        for rule in self._rules:
            if (self._prefix + name).startswith(rule[1:]):
                return rule[0] == "+"
        return False

    def _read_counters(self) -> dict[Series, float]:
        return self._counters | {series: read() for series, read in self._totals.items()}

    def _read_gauges(self) -> dict[Series, float]:
        values: dict[Series, float] = {}
        for series, gauge in list(self._gauges.items()):
            try:
                if (value := gauge() if callable(gauge) else gauge) is not None:
                    values[series] = value
            except OSError:
                pass  # no file descriptor is left
            except Exception as error:  # one broken gauge must not hide all the others
                from rostra.runtime.observability import conditions  # here, because the proxy loads no `logging`

                conditions.report_defect("metrics", error)
        return values


def _buckets(histogram: Histogram, labels: Labels, per: int) -> Iterator[tuple[str, Labels, float]]:
    seen = 0
    for bound, n in zip(_bound_labels(histogram.bounds, per), histogram.buckets):
        seen += n
        yield "_bucket", (*labels, ("le", bound)), seen
    yield "_sum", labels, histogram.total / per
    yield "_count", labels, seen


@lru_cache
def _bound_labels(bounds: tuple[float, ...], per: int) -> tuple[str, ...]:
    return (*(_number(bound / per) for bound in bounds), "+Inf")


def _labels(labels: Mapping[str, str] | None) -> Labels:
    return tuple(sorted(labels.items())) if labels else ()


@lru_cache(FORMATTED_LABELS_MAX)
def format_labels(labels: Labels) -> str:
    if not labels:
        return ""
    return "{" + ",".join(f'{re.sub("[^a-zA-Z0-9_]", "_", k)}="{_escape(v)}"' for k, v in labels) + "}"


def _escape(value: str) -> str:
    return value.replace("\\", r"\\").replace('"', r"\"").replace("\n", r"\n")


def _number(value: float) -> str:
    if type(value) is int:
        return str(value)
    if math.isnan(value):
        return "NaN"
    return str(int(value)) if float(value).is_integer() else repr(float(value))
