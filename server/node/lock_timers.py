"""One server's timers of closed locks. They run on its monotonic clock, and only the leader's have an effect."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import NamedTuple

from rostra.server.state.tables import Tables
from rostra.wire.conventions.lock_timing import RESTART_LEASE_S, WIND_DOWN_S

#: Expired timers are purged only once there are this many.
PURGE_MIN = 1024


class _Timer(NamedTuple):
    until: float
    node: str  # the node whose restart prolongs it, in lower case, or ""


class LockTimers:
    """The remaining closed time of each key."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._timers: dict[str, _Timer] = {}
        self._room = PURGE_MIN
        #: When each node announced a restart, until its new agent is heard. Names are in lower case.
        self.restarts: dict[str, float] = {}

    def __len__(self) -> int:
        return len(self._timers)

    def close(self, key: str, for_s: float, node: str = "") -> None:
        """Keep `key` closed for at least `for_s` from now."""
        if len(self._timers) >= self._room:
            self._timers = {one: timer for one, timer in self._timers.items() if self.left_s(one)}
            self._room = 2 * len(self._timers) + PURGE_MIN
        self._timers[key] = _Timer(self._clock() + max(for_s, self.left_s(key)), node.lower())

    def open(self, key: str) -> None:
        self._timers.pop(key, None)

    def left_s(self, key: str) -> float:
        """Return for how long `key` stays closed, or 0."""
        timer = self._timers.get(key)
        if timer is None:
            return 0.0
        until = timer.until
        announced = self.restarts.get(timer.node)
        if announced is not None and announced < until:
            until = max(until, announced + RESTART_LEASE_S + WIND_DOWN_S)
        return max(0.0, until - self._clock())

    def running(self) -> dict[str, float]:
        """Return the remaining seconds of each closed key."""
        return {key: left_s for key in self._timers if (left_s := self.left_s(key))}

    def resume_delays(self, tables: Tables, wall_ms: int) -> None:
        """Estimate the lock delays of a loaded state that have no row, from the wall clock times in its history."""
        for hold in tables.past_holds.rows.values():
            if (left_ms := hold.until_ms + hold.lock_delay_ms - wall_ms) > 0:
                self.close(hold.key, min(left_ms, hold.lock_delay_ms) / 1000)

    def replace(self, left_s: Mapping[str, float]) -> None:
        """Drop all timers, and close these keys for the given seconds."""
        now = self._clock()
        self._timers = {key: _Timer(now + seconds, "") for key, seconds in left_s.items()}
