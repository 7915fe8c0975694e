"""Timers, under Consul's metric names, for how long the leader takes from proposing a command to its result.

KV writes are not timed here: they are the fast path, and the agent already times them.
"""

import time

from rostra.runtime.observability.metrics import Histogram, durations
from rostra.wire.outcome import Outcome

#: The timers of each kind of command.
TIMED = {
    "catalog.register": ("catalog.register",),
    "catalog.deregister": ("catalog.deregister",),
    "config.change": ("config_entry.apply",),
    "session.expire": ("session_ttl.invalidate",),
    **dict.fromkeys(("session.create", "session.destroy"), ("session.apply",)),
    **dict.fromkeys(("intention.set", "intention.delete"), ("intention.apply",)),
    **dict.fromkeys(("query.set", "query.delete"), ("prepared-query.apply",)),
    **{f"acl.set-{what}": ("acl.apply", f"acl.{what}.upsert") for what in ("token", "policy", "role")},
    **{f"acl.delete-{what}": ("acl.apply", f"acl.{what}.delete") for what in ("token", "policy", "role")},
}
SIGN = "connect.ca.sign"


def timers() -> dict[str, Histogram]:
    """Create all timers at startup, so that each is exported with a count of 0.

    Monitoring computes rates from differences, and would miss the first increase of a metric that appears above 0.
    """
    return {name: durations() for names in (*TIMED.values(), (SIGN,)) for name in names}


class TimedOutcome:
    """Wraps a proposal's outcome and records how long the result took."""

    __slots__ = ("_began", "_outcome", "_timers")

    def __init__(self, outcome: Outcome, timers: list[Histogram]) -> None:
        self._outcome = outcome
        self._timers = timers
        self._began = time.perf_counter()

    def done(self) -> bool:
        return self._outcome.done()

    def set_result(self, result: object) -> None:
        for timer in self._timers:
            timer.add(time.perf_counter() - self._began)
        self._outcome.set_result(result)

    def set_exception(self, error: Exception) -> None:
        self._outcome.set_exception(error)
