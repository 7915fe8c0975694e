"""One server's timers of closed locks. They run on its monotonic clock, and only the leader's have an effect."""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import NamedTuple
from weakref import WeakValueDictionary

from rostra.server.state.tables import Tables

#: Expired timers are purged only once there are this many.
PURGE_MIN = 1024
#: By this time after a loss, the followers have told the leader whether they heard from the holder's node before it.
REPORTED_S = 2.0
#: After a longer gap between its reports, a follower may have restarted, and forgotten the agents that it heard.
REPORT_GAP_S = 1.25


@dataclass(eq=False)
class _Silence:
    """The silence of a node that has lost locks, the last of them at `lost_at`. It counts once `since` is set."""

    lost_at: float
    since: float = math.inf


class _Timer(NamedTuple):
    until: float
    silence: _Silence | None = None  # it may shorten the timer to `earliest`
    earliest: float = 0.0
    for_s: float = 0.0


class LockTimers:
    """The remaining closed time of each key."""

    def __init__(self, clock: Callable[[], float]) -> None:
        self._clock = clock
        self._timers: dict[str, _Timer] = {}
        self._room = PURGE_MIN
        self._unmeasured: WeakValueDictionary[str, _Silence] = WeakValueDictionary()  # by node
        self._barrier_at: dict[str, float] = {}  # by follower
        self._reported_at: dict[str, float] = {}  # by follower
        self._unreported_at = -math.inf  # the last barrier of a follower that then missed its reports

    def __len__(self) -> int:
        return len(self._timers)

    def close(self, key: str, for_s: float, node: str = "", deductible_s: float = 0.0) -> None:
        """Keep `key` closed for at least `for_s` from now, less up to `deductible_s` of the silence of `node`."""
        if len(self._timers) >= self._room:
            self._timers = {one: timer for one, timer in self._timers.items() if self.left_s(one)}
            self._room = 2 * len(self._timers) + PURGE_MIN
        now = self._clock()
        left_s = self.left_s(key)
        silence = None
        if deductible_s:
            silence = self._unmeasured.setdefault(node.lower(), _Silence(now))
            silence.lost_at = now
        earliest = now + max(for_s - deductible_s, left_s)
        self._timers[key] = _Timer(now + max(for_s, left_s), silence, earliest, for_s)

    def silent_nodes(self) -> list[str]:
        """Return the nodes for which the leader must call `deduct_silence` now."""
        reported_until = self._clock() - REPORTED_S
        return [node for node, silence in self._unmeasured.items() if silence.lost_at <= reported_until]

    def deduct_silence(self, node: str, heard_at: float) -> None:
        """Count the closed time of a node's lost locks from the last moment at which it may have renewed a lease.

        That is `heard_at`, unless a follower has served a later barrier and has not reported to whom.
        """
        if (silence := self._unmeasured.pop(node, None)) is not None:
            for follower in self._barrier_at:
                self._check_reports(follower)
            silence.since = max(heard_at, self._unreported_at)

    def note_barrier(self, follower: str) -> None:
        """Note that this leader has answered a follower's barrier, which may renew the lease of any of its agents."""
        self._barrier_at[follower] = self._clock()

    def note_report(self, follower: str) -> None:
        """Note that a follower has reported the agents that it hears."""
        self._check_reports(follower)
        self._reported_at[follower] = self._clock()

    def _check_reports(self, follower: str) -> None:
        if self._clock() - self._reported_at.get(follower, -math.inf) > REPORT_GAP_S:
            self._unreported_at = max(self._unreported_at, self._barrier_at.get(follower, -math.inf))

    def open(self, key: str) -> None:
        self._timers.pop(key, None)

    def left_s(self, key: str) -> float:
        """Return for how long `key` stays closed, or 0."""
        timer = self._timers.get(key)
        if timer is None:
            return 0.0
        until = timer.until
        if timer.silence is not None:
            until = max(timer.earliest, min(until, timer.silence.since + timer.for_s))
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
        self._timers = {key: _Timer(now + seconds) for key, seconds in left_s.items()}
