"""Completes read barriers while a large command is applied, so that reads continue on the state before it.

That state is current for as long as no server has finished the command: nobody has then seen its changes or its
result. So this server asks every other server for its state's index, after the barrier began. If one is ahead, is down
or cannot tell, the barrier waits for the command as usual.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from rostra.server.node.forwarding import Node, Spawn
from rostra.wire.errors import RostraError

#: The feature level of the verb "applied".
APPLIED_LEVEL = 7
#: The pause before each round of requests. Most large commands end sooner, and so cause none.
ROUND_EVERY_S = 0.01
ROUND_TIMEOUT_S = 1.0


class EarlyBarriers:
    """The waiting barriers of one server's queries."""

    def __init__(self, node: Node, node_id: str, spawn: Spawn) -> None:
        self._node = node
        self._node_id = node_id
        self._spawn = spawn
        self.waiting: dict[asyncio.Future[Any], None] = {}
        #: Set by the first complete barrier. Before that, an earlier run of this server may have been further ahead.
        self.has_caught_up = False
        self._task: asyncio.Task[object] | None = None

    def applied_index(self) -> int | None:
        """Return the highest index that this server has ever shown. None if unknown, or if the members are changing."""
        raft = self._node.raft
        if raft is None or not self.has_caught_up or not raft.suffrage or raft.members_index > raft.applied_index:
            return None
        return self._node.store.index

    def command_paused(self) -> None:
        if self.waiting and (self._task is None or self._task.done()):
            with suppress(RostraError):  # this server is stopping
                self._task = self._spawn(self._round())

    async def _round(self) -> None:
        await asyncio.sleep(ROUND_EVERY_S)
        waiters = list(self.waiting)
        if self._node.store.is_partly_applied and await self._is_nobody_ahead():
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)

    async def _is_nobody_ahead(self) -> bool:
        node = self._node
        own = self.applied_index()
        if own is None or node.raft is None:
            return False
        with suppress(RostraError, TimeoutError):
            async with asyncio.timeout(ROUND_TIMEOUT_S):
                for server_id in [member.id for member in node.raft.members if member.id != self._node_id]:
                    peer = node.peer(server_id)
                    index = await peer.call("applied") if peer and peer.level >= APPLIED_LEVEL else None
                    if index is None or index > own:
                        return False
            return True
        return False
