"""Tells whether the agent's server has an older state than the agent has already seen.

After an outage, the first server to return may have missed the latest changes. It must not undo a deny or a revocation,
nor refuse a token that it does not know yet. So each new connection counts as *behind* until its server reports the
highest index that this agent has seen, or a leader confirms its state. The second rule lets a rebuilt cluster win.
A server that is behind answers no read and no watch.
"""

import asyncio
import time

from msgspec import Struct

from rostra.agent.cluster.contact import CURRENT_S
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.wire.errors import NoLeader

REFUSALS_MAX = 4096
BEHIND = "No cluster leader: the connected server has older data than this agent has seen; start the other servers"


class Freshness(Struct, eq=False):
    """The age of the state behind one connection. The watches that got their rows over that connection share it."""

    current_at: float  # when it was last known to be the leader's state, in monotonic seconds
    is_current: bool = True


class ServerLag:
    def __init__(self) -> None:
        self.freshness = Freshness(time.monotonic())
        #: The index of the last barrier whose invalidations were applied, and when that state was current.
        self.barrier_index = 0
        self.barrier_at = 0.0
        self.highest_index = 0
        self.is_behind = False
        #: Set when the server must be asked for its index: that of a result does not cover the token's permissions.
        self.index_wanted = asyncio.Event()
        self._caught_up = asyncio.Event()
        self._refusals: LimitedMap[int, None] = LimitedMap(REFUSALS_MAX)

    def connected(self) -> None:
        """Record a new connection."""
        self.is_behind = self.highest_index > 0
        self._caught_up.clear()
        self.freshness = Freshness(self.freshness.current_at, is_current=False)

    def heard(self, asked_at: float, known_leader: bool, contact_ms: int) -> None:
        """Record the leader status in the response to a request that was sent after `asked_at`."""
        self.freshness.current_at = asked_at - contact_ms / 1000
        self.freshness.is_current = known_leader and contact_ms < CURRENT_S * 1000

    def saw(self, index: int) -> None:
        self.highest_index = max(self.highest_index, index)

    def reported(self, index: int, *, is_confirmed: bool) -> None:
        """Record the index of a barrier, after `heard`. `is_confirmed` means that a leader vouches for it."""
        if self.is_behind:
            if not is_confirmed and index < self.highest_index:
                return
            self.is_behind = False
            self.highest_index = index
            self._caught_up.set()
        self.highest_index = max(self.highest_index, index)
        self.barrier_index = index
        self.barrier_at = self.freshness.current_at

    def refused(self, kind: str, token: str) -> None:
        """Record that a server has denied a kind of request to a token. A server that is behind is not asked again."""
        self._refusals[hash((kind, token))] = None
        self.index_wanted.set()

    def was_refused(self, kind: str, token: str) -> bool:
        return hash((kind, token)) in self._refusals

    async def caught_up_by(self, deadline: float) -> None:
        """Wait until the server is not behind. Raises NoLeader at `deadline` (monotonic seconds)."""
        if self.is_behind and not await wait_at_most(deadline - time.monotonic(), self._caught_up.wait()):
            raise NoLeader(BEHIND)
