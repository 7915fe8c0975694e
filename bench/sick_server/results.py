"""Computes what an application noticed from the times of its requests. Does no I/O."""

import math
from collections.abc import Sequence
from statistics import median
from typing import NamedTuple

#: Write latency is usual if it stays within this factor.
LATENCY_FACTOR = 2
#: The end of an illness, for `last_latency`.
LAST_S = 5.0


class Write(NamedTuple):
    began: float
    ended: float
    is_done: bool

    @property
    def latency_s(self) -> float:
        return self.ended - self.began if self.is_done else math.inf


class Noticed(NamedTuple):
    """The results of one host, or the worst of several. A time is infinite if it had not ended with the illness."""

    dns_s: float
    deny_s: float
    failed_reads: int
    latency_back_s: float
    last_latency: float  # at the end, as a multiple of the usual one


def worst(hosts: Sequence[Noticed]) -> Noticed:
    return Noticed(
        max(one.dns_s for one in hosts),
        max(one.deny_s for one in hosts),
        sum(one.failed_reads for one in hosts),
        max(one.latency_back_s for one in hosts),
        max(one.last_latency for one in hosts),
    )


def longest_delay_s(began: Sequence[float], seen: Sequence[float], since: float, until: float) -> float:
    """Return the longest time from the start of a change until a host showed it, among the changes in a period.

    Both sequences have one time for each change, in order.
    """
    delays = (
        seen[number] - at if number < len(seen) and seen[number] <= until else math.inf
        for number, at in enumerate(began)
        if at >= since
    )
    return max(delays, default=0.0)


def latency_back_s(writes: Sequence[Write], since: float, until: float) -> float:
    """Return for how long after `since` writes were slower than before it.

    A second is slow if the median of the writes in progress is. One slow second between usual ones is noise.
    """
    limit_s = LATENCY_FACTOR * _usual_s(writes, since)
    seconds = int(until - since)
    back_s = 0
    was_slow = True
    for second in range(seconds):
        start = since + second
        latencies_s = [write.latency_s for write in writes if write.began < start + 1 and write.ended > start]
        is_slow = not latencies_s or median(latencies_s) > limit_s
        if is_slow and was_slow:
            back_s = second + 1
        was_slow = is_slow
    return math.inf if back_s == seconds else back_s


def last_latency(writes: Sequence[Write], since: float, until: float) -> float:
    """Return the median latency just before `until`, as a multiple of that before `since`."""
    last_s = [write.latency_s for write in writes if write.began < until and write.ended > until - LAST_S]
    return median(last_s or [math.inf]) / _usual_s(writes, since)


def _usual_s(writes: Sequence[Write], since: float) -> float:
    return median(write.latency_s for write in writes if write.ended < since)
