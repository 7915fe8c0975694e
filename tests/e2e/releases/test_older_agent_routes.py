"""A gateway on an agent of 0.7.0 closes the routes whose restrictions it does not know, and serves all others."""

import socket
from contextlib import closing
from types import SimpleNamespace

import pytest

from rostra.agent.proxies.xds.program import find_envoy
from tests.support.mesh.edge import rule
from tests.support.mesh_entries import entry
from tests.support.processes import EchoServer, ProcessCluster, eventually, free_port
from tests.support.releases import release
from tests.support.traffic import ONE_THREAD, App, needs_envoy, reaches, serve, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.long, needs_envoy]
OFFICE = {"ClientNetworks": {"Allow": ["192.0.2.0/24"]}}


def greeting(at):
    with socket.create_connection(at, 60) as connection:
        return connection.recv(5)


def test_older_agent_never_ignores_a_restriction(processes):
    cluster = ProcessCluster(processes, ["s1"], ["c1"], ONE_THREAD)
    cluster.start("s1")
    cluster.start("c1", env=release("0.7.0", processes.directory) | {"ROSTRA_ENVOY": find_envoy()})
    cluster.wait_until_healthy()
    server = cluster.agents["s1"]
    old = cluster.agents["c1"]
    http, tcp = ((old.host, free_port(old.host)) for _ in range(2))
    listeners = [{"Name": "a", "Port": http[1], "Protocol": "http"}, {"Name": "b", "Port": tcp[1], "Protocol": "tcp"}]
    rules = [
        rule(Filters={"CORS": {"AllowOrigins": "*"}}, ResponseFilters={"Compress": True}),
        rule("/admin", Filters=OFFICE),
        rule("/small", Filters={"MaxRequestBytes": 1}),
    ]
    route = entry("http-route", "shop", Parents={"Name": "edge"}, Rules=rules)
    database = entry("tcp-route", "db", Parents={"Name": "edge"}, Services={"Name": "db"})
    with closing(App(old.host, "api")) as app, closing(EchoServer(old.host, "hello")) as db:
        write(
            server,
            entry("service-defaults", "api", Protocol="http"),
            entry("api-gateway", "edge", Listeners=listeners),
            database,
        )
        eventually("the feature level has risen", lambda: server.api.put("/v1/config", route).status == 200)
        assert "there are 1, such as c1" in str(server.api.put("/v1/config", route).headers)
        serve(old, "api", app)
        serve(old, "db", SimpleNamespace(name="db", host=db.host, port=db.port))
        old.api.done("/v1/agent/service/register", {"Name": "edge", "Kind": "api-gateway"})
        reaches(http, "api")
        for path in ("/admin", "/small"):
            reaches(http, 503, path=path)
        eventually("db is served", lambda: greeting(tcp) == b"hello")
        write(server, database | {"Filters": OFFICE})
        eventually("db is closed", lambda: greeting(tcp) == b"")
        assert "ClientNetworks" in old.api.get("/v1/config/http-route/shop").text
