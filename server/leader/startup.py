"""Decides when a starting server first reports a leader.

Scripts poll `/v1/status/leader`, and then write without retrying. But a new leader still has to raise the feature level
and create the CAs and the first tokens, so the leader is reported only after that.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress

from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.server.node.server_node import ServerNode
from rostra.wire.errors import RostraError
from rostra.wire.methods.status import STATUS_LEADER

CHECK_S = 0.02
#: A leader is reported this long after its election even if it is not prepared, as with an unreachable CA provider.
PREPARATION_MAX_S = 10.0
#: How long a request for the leader waits for the preparation.
HOLD_S = 0.5


class Startup:
    """`is_prepared` tells whether this server, as the leader, has written the cluster's initial state."""

    def __init__(self, node: ServerNode, *, is_prepared: Callable[[], bool], is_enrolled: Callable[[], bool]) -> None:
        self._node = node
        self._is_prepared = is_prepared
        self._is_enrolled = is_enrolled
        self._done = asyncio.Event()

    async def run(self) -> None:
        try:
            await self._await_preparation()
        finally:
            self._done.set()

    async def _await_preparation(self) -> None:
        while self._node.leader_id is None:
            await asyncio.sleep(CHECK_S)
        with suppress(TimeoutError):
            async with asyncio.timeout(PREPARATION_MAX_S):
                while not (self._is_enrolled() and await self._is_leader_prepared()):
                    await asyncio.sleep(CHECK_S)

    async def is_done(self) -> bool:
        """Return whether the leader may be reported. Once there is a leader, this waits briefly for it."""
        if self._node.leader_id is not None and not self._done.is_set():
            await wait_at_most(HOLD_S, self._done.wait())
        return self._done.is_set()

    async def _is_leader_prepared(self) -> bool:
        node = self._node
        if node.is_leader:
            return self._is_prepared()
        leader = node.peer(node.leader_id or "")
        with suppress(RostraError, TimeoutError):
            async with asyncio.timeout(4 * HOLD_S):
                if leader is not None and await STATUS_LEADER.call(leader, {}):
                    await node.barrier("default")
                    return True
        return False
