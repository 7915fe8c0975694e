"""A listener that cannot run its authorization serves nobody, even if the write was not refused."""

from contextlib import closing

import pytest

from tests.support.authorization_server import AuthorizationServer
from tests.support.mesh.extensions import authorization, defaults, is_unanswered, problems, script
from tests.support.mesh_entries import entry
from tests.support.processes import eventually, free_port
from tests.support.traffic import ONE_THREAD, App, ask, caller, needs_envoy, reaches, serve, status, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]


@pytest.mark.parametrize("engine", ["builtin", "envoy"])
def test_sidecar_that_is_registered_with_tcp_closes_its_listener(processes, engine):
    agent = processes.dev("site", ONE_THREAD)
    with closing(App(agent.host, "api")) as app, closing(AuthorizationServer("http")) as server:
        write(agent, defaults(authorization(server.config())))
        serve(agent, "api", app, Config={"protocol": "tcp", "engine": engine})
        (at,) = caller(agent, "web", "api", engine="builtin")
        eventually("it is reported", lambda: 'ext-authz needs Protocol = "http"' in problems(agent), 30)
        eventually("it is critical", lambda: "ext-authz needs" in agent.api.get("/v1/health/state/critical").text, 30)
        assert is_unanswered(at)

        write(agent, defaults(script("x = 1", required=False), protocol="tcp"))
        reaches(at, "api")


def test_terminating_gateway_closes_only_the_service_whose_authorization_it_cannot_run(processes):
    agent = processes.dev("site", ONE_THREAD)
    with closing(App(agent.host, "api")) as app, closing(AuthorizationServer("grpc")) as server:
        for name in ("api", "other"):
            agent.api.done("/v1/agent/service/register", {"Name": name, "Address": app.host, "Port": app.port})
        gateway = {"Name": "exit", "Kind": "terminating-gateway", "Port": free_port(agent.host)}
        agent.api.done("/v1/agent/service/register", gateway)
        write(agent, entry("terminating-gateway", "exit", Services=[{"Name": "*"}]))
        protected, other = caller(agent, "web", "api", "other")
        reaches(protected, "api")

        write(agent, defaults(authorization(server.config()), protocol="tcp"))
        eventually("it is closed", lambda: is_unanswered(protected), 30)
        assert "the service api is closed" in str(status(agent, "exit")["Problems"])
        assert ask(other).status == 200
