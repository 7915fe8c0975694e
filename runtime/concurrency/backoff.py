"""Exponential backoff, for retry loops with and without an event loop."""

import random
from collections.abc import Callable

NO_JITTER = (1.0, 1.0)


class Backoff:
    """Delays that grow from `first_s` to `most_s`. Each is multiplied by a random number in the range `jitter`."""

    __slots__ = ("first_s", "most_s", "factor", "jitter", "uniform", "last_s")

    def __init__(
        self,
        first_s: float,
        most_s: float,
        factor: float = 2.0,
        jitter: tuple[float, float] = (0.5, 1.0),
        uniform: Callable[[float, float], float] = random.uniform,
    ) -> None:
        self.first_s = first_s
        self.most_s = most_s
        self.factor = factor
        self.jitter = jitter
        self.uniform = uniform
        #: The last delay before jitter, or 0 after a reset.
        self.last_s = 0.0

    def next_s(self, most_s: float | None = None) -> float:
        """Return the next delay. `most_s` replaces the limit for this one."""
        self.last_s = min(self.most_s if most_s is None else most_s, self.last_s * self.factor or self.first_s)
        return self.last_s if self.jitter == NO_JITTER else self.last_s * self.uniform(*self.jitter)

    def reset(self) -> None:
        """Start again from `first_s`, as after a success."""
        self.last_s = 0.0
