"""A check that flaps is held at its worst status until it is calm.

Each time that a check gets worse adds 1 to its score, which halves every two minutes. A hold begins above one score and
ends at a lower one. So bad news never waits, good news waits two minutes at most, and few changes reach the log.
Pure: `agent/registration/local.py` gives the results and the time, and owns the timer.
"""

from __future__ import annotations

import math
from dataclasses import dataclass

from rostra.agent.checks.check import CRITICAL, PASSING, WARNING

HALF_LIFE_S = 120.0
HELD_ABOVE, FREE_AT, SCORE_MAX = 5.0, 3.0, 6.0
_RANKS = {PASSING: 0, WARNING: 1, CRITICAL: 2}


@dataclass(slots=True)
class Flaps:
    """What one check has found of late. Times are monotonic seconds."""

    status: str = CRITICAL  # the last one that it found
    held_until: float = -math.inf
    _worst: str = CRITICAL  # since the hold began
    _worst_at: float = 0.0  # the check had that status until then
    _score: float = 0.0
    _scored_at: float = 0.0

    def score(self, now: float) -> float:
        return self._score and self._score * math.pow(0.5, (now - self._scored_at) / HALF_LIFE_S)

    def is_held(self, now: float) -> bool:
        return now < self.held_until

    def observe(self, status: str, now: float) -> str:
        """The status that counts, now that the check has found `status`."""
        was_held, has_fallen = self.is_held(now), _rank(status) > _rank(self.status)
        if self.status == self._worst:
            self._worst_at = now
        self.status = status
        # Warnings can keep a hold for ever, and must not keep an old failure with it.
        is_past = has_fallen and now - self._worst_at >= HALF_LIFE_S
        if not was_held or is_past or _rank(status) > _rank(self._worst):
            self._worst = status
        if has_fallen:
            self._score, self._scored_at = min(SCORE_MAX, self.score(now) + 1), now
            if was_held or self._score > HELD_ABOVE:
                self.held_until = now + HALF_LIFE_S * math.log2(self._score / FREE_AT)
        return self._worst


def _rank(status: str) -> int:
    return _RANKS.get(status, 2)
