"""An agent's local state with anti-entropy, over a plain store."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.registration.anti_entropy import AntiEntropy
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.sync_plan import NodeIdentity
from rostra.server.state.discovery.catalog import NodeServices
from rostra.server.state.discovery.health import NodeChecks
from rostra.server.state.engine.rows import ServiceRow
from tests.support.store_servers import StoreServers

NODE_ID = "aaaaaaaa-bbbb-cccc-dddd-eeeeeeeeeeee"
IDENTITY = NodeIdentity("n", NODE_ID, "127.0.0.1", "dc1", {"lan": "127.0.0.1"}, {"rack": "1"})


class World:
    def __init__(self) -> None:
        self.servers = StoreServers()
        self.local = LocalAgent(node="n", random=lambda: 0.0)
        self.results = Results(self.servers)
        self.sync = AntiEntropy(self.local, self.servers, self.results, IDENTITY, retry_s=0.05, random=lambda: 0.0)

    def services(self) -> dict[str, ServiceRow]:
        rows = self.servers.rows(NodeServices("n"))
        return {key[1]: row for key, row in rows.items() if key[0] == "s"}

    def checks(self) -> dict[str, str]:
        return {key: row.status for key, row in self.servers.rows(NodeChecks("n")).items()}


@asynccontextmanager
async def world() -> AsyncIterator[World]:
    w = World()
    await w.local.start()
    await w.sync.start()
    try:
        yield w
    finally:
        await w.sync.stop()
        await w.local.stop()
        await w.results.close()
