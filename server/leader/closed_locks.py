"""The leader's duty of opening the locks whose closed time has passed, and of closing all locks after a recovery."""

import asyncio
import math
from pathlib import Path

from rostra.runtime.concurrency.slices import in_slices
from rostra.runtime.observability.log import get
from rostra.server.node.server_node import ServerNode
from rostra.server.state.key_value.lock import CloseAllLocks, OpenLocks
from rostra.server.state.key_value.session import TakeAllLocks

log = get("leader")

#: An acquisition opens its own lock, so this duty only keeps the table small.
SWEEP_EVERY_S = 5.0
#: The most locks that one command opens.
OPENED_AT_ONCE = 256


class ClosedLocks:
    """`marker` is the file that a recovery or a rebuild leaves, because it may have lost acquisitions."""

    def __init__(self, node: ServerNode, marker: Path) -> None:
        self._node = node
        self._marker = marker
        self._swept_at = -math.inf
        if marker.exists():
            node.recovered_at = node.clock()
            log.info("the cluster was recovered: no lock can be acquired until earlier holders must have stopped")

    async def run_once(self) -> bool:
        """Do what is due. Return whether more can become due."""
        node = self._node
        if node.recovered_at is not None:
            await self._replicate_recovery()
        if node.tables.closed_locks.rows and node.clock() - self._swept_at >= SWEEP_EVERY_S:
            await self._sweep()
            self._swept_at = node.clock()
        return node.recovered_at is not None or bool(node.tables.closed_locks.rows)

    async def _replicate_recovery(self) -> None:
        """Take all locks from their holders, and make later leaders refuse acquisitions too.

        Below the feature level of `TakeAllLocks`, the holders stay.
        """
        node = self._node
        if left_s := node.recovery_left_s():
            await node.level.raise_it()
            await node.own_write(CloseAllLocks(math.ceil(left_s * 1000)), hold_s=2)
            if node.level.in_force >= TakeAllLocks.since:
                await node.own_write(TakeAllLocks(), hold_s=2)
        node.holders_replaced.set()
        node.recovered_at = None
        await asyncio.to_thread(self._marker.unlink, missing_ok=True)

    async def _sweep(self) -> None:
        node = self._node
        closed = await node.read(lambda tables: list(tables.closed_locks.rows.values()))
        async for rows in in_slices(closed, OPENED_AT_ONCE):
            if due := tuple((row.key, row.modify_index) for row in rows if not node.lock_timers.left_s(row.key)):
                await node.own_write(OpenLocks(due), hold_s=2)
