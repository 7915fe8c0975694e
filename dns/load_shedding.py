"""Who is answered while datagrams come faster than answers can go. Pure.

A full socket drops anybody's datagrams. Reading is much cheaper than answering. So where a socket overflows again and
again, what one sender has beyond its share is read and dropped, until the socket is empty. A burst is answered whole.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable

#: While we are behind, one sender is answered so often in each window: at most 2,000 times a second.
SHARE, WINDOW_S = 4, 0.002
#: We are behind once the socket has overflowed in more windows than this. So many are forgotten each second.
OVERFLOWS = 10


class Backlog:
    """Of one socket. `look()` gives the bytes that wait, and how many datagrams it ever lost; `clock()` seconds."""

    def __init__(self, look: Callable[[], tuple[int, int]], clock: Callable[[], float]) -> None:
        self._look, self._clock = look, clock
        self._looked_at, self._lost = clock(), look()[1]
        self._overflows = 0.0
        self._heard: dict[Hashable, int] = {}
        self.is_behind = False

    def admits(self, sender: Hashable) -> bool:
        """Whether this datagram is answered. `sender` is address and port: all clients of a host have one address."""
        if (now := self._clock()) >= self._looked_at + WINDOW_S:
            self._begin_window(now)
        if not self.is_behind:
            return True
        heard = self._heard[sender] = self._heard.get(sender, 0) + 1
        return heard <= SHARE

    def _begin_window(self, now: float) -> None:
        waiting, lost = self._look()
        self._overflows = max(0.0, self._overflows - (now - self._looked_at) * OVERFLOWS)
        if lost != self._lost:
            self._overflows = min(self._overflows + 1, 2 * OVERFLOWS)
            self.is_behind |= self._overflows > OVERFLOWS
        self.is_behind &= waiting > 0
        self._looked_at, self._lost = now, lost
        self._heard.clear()
