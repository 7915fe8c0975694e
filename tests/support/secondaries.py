"""Sites with default-deny ACLs that follow dc1, with the HTTP API in front of their servers."""

from collections.abc import AsyncIterator, Mapping
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from rostra.agent.api.routes import all_routes
from rostra.agent.cluster.access.authorizers import AgentAuthorizers
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.sites.datacenters import Datacenters
from rostra.agent.config import Config
from rostra.agent.context import CurrentConfig
from rostra.agent.http.server.app import HttpServer
from rostra.server.state.federation.replication import is_replicated, table_of
from rostra.server.state.tables import Tables
from rostra.server.wiring.server import Server
from rostra.wire.methods.replication import ReplicationStatus
from tests.support.acl_cluster import MANAGEMENT_TOKEN
from tests.support.api.server import Api
from tests.support.partial_agent import partial_agent
from tests.support.sites import Sites
from tests.support.waiting import eventually

ACLS = {"acl_enabled": True, "acl_default_allow": False, "acl_management": MANAGEMENT_TOKEN}


class Following(Sites):
    """`Sites` whose primary is dc1, unless `settings` says otherwise."""

    def __init__(
        self, directory: Path, sizes: Mapping[str, int], settings: Mapping[str, Mapping[str, Any]] | None = None
    ) -> None:
        given = {name: {**ACLS, "primary_datacenter": "dc1", **(settings or {}).get(name, {})} for name in sizes}
        super().__init__(directory, sizes, given)

    async def follow(self, secondary: str, primary: str = "dc1") -> None:
        await self.link(primary, secondary)
        await self.converged(secondary, primary)

    async def converged(self, secondary: str, primary: str = "dc1") -> None:
        """Wait until the secondary is replicating, and each of its servers has the primary's rows."""

        async def is_equal() -> bool:
            wanted = replicated((await self[primary].leading()).node.tables)
            status = await self.status(secondary)
            assert status["is_running"], status
            return all(replicated(one.node.tables) == wanted for one in self[secondary].servers.values())

        await eventually(lambda: self[primary].leader().node.tables.accessors)
        await eventually(is_equal, what=f"{secondary} has the rows of {primary}")

    async def status(self, datacenter: str) -> ReplicationStatus:
        return (await self[datacenter].leading()).parts.federation.replication.secondary.status()

    async def problem(self, datacenter: str, text: str) -> str:
        """Wait until replication has stopped with a problem that contains `text`, and return the problem."""

        async def found() -> str:
            status = await self.status(datacenter)
            assert text in status["problem"], status
            return status["problem"]

        return await eventually(found)

    @asynccontextmanager
    async def api(self, datacenter: str, server: Server | None = None) -> AsyncIterator[Api]:
        """The HTTP API of an agent that is connected to `server`, or else to the site's leader."""
        cluster = self[datacenter]
        link: Any = cluster.session(server or await cluster.leading())
        config = CurrentConfig(Config(acl_enabled=True, acl_default_policy="deny", datacenter=datacenter))
        results = Results(link)
        parts: Any = {"authorize": AgentAuthorizers(link)}
        parts["datacenters"] = Datacenters(link, results)
        agent = partial_agent(link, results, node_name="s1", current_config=config, datacenter=datacenter, **parts)
        http = HttpServer(agent, routes=all_routes())
        async with AsyncExitStack() as stack:
            stack.push_async_callback(results.close)
            stack.push_async_callback(http.close, 1.0)
            yield Api(*await http.listen_tcp("127.0.0.1", 0), link, agent, http)


def replicated(tables: Tables) -> dict[str, dict[Any, Any]]:
    """Return the rows that a secondary and its primary have in common."""
    return {
        name: {key: row for key, row in table_of(tables, name).rows.items() if is_replicated(name, key, row)}
        for name in ("policies", "roles", "tokens", "intentions", "entries")
    }
