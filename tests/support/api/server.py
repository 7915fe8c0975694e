"""An agent's HTTP server on port 0 over a plain store, and a client for it."""

import asyncio
import http.client
import json
import socket
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

from rostra.agent.api.routes import all_routes
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.config import Config
from rostra.agent.context import Agent, CurrentConfig
from rostra.agent.http.routing import Route
from rostra.agent.http.server.app import HttpServer
from rostra.server.state.discovery.catalog import Register
from tests.support.partial_agent import partial_agent
from tests.support.store_servers import StoreServers

SERF = {"id": "serfHealth", "name": "Serf Health Status", "status": "passing", "output": "Agent alive and reachable"}


@dataclass
class Reply:
    status: int
    headers: http.client.HTTPMessage
    body: bytes

    @property
    def text(self) -> str:
        return self.body.decode()

    @property
    def json(self) -> Any:
        return json.loads(self.body)

    @property
    def index(self) -> int:
        return int(self.headers["X-Consul-Index"])


#: Blocking clients each need a thread; the loop's own executor has only a few.
_CLIENTS = ThreadPoolExecutor(64, thread_name_prefix="client")


class Api:
    """The API as a client sees it. Every call opens a new connection unless `keep` is given."""

    def __init__(self, host: str, port: int, servers: StoreServers, agent: Agent, server: HttpServer) -> None:
        self.host = host
        self.port = port
        self.servers = servers
        self.agent = agent
        self.server = server

    async def call(self, method: str, path: str, body: Any = None, headers: dict[str, str] | None = None) -> Reply:
        if body is not None and not isinstance(body, (bytes, str)):
            body = json.dumps(body)
        return await asyncio.get_running_loop().run_in_executor(_CLIENTS, self._call, method, path, body, headers or {})

    async def get(self, path: str, **headers: str) -> Reply:
        return await self.call("GET", path, headers=headers)

    async def put(self, path: str, body: Any = b"") -> Reply:
        return await self.call("PUT", path, body)

    async def delete(self, path: str) -> Reply:
        return await self.call("DELETE", path)

    async def raw(self, *pieces: bytes, until: bytes | None = None) -> bytes:
        """Send the pieces; all that comes back until the server closes (or `until` was seen)."""
        return await asyncio.get_running_loop().run_in_executor(_CLIENTS, self._raw, pieces, until)

    def _call(self, method: str, path: str, body: Any, headers: dict[str, str]) -> Reply:
        connection = http.client.HTTPConnection(self.host, self.port, timeout=20)
        try:
            connection.request(method, path, body=body, headers=headers)
            response = connection.getresponse()
            return Reply(response.status, response.msg, response.read())
        finally:
            connection.close()

    def _raw(self, pieces: tuple[bytes, ...], until: bytes | None) -> bytes:
        with socket.create_connection((self.host, self.port), timeout=20) as s:
            for piece in pieces:
                s.sendall(piece)
            got = b""
            while until is None or until not in got:
                data = s.recv(65536)
                if not data:
                    break
                got += data
            return got


async def make_api(
    routes: list[Route] | None = None, config: Config | None = None, servers: StoreServers | None = None, **parts: Any
) -> Api:
    """`parts`: more fields of the agent."""
    servers = servers or StoreServers()
    servers.apply(Register("s1", "127.0.0.1", checks=(SERF,)))
    local: Any = SimpleNamespace(services={}, checks={})
    parts = {"results": Results(servers), "node_name": "s1", "local": local, **parts}
    agent = partial_agent(servers, current_config=CurrentConfig(config or Config()), **parts)
    server = HttpServer(agent, routes=all_routes() + (routes or []))
    host, port = await server.listen_tcp("127.0.0.1", 0)
    return Api(host, port, servers, agent, server)
