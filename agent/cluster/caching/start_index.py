"""The cluster's index when this agent started. It separates the user events of this run from earlier ones."""

import asyncio

from rostra.agent.cluster.interface import Servers
from rostra.wire.errors import RostraError

_RETRY_S = 0.5


class StartIndex:
    """The first index that a leader confirms to this agent."""

    def __init__(self) -> None:
        self.index: int | None = None

    async def ensure_known(self, servers: Servers) -> None:
        """Ask `servers` for the index if it is not known yet. Raises NoLeader."""
        if self.index is None:
            barrier = await servers.barrier("default")
            if self.index is None:  # a concurrent caller may have set it
                self.index = barrier.index

    async def learn(self, servers: Servers) -> None:
        """Ask until a leader responds, so that the index does not depend on when events are first listed."""
        while self.index is None:
            try:
                await self.ensure_known(servers)
            except RostraError:
                await asyncio.sleep(_RETRY_S)
