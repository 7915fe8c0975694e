"""Two linked in-process sites, of which one reads and watches the other's data."""

import asyncio
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.api.routes import all_routes
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.caching.live import Live
from rostra.agent.cluster.sites.datacenters import Datacenters
from rostra.agent.http.server.app import HttpServer
from rostra.server.federation.reads import last_known, outbound_watches
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.wiring.server import Server
from tests.support.partial_agent import partial_agent
from tests.support.sites import Sites, connections
from tests.support.waiting import eventually

WEB = ServiceInstances("web")
RULES = 'service_prefix "" { policy = "read" }\nnode_prefix "" { policy = "read" }'


class Federated:
    """The sites dc1, which asks, and dc2, which has the data."""

    def __init__(self, sites: Sites, stack: AsyncExitStack) -> None:
        self.sites = sites
        self._stack = stack

    @property
    def near(self) -> Server:
        return self.sites["dc1"].servers["s1"]

    @property
    def far(self) -> Server:
        return self.sites["dc2"].servers["s1"]

    async def _parts(self, server: str) -> tuple[Any, Results, Datacenters]:
        link = self.sites["dc1"].session(self.sites["dc1"].servers[server])
        local = Results(link)
        datacenters = Datacenters(link, local)
        self._stack.push_async_callback(local.close)
        site = await eventually(lambda: datacenters.known_site("dc2"))
        self._stack.push_async_callback(site.results.close)
        return link, local, datacenters

    async def agent(self, server: str = "s1") -> Results:
        """Start an agent at a server of dc1, and return its results of dc2."""
        return (await (await self._parts(server))[2].site("dc2")).results

    async def http(self, server: str = "s1") -> int:
        """Start an agent at a server of dc1, and return its HTTP port."""
        link, local, datacenters = await self._parts(server)
        http = HttpServer(partial_agent(link, local, datacenters=datacenters), routes=all_routes())
        self._stack.push_async_callback(http.close, 1.0)
        return (await http.listen_tcp("127.0.0.1", 0))[1]

    async def write(self, command: Any) -> Any:
        return await self.far.node.own_write(command)

    async def register(self, *instances: str) -> None:
        await asyncio.gather(
            *(self.write(Register("n", "10.0.0.1", service={"id": i, "name": "web"})) for i in instances)
        )

    def received(self) -> float:
        """Return the bytes that dc1 has received over the link."""
        samples = (sample for one in self.sites["dc1"].servers.values() for sample in connections(one).metrics())
        return sum(sample.value for sample in samples if sample.name == "link.bytes_received")

    def watches(self) -> float:
        return sum(
            s.value for one in self.sites["dc1"].servers.values() for s in one.parts.federation.watches.samples()
        )

    async def cut(self) -> None:
        self.sites.cut("dc1", "dc2")
        servers = self.sites["dc1"].servers.values()
        await eventually(lambda: not any(one.parts.federation.router.route_now("dc2") for one in servers))

    async def heal(self) -> None:
        self.sites.heal("dc1", "dc2")
        await self.sites.connected("dc1", "dc2")


@asynccontextmanager
async def federated(directory: Path, servers: int = 1, **settings: Any) -> AsyncIterator[Federated]:
    both = {"dc1": settings, "dc2": settings}
    async with Sites(directory, {"dc1": servers, "dc2": 1}, both) as sites, AsyncExitStack() as stack:
        await sites.link("dc1", "dc2")
        yield Federated(sites, stack)


@pytest.fixture(autouse=True)
def short_waits(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rostra.server.federation.requests.router.RECONNECT_S", 0.05)
    monkeypatch.setattr(outbound_watches, "REVIEW_S", 0.05)
    monkeypatch.setattr(last_known, "WRITE_AFTER_S", 0.0)
    monkeypatch.setattr(last_known, "WRITE_EVERY_S", 0.05)


async def get(port: int, path: str) -> tuple[int, dict[str, str], bytes]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    try:
        writer.write(f"GET /v1/{path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode())
        first, *lines = (await reader.readuntil(b"\r\n\r\n")).decode().strip().split("\r\n")
        headers = dict(line.split(": ", 1) for line in lines)
        return int(first.split()[1]), headers, await reader.readexactly(int(headers["Content-Length"]))
    finally:
        writer.close()


async def ready(results: Results, query: Any = WEB, token: str = "") -> Live[Any]:
    live = results.live(query, token=token)
    assert await live.ready(20)
    return live
