"""Tell the leader about this node's state that is not in the catalog, so that any agent can show it.

The leader keeps each node's latest report in memory, and lets it expire: see `server/methods/reports.py`.
"""

import asyncio
from collections.abc import Iterable

from rostra.agent.cluster.interface import Servers
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.wire.conventions.refusals import REPORT_EVERY_S
from rostra.wire.errors import NoLeader, RostraError, Timeout
from rostra.wire.methods import Method
from rostra.wire.methods.mesh import NodeReport

RETRY_S = 2.0


class LeaderReport:
    """The rows that the leader is to list for this node. `method` is the RPC method that takes them."""

    def __init__(self, method: Method[NodeReport, None]) -> None:
        self._method = method
        self._rows: list[tuple[str, ...]] = []
        self._has_changed = asyncio.Event()

    def set(self, rows: Iterable[tuple[str, ...]]) -> None:
        rows = list(rows)
        if rows != self._rows:
            self._rows = rows
            self._has_changed.set()

    async def keep_sending(self, servers: Servers) -> None:
        """Send each change, and repeat the report while it has rows. Runs until cancelled."""
        pause_s = REPORT_EVERY_S
        while True:
            await wait_at_most(pause_s if self._rows else None, self._has_changed.wait())
            self._has_changed.clear()
            pause_s = REPORT_EVERY_S
            try:
                await servers.call(self._method, {"rows": self._rows})
            except NoLeader, Timeout:
                pause_s = RETRY_S
            except RostraError:
                pass  # the next report follows at the usual time
