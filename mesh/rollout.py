"""Calculations for canary rollouts: shifted splitter weights, traffic within a time window, and rollback limits."""

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, NamedTuple

from rostra.wire.errors import BadRequest

if TYPE_CHECKING:  # `rostra traffic` starts faster without the schema system
    from rostra.mesh.fields import Json

#: The upper bounds of Envoy's latency histogram buckets.
BOUNDS_MS = (1, 5, 10, 25, 50, 100, 250, 500, 1000, 2500, 5000, 10_000, 30_000, 60_000, 3_600_000)
#: Why requests failed. Agents report a counter for each, in this order.
CAUSES = (
    "HTTP 500",
    "HTTP 502",
    "HTTP 503",
    "HTTP 504 or timeout",
    "no healthy instance",
    "connection failed",
    "gRPC error",
)
_OTHER_CAUSE = "other 5xx"
_CALLERS_SHOWN_MAX = 10
#: With fewer failures than this, a window is never aborted early, because they may be chance.
_FAILURES_MIN = 5
#: Two rates differ by more than chance if they are this many standard errors apart.
_STANDARD_ERRORS_MIN = 4


class Window(NamedTuple):
    """The traffic of a canary in one observation window.

    `within` is a cumulative latency histogram: `within[i]` counts the responses that took at most `BOUNDS_MS[i]`
    milliseconds. `forbidden` counts the responses with status 403, which are not among `requests`.
    """

    requests: int = 0
    failures: int = 0
    within: tuple[int, ...] = (0,) * len(BOUNDS_MS)
    forbidden: int = 0

    @property
    def responses(self) -> int:
        return self.requests + self.forbidden

    @property
    def forbidden_percent(self) -> float:
        return 100 * self.forbidden / max(1, self.responses)

    @property
    def error_percent(self) -> float:
        return 100 * self.failures / max(1, self.requests)

    def latency_ms(self, quantile: float) -> float:
        """Estimate a latency quantile by interpolation within its bucket. Return 0 if there were no responses."""
        rank = quantile * self.within[-1]
        for low, high, below, count in zip((0, *BOUNDS_MS), BOUNDS_MS, (0, *self.within), self.within):
            if count >= rank > 0:
                return low + (high - low) * (rank - below) / (count - below)
        return 0.0

    def plus(self, before: Iterable[Json], after: Iterable[Json], subset: str) -> Window:
        """Return this window plus the traffic of `subset` between two polls of `/v1/connect/traffic`.

        `before` and `after` are the rows of the two responses. A counter that decreased is assumed to have restarted
        from zero.
        """

        def counts(rows: Iterable[Json]) -> dict[tuple[str, str], list[int]]:
            those = (row for row in rows if row["Subset"] == subset)
            return {
                (row["Node"], row["Envoy"]): [row["Requests"], row["Failures"], row.get("Forbidden", 0), *row["Within"]]
                for row in those
            }

        total = [self.requests, self.failures, self.forbidden, *self.within]
        earlier = counts(before)
        for key, now in counts(after).items():
            rise = [new - old for old, new in zip(earlier.get(key, now), now)]
            total = [a + b for a, b in zip(total, rise if min(rise) >= 0 else now)]
        return Window(total[0], total[1], tuple(total[3:]), total[2])

    def __str__(self) -> str:
        latency = f", p99 {self.latency_ms(0.99):.0f} ms" if self.within[-1] else ""  # Envoy reports it every 5 s
        return f"{self.requests} requests, {self.error_percent:.2f}% failed{latency}"


class Callers:
    """The failures and denials of one subset in a window, by calling service."""

    def __init__(self, subset: str) -> None:
        self._subset = subset
        self.failures: dict[str, Counter[str]] = {}  # by cause
        self.denied: Counter[str] = Counter()

    def add(self, before: Json, after: Json) -> None:
        """Add what happened between two responses of `/v1/connect/traffic`."""

        def counts(response: Json) -> dict[tuple[str, str, str], Counter[str]]:
            found: dict[tuple[str, str, str], Counter[str]] = {}
            for row in (row for row in response.get("Callers", ()) if row["Subset"] == self._subset):
                its = found.setdefault((row["Node"], row["Envoy"], row["Source"]), Counter())
                its.update(row["Causes"], Denied=row["Denied"], Failures=row["Failures"])
            return found

        # A caller has no row until its first failure or denial.
        known = {(row["Node"], row["Envoy"]) for row in before["Counts"] if row["Subset"] == self._subset}
        earlier = counts(before)
        for key, now in counts(after).items():
            if key[:2] in known:
                last = earlier.get(key, Counter())
                rise = +now if last - now else now - last
                self.denied += Counter({key[2]: rise.pop("Denied", 0)})
                rise[_OTHER_CAUSE] = rise.pop("Failures", 0) - rise.total()
                if +rise:
                    self.failures[key[2]] = self.failures.get(key[2], Counter()) + rise

    def lines(self) -> list[str]:
        """Return report lines: the callers with the most failures first, then the denials."""
        ranked = sorted(self.failures.items(), key=lambda pair: (-pair[1].total(), pair[0]))
        found = [
            f"from {source}: {causes.total()} failed ({_listed(causes)})"
            for source, causes in ranked[:_CALLERS_SHOWN_MAX]
        ]
        if len(ranked) > _CALLERS_SHOWN_MAX:
            found.append(f"and failures from {len(ranked) - _CALLERS_SHOWN_MAX} more callers")
        if self.denied:
            found.append(f"not counted: {self.denied.total()} denied ({_listed(self.denied)})")
        return found


def _listed(counts: Counter[str]) -> str:
    return ", ".join(f"{name}: {n}" for name, n in counts.most_common(_CALLERS_SHOWN_MAX))


class Bounds(NamedTuple):
    """The limits that a canary must meet. `latency_ms` applies to the 99th percentile; 0 is no limit."""

    error_percent: float
    latency_ms: float
    requests_min: int

    def broken_by(self, window: Window, *, is_over: bool) -> str:
        """Return why the canary must be rolled back, or "".

        While the observation window is still open (`is_over` is false), the only reason is an error rate above twice
        the limit.
        """
        is_enough = window.requests >= self.requests_min
        is_plain = window.failures >= _FAILURES_MIN and window.error_percent > 2 * self.error_percent
        if is_plain or (is_over and is_enough and window.error_percent > self.error_percent):
            rates = f"{window.error_percent:.3g}%; limit {self.error_percent:g}%"
            return f"{window.failures} of {window.requests} requests failed ({rates})"
        if is_over and is_enough and 0 < self.latency_ms < window.latency_ms(0.99):
            return f"p99 latency is {window.latency_ms(0.99):.0f} ms (limit {self.latency_ms:g} ms)"
        return ""

    def excess_of_403s(self, window: Window, baseline: Window) -> str:
        """Describe by how much the canary's rate of 403s exceeds that of the other subsets, or return "".

        A 403 may be intended, so only the difference is subject to the error limit.
        """
        if window.forbidden_percent - baseline.forbidden_percent <= self.error_percent:
            return ""
        others = (
            f"other subsets {baseline.forbidden_percent:.3g}%" if baseline.responses else "no traffic to compare with"
        )
        rates = f"{window.forbidden_percent:.3g}%; {others}; limit {self.error_percent:g}% more"
        return f"{window.forbidden} of {window.responses} requests got 403 ({rates})"


def is_significant(window: Window, baseline: Window) -> bool:
    """Return whether chance is unlikely to explain the canary's higher rate of 403s (a two-proportion z-test)."""
    if window.forbidden < _FAILURES_MIN or not baseline.responses:
        return False
    if not baseline.forbidden:  # the test is too weak for small counts
        return baseline.responses * window.forbidden_percent / 100 >= _FAILURES_MIN
    pooled = (window.forbidden + baseline.forbidden) / (window.responses + baseline.responses)
    error = math.sqrt(pooled * (1 - pooled) * (1 / window.responses + 1 / baseline.responses))
    return (window.forbidden_percent - baseline.forbidden_percent) / 100 > _STANDARD_ERRORS_MIN * error


def is_leg(split: Json, service: str, subset: str) -> bool:
    return bool(split.get("ServiceSubset") == subset and split.get("Service", service).lower() == service.lower())


def shifted(splits: Sequence[Json], service: str, subset: str, percent: float) -> list[Json]:
    """Give `subset` this percentage, and scale the other splits proportionally. Raises BadRequest if that is
    ambiguous.
    """
    own = next((one for one in splits if is_leg(one, service, subset)), {"ServiceSubset": subset})
    others = [one for one in splits if one is not own]
    rest = 10_000 - round(percent * 100)
    weights = [round(one.get("Weight", 0) * 100) for one in others]
    if rest and not any(weights):
        if len(others) != 1:
            raise BadRequest(f"cannot tell which subset gets the other {rest / 100:g}%: name it with -from")
        weights = [1]
    shares = [rest * weight // (sum(weights) or 1) for weight in weights]
    if rest:
        shares[weights.index(max(weights))] += rest - sum(shares)
    return [one | {"Weight": share / 100} for one, share in zip((*others, own), (*shares, 10_000 - rest))]
