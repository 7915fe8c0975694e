"""A client agent of an earlier release refuses the requests that depend on `Word`, and serves all others."""

from __future__ import annotations

from contextlib import closing

import pytest

from rostra.agent.xds.program import find_envoy
from tests.support.identity_provider import running_provider
from tests.support.mesh_entries import all_http, entry, intentions, permission
from tests.support.processes import ProcessCluster, eventually, free_port
from tests.support.releases import release
from tests.support.traffic import ONE_THREAD, App, ask, caller, needs_envoy, reaches, serve, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.long, needs_envoy]
WORD = {"JWT": {"Providers": [{"Name": "sso", "VerifyClaims": [{"Path": ["scope"], "Word": "a"}]}]}}


def test_older_agent_never_ignores_word(processes):
    cluster = ProcessCluster(processes, ["s1"], ["c1"], ONE_THREAD)
    cluster.start("s1")
    cluster.start("c1", env=release("0.4.0", processes.directory) | {"ROSTRA_ENVOY": find_envoy()})
    cluster.wait_until_healthy()
    server = cluster.agents["s1"]
    old = cluster.agents["c1"]
    edge = old.host, free_port(old.host)
    permissions = [
        permission("deny", PathPrefix="/deny") | WORD,
        permission("allow", PathPrefix="/allow") | WORD,
        permission("deny", PathPrefix="/allow"),
    ]
    with running_provider() as issuer, closing(App(old.host, "api")) as app:
        write(
            server,
            all_http(),
            entry("jwt-provider", "sso", JSONWebKeySet={"Remote": {"URI": issuer.url + "/jwks"}}),
            entry("api-gateway", "edge", Listeners={"Name": "http", "Port": edge[1], "Protocol": "http"}),
        )
        route = entry("http-route", "r", Parents={"Name": "edge"}, Rules={"Filters": WORD, "Services": {"Name": "api"}})
        eventually("the feature level has risen", lambda: server.api.put("/v1/config", route).status == 200)
        written = server.api.put("/v1/config", intentions("api", web=permissions))
        assert "depend on Word: check 1 of them, such as c1" in str(written.headers)
        serve(old, "api", app)
        old.api.done("/v1/agent/service/register", {"Name": "edge", "Kind": "api-gateway"})
        (web,) = caller(old, "web", "api")
        reaches(web, "api", path="/deny")
        reaches(edge, 401)
        for scope in ("a b", ""):
            token = f"Bearer {issuer.signed(scope=scope)}"
            requests = (web, "/"), (web, "/deny"), (web, "/allow"), (edge, "/")
            assert [ask(*one, authorization=token).status for one in requests] == [200, 403, 403, 403]
        for agent in (server, old):
            assert '"Word"' in agent.api.get("/v1/config/service-intentions/api").text
