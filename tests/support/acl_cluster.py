"""One real server with default-deny ACLs and the HTTP API of agents in front of it, all in the test's own process."""

from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

from rostra.agent.api.routes import all_routes
from rostra.agent.cluster.access.authorizers import AgentAuthorizers
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.config import Config
from rostra.agent.context import CurrentConfig
from rostra.agent.http.server.app import HttpServer
from rostra.server.wiring.server import Server
from tests.support.api.server import Api
from tests.support.partial_agent import partial_agent
from tests.support.servers import Cluster
from tests.support.waiting import eventually

MANAGEMENT_TOKEN = "3c1d5e0a-7b52-4c1e-9d0f-6a8b2e4f7c91"


class AclCluster(Cluster):
    def __init__(self, directory: Path, size: int = 3, **settings: Any) -> None:
        """`settings`: those of every server, unless `start` changes them."""
        super().__init__(directory, size)
        self._settings = settings

    async def start(self, name: str, **changed: Any) -> Server:
        acls = {"acl_enabled": True, "acl_default_allow": False, "acl_management": MANAGEMENT_TOKEN}
        return await super().start(name, **acls | self._settings | changed)


@asynccontextmanager
async def acl_cluster(directory: Path, agents: int = 1, **settings: Any) -> AsyncIterator[tuple[Server, list[Api]]]:
    """The server, and an API for each agent. Every agent has its own connection and its own caches."""
    async with AclCluster(directory, size=1, **settings) as cluster, AsyncExitStack() as stack:
        server = await cluster.leading()
        await eventually(lambda: server.node.tables.accessors, what="the management token exists")
        apis = []
        for _ in range(agents):
            link: Any = cluster.session(server)
            current_config = CurrentConfig(Config(acl_enabled=True, acl_default_policy="deny"))
            parts: Any = {"authorize": AgentAuthorizers(link)}
            agent = partial_agent(link, Results(link), node_name="s1", current_config=current_config, **parts)
            http = HttpServer(agent, routes=all_routes())
            stack.push_async_callback(agent.results.close)
            stack.push_async_callback(http.close, 1.0)
            apis.append(Api(*await http.listen_tcp("127.0.0.1", 0), link, agent, http))
        yield server, apis


async def manage(api: Api, method: str, path: str, body: Any = None) -> Any:
    """The JSON response to a request with the management token, which must succeed."""
    reply = await api.call(method, f"/v1/{path}", body, {"X-Consul-Token": MANAGEMENT_TOKEN})
    assert reply.status == 200, (method, path, reply.text)
    return reply.json
