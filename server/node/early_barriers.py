"""Completes read barriers while a large command is applied, so that reads continue on the state before it.

That state is current for as long as no server has finished the command: nobody has then seen its changes or its
result. So this server asks every other server for its state's index, after the barrier began. If one is ahead or
cannot tell, the barrier waits for the command as usual. The leader answers for the servers that it has not told that
the command is committed, which includes every server that was down when the command began.
"""

import asyncio
from contextlib import suppress
from typing import Any

from rostra.server.node.forwarding import Node, Spawn
from rostra.server.state.store import Store
from rostra.wire.errors import RostraError

#: The pause before each round of requests. Most large commands end sooner, and so cause none.
ROUND_EVERY_S = 0.01
ROUND_TIMEOUT_S = 1.0


class EarlyBarriers:
    """The waiting barriers of one server's queries."""

    def __init__(self, node: Node, store: Store, node_id: str, spawn: Spawn) -> None:
        self._node = node
        self._store = store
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
        return self._store.index

    def report(self) -> tuple[int | None, list[str]]:
        """Return `applied_index`, and the IDs of other servers that cannot have shown a higher one."""
        raft = self._node.raft
        return self.applied_index(), raft.followers_not_ahead() if raft else []

    def command_paused(self) -> None:
        if self.waiting and (self._task is None or self._task.done()):
            with suppress(RostraError):  # this server is stopping
                self._task = self._spawn(self._round())

    async def _round(self) -> None:
        await asyncio.sleep(ROUND_EVERY_S)
        waiters = list(self.waiting)
        if self._store.is_partly_applied and await self._is_nobody_ahead():
            for waiter in waiters:
                if not waiter.done():
                    waiter.set_result(None)

    async def _is_nobody_ahead(self) -> bool:
        node = self._node
        own, not_ahead = self.report()
        if own is None or node.raft is None:
            return False
        with suppress(RostraError, TimeoutError):
            async with asyncio.timeout(ROUND_TIMEOUT_S):
                others = [member.id for member in node.raft.members if member.id != self._node_id]
                for server_id in sorted(others, key=lambda one: one != node.leader_id):
                    if server_id not in not_ahead:
                        index, more = await self._report_of(server_id)
                        if index is None or index > own:
                            return False
                        not_ahead += more
            return True
        return False

    async def _report_of(self, server_id: str) -> tuple[int | None, list[str]]:
        peer = self._node.peer(server_id)
        # Without the argument, 0.7.0 replies with the index alone.
        report: tuple[int | None, list[str]] = await peer.call("applied", True) if peer else (None, [])
        return report
