"""The routes of `/v1/agent/` over an agent's local state."""

import json
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any

import orjson

from rostra.agent.api.agent.services import ROUTES
from rostra.agent.api.connect import leaf
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.http.blocking.driver import run_handler
from rostra.agent.http.errors import error_response
from rostra.agent.http.routing import Request, Response, Router
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.snapshots.leaf import Leaves
from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs
from rostra.agent.registration.local import LocalAgent
from tests.support.partial_agent import partial_agent
from tests.support.store_servers import StoreServers


class Api:
    def __init__(self) -> None:
        self.servers = StoreServers(has_mesh_ca=True)
        self.results = Results(self.servers)
        self.local = LocalAgent(node="o", random=lambda: 0.0, port_is_busy=lambda address, port: False)
        self.leaves = Leaves(self.servers, self.results, datacenter="dc1")
        self.proxies = ProxyConfigs(self.local, self.leaves, self.results, datacenter="dc1", bind_address="127.0.0.1")
        self.agent = partial_agent(
            self.servers,
            self.results,
            node_name="o",
            node_id="id-o",
            local=self.local,
            leaves=self.leaves,
            proxies=self.proxies,
            envoys=Envoys(self.local, self.proxies),
        )
        self.router = Router(ROUTES + leaf.ROUTES)

    async def call(self, method: str, target: str, body: Any = None) -> Response:
        path = target.partition("?")[0]
        match = self.router.find(path)
        assert match is not None, path
        if isinstance(body, bytes):
            data = body
        elif body is None:
            data = b""
        else:
            data = orjson.dumps(body)
        request = Request(method, target, headers={}, body=data, params=match.params)
        try:
            return await run_handler(request, match.routes[method], self.agent)
        except Exception as error:
            return error_response(error)

    async def put(self, target: str, body: Any = None) -> tuple[int, str]:
        response = await self.call("PUT", target, body)
        return response.status, response.body.decode()

    async def get(self, target: str) -> Any:
        response = await self.call("GET", target)
        assert response.status == 200, response.body
        return json.loads(response.body)


@asynccontextmanager
async def api() -> AsyncIterator[Api]:
    a = Api()
    await a.local.start()
    await a.proxies.start()
    try:
        yield a
    finally:
        await a.proxies.stop()
        await a.leaves.stop()
        await a.local.stop()
        await a.results.close()
