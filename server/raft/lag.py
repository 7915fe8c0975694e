"""Measures a follower's lag in time: for how long the leader has stored the oldest entry that the follower lacks."""

from __future__ import annotations

from bisect import bisect_right
from collections import deque
from operator import itemgetter

#: The minimum interval between two samples, and so the precision of the lag.
SAMPLE_NS = 100_000_000
#: The samples cover at least five minutes. A longer lag is reported as the age of the oldest sample.
SAMPLES_MAX = 3000


class LagClock:
    """Samples of the leader's durable index over time, in one term."""

    def __init__(self) -> None:
        self._samples: deque[tuple[int, int]] = deque(maxlen=SAMPLES_MAX)  # (index, time in ns), oldest first
        #: The caller skips `sample` until this time.
        self.due_ns = 0

    def sample(self, index: int, now_ns: int) -> None:
        self.due_ns = now_ns + SAMPLE_NS
        if not self._samples or index > self._samples[-1][0]:
            self._samples.append((index, now_ns))

    def lag_s(self, match_index: int, now_ns: int) -> float:
        """Return the lag of a follower that has acknowledged the entries up to `match_index`."""
        at = bisect_right(self._samples, match_index, key=itemgetter(0))
        return (now_ns - self._samples[at][1]) / 1e9 if at < len(self._samples) else 0.0
