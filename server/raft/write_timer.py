"""Times single Raft entries on the leader: until its own disk has the entry, and until each follower acknowledges it.

All times start together on one clock, so a pause of the leader's process lengthens them alike.
"""

from collections.abc import Callable
from typing import NamedTuple


class WriteTimes(NamedTuple):
    """The seconds that one entry took. `followers_s` has, by ID, only the followers that were faster."""

    own_s: float
    followers_s: dict[str, float]


class WriteTimer:
    """Times the first entry that is appended after each call of `take`. `clock` is in nanoseconds."""

    def __init__(self, clock: Callable[[], int]) -> None:
        self._clock = clock
        self._began_ns = 0
        self._followers_s: dict[str, float] = {}
        self._result: WriteTimes | None = None
        #: True if the caller should call `begin` for the next entry.
        self.is_wanted = False
        #: The entry that is being timed, or 0.
        self.index = 0

    def begin(self, index: int) -> None:
        self.is_wanted = False
        self.index = index
        self._began_ns = self._clock()
        self._followers_s = {}

    def acknowledged(self, peer_id: str, index: int) -> None:
        if index >= self.index:
            self._followers_s.setdefault(peer_id, self._elapsed_s())

    def durable(self, index: int) -> None:
        if index >= self.index:
            self._result = WriteTimes(self._elapsed_s(), self._followers_s)
            self.index = 0

    def take(self) -> WriteTimes | None:
        """Return the times of the entry that was completed since the last call, if any."""
        result = self._result
        self._result = None
        self.is_wanted = not self.index
        return result

    def _elapsed_s(self) -> float:
        return (self._clock() - self._began_ns) / 1e9
