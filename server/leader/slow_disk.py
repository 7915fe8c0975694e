"""Decides whether the leader's disk is much slower than those of the other voters. Does no I/O.

A commit waits for the leader's own disk, but not for the slowest follower's. So a transfer of leadership helps only if
the leader is the one slow server, and the others are a majority without it.
"""

from collections import deque
from collections.abc import Iterable
from statistics import median
from typing import NamedTuple

from rostra.server.raft.configuration import VOTER
from rostra.server.raft.replication import PeerStatus
from rostra.server.raft.write_timer import WriteTimes

#: A faster write is never slow. A wait for the CPU, or for the interpreter's lock, is usually shorter.
SLOW_S = 0.1
#: The leader must be this many times slower. With equal disks it can be twice as slow, if an earlier sync is running.
FACTOR = 5
#: The leader must be slow for this long, and for this many writes, so that a spike does not count.
WINDOW_S = 10.0
WRITES_MIN = 5
#: The share of those writes that must be slow.
SLOW_SHARE = 0.8


class Slowness(NamedTuple):
    """The seconds that a write took on the leader, and on the slowest other voter."""

    own_s: float
    others_s: float


def slowness(times: WriteTimes, peers: Iterable[PeerStatus]) -> Slowness | None:
    """Return the times of a write if the leader was the only slow server. One that is recovering counts as slow."""
    voters = [peer for peer in peers if peer.suffrage == VOTER]
    connected = [peer for peer in voters if peer.is_up]
    if times.own_s < SLOW_S or 2 * len(connected) <= len(voters) + 1:
        return None
    if any(peer.is_recovering or peer.id not in times.followers_s for peer in connected):
        return None
    others_s = max(times.followers_s[peer.id] for peer in connected)
    return Slowness(times.own_s, others_s) if times.own_s >= FACTOR * others_s else None


class RecentWrites:
    """The latest timed writes: the fewest that cover both `WINDOW_S` and `WRITES_MIN`."""

    def __init__(self) -> None:
        self._writes: deque[tuple[float, Slowness | None]] = deque()

    def add(self, write: Slowness | None, now: float) -> Slowness | None:
        """Record a write. Return the median times of the slow writes if the leader has been slow for long enough."""
        writes = self._writes
        writes.append((now, write))
        while len(writes) > WRITES_MIN and now - writes[1][0] >= WINDOW_S:
            writes.popleft()
        first_at, first = writes[0]
        if len(writes) < WRITES_MIN or now - first_at < WINDOW_S or first is None or write is None:
            return None
        slow = [one for _, one in writes if one is not None]
        if len(slow) < SLOW_SHARE * len(writes):
            return None
        return Slowness(median(one.own_s for one in slow), median(one.others_s for one in slow))
