"""Consistent reads by Raft's ReadIndex: a read waits until a majority has confirmed that this server is still the
leader.

All waiting reads share the next round of heartbeats. A read never uses a round that was sent before the read arrived.
The result is a log index that covers all writes acknowledged before the read, and is returned once this server has
applied that index.
"""

import asyncio
from collections import deque

from rostra.server.raft.proposals import fail_all
from rostra.server.raft.pysyncobj_adapter import SyncObjAdapter
from rostra.server.raft.replication import Replication
from rostra.wire.errors import NoLeader


class ReadIndex:
    """The reads that wait for a heartbeat round on the leader."""

    def __init__(self, syncobj: SyncObjAdapter, replication: Replication) -> None:
        self._syncobj = syncobj
        self._replication = replication
        self.waiting: list[asyncio.Future[int]] = []  # for the next round
        self.rounds: deque[tuple[int, int, list[asyncio.Future[int]]]] = deque()  # (round, index, waiters)
        self.begun = 0

    def add(self) -> asyncio.Future[int]:
        waiter: asyncio.Future[int] = asyncio.get_running_loop().create_future()
        self.waiting.append(waiter)
        return waiter

    def begin_round(self) -> None:
        waiters, self.waiting = self.waiting, []
        index = max(self._syncobj.commit_index(), self._syncobj.noop_index() or 0)
        self._syncobj.send_heartbeat()
        self.begun += 1
        self.rounds.append((self._replication.round, index, waiters))

    def settle(self) -> None:
        """Complete the reads whose heartbeat round a majority has acknowledged, and whose read index is applied."""
        if not self.rounds:
            return
        answered = self._replication.quorum_round()
        applied = self._syncobj.applied_index()
        while self.rounds and self.rounds[0][0] <= answered and self.rounds[0][1] <= applied:
            _, index, waiters = self.rounds.popleft()
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(index)

    def abandon(self) -> None:
        """Fail all waiting reads with NoLeader."""
        fail_all(self.waiting, NoLeader)
        for _, _, waiters in self.rounds:
            fail_all(waiters, NoLeader)
        self.waiting = []
        self.rounds.clear()
