"""Calls through the mesh, from c1 to c2: TCP through the built-in proxy, and HTTP through Envoy.

The sidecars of `web`, `api`, `worker` and `db` run for the whole test. Other callers come and go, each with a new name,
token, certificate and intention.
"""

import asyncio
import time
from contextlib import closing, suppress
from typing import Any

import aiohttp

from tests.soak.cluster import TIMEOUT_S, Client, UnexpectedResponse
from tests.soak.schedule import Activity
from tests.support.processes import EchoServer, free_port
from tests.support.traffic import App, At

CALLER = "c1"
CALLEE = "c2"
#: The start of the names of the callers that come and go.
TRANSIENT_PREFIX = "caller-"


class MeshLoad:
    """Call `prepare`, run the activities of `intervals_s`, and then call `close`."""

    def __init__(self, client: Client, app: App, echo: EchoServer) -> None:
        self._client = client
        self._app = app
        self._echo = echo
        self._session = aiohttp.ClientSession(timeout=aiohttp.ClientTimeout(TIMEOUT_S))

    def intervals_s(self) -> dict[Activity, float]:
        return {self.mesh_http: 1.0, self.mesh_tcp: 1.0, self.mesh_tcp_stream: 30.0, self.mesh_new_caller: 30.0}

    async def prepare(self) -> None:
        await self._use_http("api")
        await self._use_http("web")
        await self._register(CALLEE, "api", self._app.port)
        await self._register(CALLEE, "db", self._echo.port)
        self._api, _ = await self._add_caller("web", "api")
        self._db, _ = await self._add_caller("worker", "db")
        await _until_reachable(self.mesh_http)
        await _until_reachable(self.mesh_tcp)

    async def close(self) -> None:
        await self._session.close()

    async def mesh_http(self, number: int) -> None:
        """Call `api` with a new path. Every fourth request closes its connection."""
        await self._get(self._api, f"/orders/{number}", close=number % 4 == 0)

    async def mesh_tcp(self, number: int) -> None:
        await self._echo_lines(1)

    async def mesh_tcp_stream(self, number: int) -> None:
        """Keep a connection in use for two minutes, so that some span each certificate renewal and leader change."""
        await self._echo_lines(24, pause_s=5.0)

    async def mesh_new_caller(self, number: int) -> None:
        """Add a sidecar to Envoy, call `api` through it, and remove it."""
        name = f"{TRANSIENT_PREFIX}{number}"
        if number % 6:  # the others accept TCP, so the agent also starts a built-in proxy for them
            await self._use_http(name)
        upstream, created = await self._add_caller(name, "api")
        try:
            await _until_reachable(lambda _: self._get(upstream, "/", close=True))
            await asyncio.sleep(20)
            await self._get(upstream, "/", close=True)
        finally:
            await self._client.request(CALLER, "PUT", f"/v1/agent/service/deregister/{name}")
            for path in (*created, f"/v1/config/service-defaults/{name}"):
                await self._client.request(CALLER, "DELETE", path)

    async def _get(self, at: At, path: str, *, close: bool) -> None:
        headers = {"Connection": "close"} if close else {}
        async with self._session.get(f"http://{at[0]}:{at[1]}{path}", headers=headers) as response:
            body = await response.read()
        if response.status != 200:
            raise UnexpectedResponse(f"{response.status} {response.headers.get('x-rostra-reason')} {body[:200]!r}")

    async def _echo_lines(self, count: int, pause_s: float = 0.0) -> None:
        async with asyncio.timeout(TIMEOUT_S + count * pause_s):
            reader, writer = await asyncio.open_connection(*self._db)
            with closing(writer):
                for _ in range(count):
                    writer.write(b"ping\n")
                    if (line := await reader.readline()) != b"ping\n":
                        raise UnexpectedResponse(f"db echoed {line!r}")
                    await asyncio.sleep(pause_s)

    async def _use_http(self, name: str) -> None:
        entry = {"Kind": "service-defaults", "Name": name, "Protocol": "http"}
        await self._client.request(CALLER, "PUT", "/v1/config", entry)

    async def _add_caller(self, name: str, destination: str) -> tuple[At, list[str]]:
        """Register a service that may call `destination`. Return its upstream, and the paths of what was created."""
        host = self._client.host(CALLER)
        port = free_port(host)
        intention = f"/v1/connect/intentions/exact?source={name}&destination={destination}"
        await self._client.request(CALLER, "PUT", intention, {"Action": "allow"})
        upstream = {"DestinationName": destination, "LocalBindAddress": host, "LocalBindPort": port}
        accessor = await self._register(CALLER, name, 1, Upstreams=[upstream])
        return (host, port), [intention, f"/v1/acl/token/{accessor}"]

    async def _register(self, node: str, name: str, port: int, **proxy: Any) -> str:
        """Register a service and its sidecar with a token of their own, and return the token's accessor ID."""
        host = self._client.host(node)
        token = await self._client.json(node, "PUT", "/v1/acl/token", {"ServiceIdentities": [{"ServiceName": name}]})
        sidecar = {"Port": free_port(host), "Proxy": {"LocalServiceAddress": host, **proxy}}
        service = {"Name": name, "Port": port, "Connect": {"SidecarService": sidecar}}
        await self._client.request(node, "PUT", "/v1/agent/service/register", service, token=token["SecretID"])
        return token["AccessorID"]


async def _until_reachable(call: Activity) -> None:
    """Repeat a call until a new sidecar carries it, which may take up to TIMEOUT_S."""
    deadline = time.monotonic() + TIMEOUT_S
    while time.monotonic() < deadline:
        await asyncio.sleep(1)
        with suppress(OSError, aiohttp.ClientError, UnexpectedResponse):
            return await call(0)
    return await call(0)
