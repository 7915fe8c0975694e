"""Who is refused again and again waits for each refusal, longer the more there are for that address.

So nobody guesses many tokens, and a flood of requests without rights costs little. Only refusals wait: a program whose
token has ended must not keep others of the same host from the API.
"""

from __future__ import annotations

import time
from collections.abc import Callable

#: Refusals that are told at once, and how many in each second after that: of tokens that nobody knows, and of others.
FREE, UNKNOWN_TOKEN_PER_SECOND = 10, 10.0
DENIED_PER_SECOND = 100.0
WAIT_MAX_S = 2.0
ADDRESSES_MAX = 4096


class AuthThrottle:
    def __init__(
        self, clock: Callable[[], float] = time.monotonic, *, per_second: float = UNKNOWN_TOKEN_PER_SECOND
    ) -> None:
        self._clock, self._per_second = clock, per_second
        self._due: dict[str, float] = {}  # address -> when its last refusal is told; the latest are at the end

    def wait_s(self, address: str) -> float:
        """How long the refusal of a request waits that came from there."""
        now = self._clock()
        due = max(self._due.pop(address, 0.0), now - FREE / UNKNOWN_TOKEN_PER_SECOND) + 1 / self._per_second
        if len(self._due) >= ADDRESSES_MAX:
            del self._due[next(iter(self._due))]
        self._due[address] = due = min(due, now + WAIT_MAX_S)
        return max(0.0, due - now)
