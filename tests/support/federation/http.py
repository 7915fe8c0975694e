"""Two linked in-process sites, with an HTTP API at the first."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from rostra.agent.api.routes import all_routes
from rostra.agent.cluster.access.authorizers import AgentAuthorizers
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.sites.datacenters import Datacenters
from rostra.agent.config import Config
from rostra.agent.context import CurrentConfig
from rostra.agent.http.server.app import HttpServer
from rostra.server.state.federation.link import FAILING, SetLink
from tests.support.api.server import Api
from tests.support.partial_agent import partial_agent
from tests.support.sites import Sites, connections
from tests.support.waiting import eventually

#: The management token of each site. The sites are independent, so neither knows the other's.
TOKENS = {"dc1": "11111111-7b52-4c1e-9d0f-6a8b2e4f7c91", "dc2": "22222222-7b52-4c1e-9d0f-6a8b2e4f7c91"}
FAR = {"X-Consul-Token": TOKENS["dc2"]}


@asynccontextmanager
async def linked(directory: Path, *with_acls: str, **more: object) -> AsyncIterator[tuple[Sites, Api]]:
    """Two sites, and the API at dc1. The sites in `with_acls` deny by default, and have the settings `more`."""
    acls = {"acl_enabled": True, "acl_default_allow": False, "intentions_default_allow": False}
    settings = {name: acls | more | {"acl_management": TOKENS[name]} for name in with_acls}
    async with Sites(directory, {"dc1": 1, "dc2": 1}, settings) as sites:
        await sites.link("dc1", "dc2")
        await eventually(lambda: all(tables(sites, name).accessors for name in with_acls))
        link: Any = sites["dc1"].session(await sites["dc1"].leading())
        results = Results(link)
        has_acls = "dc1" in with_acls
        agent = partial_agent(
            link,
            results,
            datacenters=Datacenters(link, results),
            node_name="s1",
            local=SimpleNamespace(services={}, checks={}),
            authorize=AgentAuthorizers(link) if has_acls else None,
            current_config=CurrentConfig(Config(acl_enabled=has_acls, acl_default_policy="deny")),
        )
        http = HttpServer(agent, routes=all_routes())
        site = await agent.datacenters.site("dc2")
        try:
            yield sites, Api(*await http.listen_tcp("127.0.0.1", 0), link, agent, http)
        finally:
            await http.close(1.0)
            await asyncio.gather(site.results.close(), results.close())


def tables(sites: Sites, datacenter: str) -> Any:
    return next(iter(sites[datacenter].servers.values())).node.tables


async def cut(sites: Sites, api: Api) -> None:
    """Cut the link, and mark it as failing at once instead of waiting for the leader to do so."""
    sites.cut("dc1", "dc2")
    server = await sites["dc1"].leading()
    await eventually(lambda: connections(server).client("dc2") is None)
    await server.node.own_write(SetLink("dc2", {"state": FAILING}))
    await eventually(lambda: api.agent.datacenters.links()["dc2"].state == FAILING)
