"""Who is answered while datagrams come faster than answers can go. Pure.

A full socket drops anybody's datagrams: beside one client that floods, the others lost seven of ten. Reading is much
cheaper than answering. So from half full until empty, what one sender has beyond its share is read and dropped.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable

#: While we are behind, one sender is answered so often in each window: 2,000 times a second.
SHARE, WINDOW_S = 4, 0.002


class Backlog:
    """Of one socket. `fill()` says how full it is, from 0 to 1; `clock()` is in seconds."""

    def __init__(self, fill: Callable[[], float], clock: Callable[[], float]) -> None:
        self._fill, self._clock = fill, clock
        self._window_ends = 0.0
        self._heard: dict[Hashable, int] = {}
        self.is_behind = False

    def admits(self, sender: Hashable) -> bool:
        """Whether this datagram is answered. `sender` is address and port: all clients of a host have one address."""
        if (now := self._clock()) >= self._window_ends:
            self._window_ends = now + WINDOW_S
            self._heard.clear()
            self.is_behind = self._fill() > (0.0 if self.is_behind else 0.5)
        if not self.is_behind:
            return True
        heard = self._heard[sender] = self._heard.get(sender, 0) + 1
        return heard <= SHARE
