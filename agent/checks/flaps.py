"""Flap damping: keep reporting a flapping check's worst status until the check is stable.

Each change for the worse adds 1 to the check's score, and the score halves every two minutes. Damping starts when the
score exceeds `HELD_ABOVE`, and ends when the score has decayed to `FREE_AT`. Failures are never delayed, and recoveries
are delayed by at most two minutes. As a result, a flapping check causes few writes to the Raft log.

This module does no I/O. `agent/registration/check_runner.py` passes in the results and the time, and owns the timer.
"""

import math

from msgspec import Struct

from rostra.agent.checks.check import CRITICAL, PASSING, WARNING

HALF_LIFE_S = 120.0
HELD_ABOVE = 5.0
FREE_AT = 3.0
SCORE_MAX = 6.0
_RANKS = {PASSING: 0, WARNING: 1, CRITICAL: 2}


class Flaps(Struct):
    """The flap damping state of one check. Times are monotonic seconds."""

    status: str = CRITICAL  # of the latest result
    held_until: float = -math.inf
    _worst: str = CRITICAL  # since the hold began
    _worst_at: float = 0.0  # the check had that status until then
    _score: float = 0.0
    _scored_at: float = 0.0

    def score(self, now: float) -> float:
        return self._score and self._score * math.pow(0.5, (now - self._scored_at) / HALF_LIFE_S)

    def is_held(self, now: float) -> bool:
        return now < self.held_until

    def release(self) -> None:
        self.held_until = -math.inf

    def observe(self, status: str, now: float) -> str:
        """Record a check result and return the status to report.

        While the check is being damped, that is its worst recent status. Otherwise it is `status`.
        """
        was_held = self.is_held(now)
        has_fallen = _rank(status) > _rank(self.status)
        if self.status == self._worst:
            self._worst_at = now
        self.status = status
        # Repeated warnings can extend a hold forever, and must not keep an old critical status with it.
        is_past = has_fallen and now - self._worst_at >= HALF_LIFE_S
        if not was_held or is_past or _rank(status) > _rank(self._worst):
            self._worst = status
        if has_fallen:
            self._score = min(SCORE_MAX, self.score(now) + 1)
            self._scored_at = now
            if was_held or self._score > HELD_ABOVE:
                self.held_until = now + HALF_LIFE_S * math.log2(self._score / FREE_AT)
        return self._worst


def _rank(status: str) -> int:
    return _RANKS.get(status, 2)
