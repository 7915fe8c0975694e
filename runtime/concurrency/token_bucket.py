"""The token bucket behind every rate limit. It reads no clock: the caller passes a monotonic time, in seconds."""

import math


class TokenBucket:
    """Holds up to `burst` tokens, and gains `rate` tokens per second. It starts full. `rate` must be positive."""

    __slots__ = ("_burst", "_counted_at", "_rate", "_tokens")

    def __init__(self, *, rate: float, burst: float) -> None:
        self._rate = rate
        self._burst = burst
        self._tokens = burst
        self._counted_at = -math.inf

    def take(self, now: float, *, reserve: float = 0) -> bool:
        """Take one token, if that leaves at least `reserve`. Return whether it was taken."""
        self._refill(now)
        if self._tokens < 1 + reserve:
            return False
        self._tokens -= 1
        return True

    def wait_s(self, now: float, *, reserve: float = 0) -> float:
        """Return the seconds until `take` would succeed, or 0 if it would now."""
        self._refill(now)
        return max(0.0, (1 + reserve - self._tokens) / self._rate)

    def borrow(self, now: float, tokens: float = 1, *, debt_max_s: float = math.inf) -> float:
        """Take `tokens` even if the bucket lacks them. Return the seconds until the debt is repaid, or 0 without debt.

        Debt beyond `debt_max_s` is dropped.
        """
        self._refill(now)
        self._tokens = max(self._tokens - tokens, -debt_max_s * self._rate)
        return max(0.0, -self._tokens / self._rate)

    def _refill(self, now: float) -> None:
        self._tokens = min(self._burst, self._tokens + (now - self._counted_at) * self._rate)
        self._counted_at = now
