"""API gateways in front of an application that reports what it gets, for the tests of the routes' filters."""

import asyncio
import gzip
import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field
from itertools import count
from types import SimpleNamespace
from typing import Any

from aiohttp import web

from rostra.mesh.fields import Json
from tests.support.mesh.jwt import KEY, local_keys
from tests.support.mesh_entries import entry
from tests.support.processes import Agent, EchoServer, Processes, eventually, free_port
from tests.support.traffic import ONE_THREAD, App, At, ask, serve, write

BALANCER = "127.0.0.8"
TEXT = b"a line of text\n" * 1000
_VERSIONS = count()


class Reporting(App):
    """An `App` with two more paths.

    `/…/upload` records in `received` how much of a body has arrived, and in `uploads` how each one has ended. `/text`
    responds with `TEXT` and the headers in its query. With `streamed`, it waits for `may_go_on` after the first line.
    """

    def __init__(self, host: str, name: str) -> None:
        self.received = 0
        self.uploads: list[int | str] = []
        self.may_go_on = threading.Event()
        super().__init__(host, name)

    async def _answer(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.path.endswith("/upload"):
            return await self._upload(request)
        if request.path != "/text":
            return await super()._answer(request)
        headers = dict(request.query)
        response = web.StreamResponse(status=int(headers.pop("status", 200)), headers=headers)
        body = gzip.compress(TEXT, mtime=0) if "content-encoding" in headers else TEXT
        if "streamed" not in headers:
            response.content_length = len(body)
        await response.prepare(request)
        await response.write(body[:15])
        if "streamed" in headers:
            await asyncio.to_thread(self.may_go_on.wait, 60)
        await response.write(body[15:])
        return response

    async def _upload(self, request: web.BaseRequest) -> web.StreamResponse:
        self.received = 0
        ending: int | str = "aborted"
        try:
            async for chunk in request.content.iter_any():
                self.received += len(chunk)
            ending = self.received
        finally:
            self.uploads.append(ending)
        return web.Response(text=str(ending))


@dataclass
class Edge:
    """The gateway `edge`, which accepts PROXY headers from `BALANCER`, and `behind`, which trusts one hop."""

    agent: Agent
    app: Reporting
    http: At = field(init=False)
    tcp: At = field(init=False)
    behind: At = field(init=False)

    def __post_init__(self) -> None:
        self.http, self.tcp, self.behind = ((self.agent.host, free_port(self.agent.host)) for _ in range(3))

    def route(self, *rules: Json) -> None:
        """Give both gateways these rules, which lead to `api` by default, and wait until they apply."""
        version = str(next(_VERSIONS))
        marker = rule(ResponseFilters={"Headers": {"Set": {"x-version": version}}})
        route = entry("http-route", "shop", Parents=[{"Name": "edge"}, {"Name": "behind"}], Rules=rules)
        write(self.agent, route, entry("http-route", "v", Parents=route["Parents"], Hostnames="v.test", Rules=marker))
        for at in (self.http, self.behind):
            eventually("the rules apply", lambda at=at: ask(at, host="v.test").headers["x-version"] == version, 30)
        eventually("api is reached", lambda: ask(self.http, host="v.test").status == 200)


def rule(prefix: str = "/", **fields: Any) -> Json:
    return {"Matches": {"Path": {"Match": "prefix", "Value": prefix}}, "Services": {"Name": "api"}} | fields


@contextmanager
def running_edge(processes: Processes) -> Iterator[Edge]:
    agent = processes.dev("site", ONE_THREAD)
    with closing(Reporting(agent.host, "api")) as app, closing(EchoServer(agent.host, "hello")) as db:
        edge = Edge(agent, app)
        listeners = [
            {"Name": name, "Port": at[1], "Protocol": protocol}
            for name, at, protocol in (("a", edge.http, "http"), ("b", edge.tcp, "tcp"), ("c", edge.behind, "http"))
        ]
        write(
            agent,
            entry("service-defaults", "api", Protocol="http"),
            entry("jwt-provider", "sso", JSONWebKeySet=local_keys(KEY)),
            entry("api-gateway", "edge", Listeners=listeners[:2]),
            entry("api-gateway", "behind", Listeners=listeners[2:]),
        )
        serve(agent, "api", app)
        serve(agent, "db", SimpleNamespace(name="db", host=db.host, port=db.port))
        for name, config in (
            ("edge", {"envoy_gateway_proxy_protocol_sources": [BALANCER]}),
            ("behind", {"envoy_gateway_trusted_hops": 1}),
        ):
            agent.api.done(
                "/v1/agent/service/register", {"Name": name, "Kind": "api-gateway", "Proxy": {"Config": config}}
            )
        yield edge
