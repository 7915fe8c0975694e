"""Decides how far this host's wall clock can be trusted, so that a wrong clock causes no lasting decision.

A clock is represented by its *offset* from the monotonic clock, which changes only when the clock is set. The *settled*
offset is the last trusted one. If the host's offset differs from it, the clock has *jumped*. The new offset settles
when most servers share it, or else after `SETTLE_S`. Until then, either one may be right. A host is *outvoted* if most
servers share another offset, which it then uses instead of its own. Servers can share a wrong time source, so
deletions by age wait for `SETTLE_S` even after a jump on which they agree.

Every reading examines the host's clock, so no decision can fall between a jump and its detection.
"""

import math
import threading
import time
from collections.abc import Callable, Iterable
from typing import NamedTuple

#: Two clocks agree if they differ by at most this. Certificates are backdated by twice as much.
TOLERANCE_S = 30.0
#: A smaller change of the clock is accepted at once, unless the host is outvoted.
JUMP_S = 300.0
#: How long after an unconfirmed jump the clock counts as steady again.
STEADY_S = 30.0
#: How long after an unconfirmed jump the previous time is forgotten.
SETTLE_S = 3600.0


class Reading(NamedTuple):
    """The current time, in milliseconds since 1970, and how certain it is."""

    #: The best estimate. Use it for timestamps, and for decisions that end when the clock is corrected.
    now_ms: int
    #: The earliest time that may be right. Use it to delete by age.
    earliest_ms: int
    #: The latest time that may be right. Use it for a deadline that must not come early.
    latest_ms: int
    #: How far the host's clock is ahead of most servers, or 0 unless it is outvoted.
    ahead_s: float = 0.0
    #: False while the host's clock is outvoted, disputed or not yet compared, or has just jumped.
    is_steady: bool = True

    @property
    def is_certain(self) -> bool:
        return self.is_steady and self.earliest_ms == self.latest_ms


class TrustedClock:
    """The wall clock, checked against the monotonic clock and other servers. Any thread may read it."""

    def __init__(self, wall: Callable[[], float] = time.time, monotonic: Callable[[], float] = time.monotonic) -> None:
        self.host_time = wall
        self._monotonic = monotonic
        #: True while a server that has just started waits for the time of the others. Delete nothing by age meanwhile.
        self.awaits_comparison = False
        self._lock = threading.Lock()
        self._offset = wall() - monotonic()
        self._settled = self._offset
        self._jumped_at = -math.inf
        self._was_confirmed = False
        self._is_undisputed = True
        self._others: tuple[float, ...] = ()
        self._before_shared_jump = self._offset
        self._shared_jump_at = -math.inf

    def resume(self, last_s: float) -> None:
        """Continue from the last time that a previous process trusted. The time since then counts as a jump."""
        with self._lock:
            self._jumped_at = self._monotonic()
            self._settled = last_s - self._jumped_at
            self._is_undisputed = False

    def compare(self, offsets: Iterable[float]) -> None:
        """Set the offsets of the other servers' clocks from this host's monotonic clock."""
        self._others = tuple(offsets)
        self.read()

    def now(self) -> float:
        """Return the best estimate of the time, in seconds since 1970. This is cheap enough for every write."""
        wall = self.host_time()
        if self._is_undisputed and abs(wall - self._monotonic() - self._offset) < 1.0:
            return wall
        return self.read().now_ms / 1000

    def settled_time(self) -> float:
        """Return the time to store for `resume`."""
        self.read()
        monotonic = self._monotonic()
        return monotonic + self._earliest_offset(monotonic)

    def read(self) -> Reading:
        with self._lock:
            wall = self.host_time()
            monotonic = self._monotonic()
            offset = wall - monotonic
            if abs(offset - self._offset) > JUMP_S:
                self._jumped_at = monotonic
            self._offset = offset
            agreed = self._agreed_offset()
            self._is_undisputed = agreed in (None, offset)
            if agreed is not None:
                self._adopt(agreed, monotonic)
                self._jumped_at = monotonic  # if the others become unreachable, their time is kept in mind
                self._was_confirmed = True
                ahead_s = offset - agreed
                now_ms = int((wall - ahead_s) * 1000)
                doubt_ms = int((agreed - self._earliest_offset(monotonic)) * 1000)
                return Reading(now_ms, now_ms - doubt_ms, now_ms, ahead_s, is_steady=not ahead_s)
            since_jump_s = monotonic - self._jumped_at
            if abs(offset - self._settled) <= JUMP_S or since_jump_s >= SETTLE_S:
                self._settled = offset
            disputes = () if self._was_confirmed else self._others
            offsets = (offset, self._settled, self._earliest_offset(monotonic), *disputes)
            times_ms = [int((wall + (one - offset)) * 1000) for one in offsets]
            has_just_jumped = self._settled != offset and since_jump_s < STEADY_S
            is_steady = not (has_just_jumped or disputes or self.awaits_comparison)
            return Reading(times_ms[0], min(times_ms), max(times_ms), is_steady=is_steady)

    def _adopt(self, agreed: float, monotonic: float) -> None:
        """Settle on the servers' offset. If that is a jump, remember the offset before the first of the recent ones."""
        if abs(agreed - self._settled) > JUMP_S:
            if monotonic - self._shared_jump_at >= SETTLE_S:
                self._before_shared_jump = self._settled
            self._shared_jump_at = monotonic
        self._settled = agreed

    def _earliest_offset(self, monotonic: float) -> float:
        """Return the offset before the servers' recent jump forward, or else the settled one."""
        is_recent = monotonic - self._shared_jump_at < SETTLE_S
        is_forward = self._settled - self._before_shared_jump > JUMP_S
        return self._before_shared_jump if is_recent and is_forward else self._settled

    def _agreed_offset(self) -> float | None:
        """Return the offset that most of the known clocks share, or None. The time before a jump breaks a tie."""
        clocks = (self._offset, *self._others)
        for candidate in clocks:
            votes = sum(agree(candidate, one) for one in clocks)
            if votes > 1 and 2 * votes > len(clocks):
                return candidate
        if agree(self._offset, self._settled):
            return None
        return next((one for one in self._others if agree(one, self._settled)), None)


def agree(one_s: float, other_s: float) -> bool:
    """Return whether two times, or two offsets, are equal within the tolerance."""
    return abs(one_s - other_s) <= TOLERANCE_S


def is_in_future(at_ms: int, now_ms: int) -> bool:
    """Return whether `at_ms` is later than any clock that agrees with `now_ms` can show."""
    return at_ms > now_ms + TOLERANCE_S * 1000
