"""The arguments and diagnostics of Envoy extensions. test_protective_fields.py sends traffic through each proxy."""

import socket
from contextlib import closing
from functools import partial
from http.client import HTTPConnection

import pytest

from rostra.agent.proxies.xds.program import find_envoy
from tests.support.authorization_server import AuthorizationServer
from tests.support.mesh.extensions import authorization, defaults, is_unanswered
from tests.support.mesh_entries import entry, intentions
from tests.support.processes import eventually
from tests.support.traffic import ONE_THREAD, App, ask, caller, needs_envoy, reaches, serve, status, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]


@pytest.fixture(scope="module")
def site(module_processes):
    agent = module_processes.dev("site", ONE_THREAD)
    write(agent, defaults())
    with closing(App(agent.host, "api")) as app:
        serve(agent, "api", app)
        yield agent, *caller(agent, "web", "api")


def test_http_server_gets_and_returns_the_selected_headers(site):
    agent, at = site
    with closing(AuthorizationServer("http")) as server:
        added = [{"Key": "x-added", "Value": "%ENVIRONMENT(PATH)%"}]
        config = server.config(
            {"uri": f"localhost:{server.port}"},
            path_prefix="/check",
            AuthorizationRequest={"AllowedHeaders": [{"SafeRegex": "x-a.*"}], "HeadersToAdd": added},
            AuthorizationResponse={"AllowedUpstreamHeaders": [{"Exact": "X-User", "IgnoreCase": True}]},
        )
        config |= {"StatusOnError": 503, "WithRequestBody": {"MaxRequestBytes": 9}, "MetadataContextNamespaces": ["a"]}
        write(agent, defaults(authorization(config)), only=True)
        eventually("the user is added", lambda: ask(at, "/a", x_a="1", x_b="2").json()["headers"]["x-user"] == ["ada"])
        path, headers = server.requests[-1]
        assert path == "/check/a"
        assert headers["x-a"] == "1"
        assert "x-b" not in headers
        assert headers["x-added"] == "%ENVIRONMENT(PATH)%"
        assert "authorization service: GET /check/" in agent.said("mesh", "check", "api")
        server.verdict = "hang"
        assert "no response from" in agent.rostra("mesh", "check", "api").out
    failed = ask(at)
    assert failed.status == 503
    assert failed.headers["x-rostra-reason"] == "ext_authz_error"


@pytest.mark.parametrize("protocol", ["http", "grpc"])
def test_server_in_the_mesh_is_called_as_the_service(site, protocol):
    agent, at = site
    with closing(AuthorizationServer(protocol)) as server:
        serve(agent, server.name, server)
        write(agent, defaults(authorization(server.config({"Service": {"Name": server.name}}))), only=True)
        eventually("the server is asked", lambda: ask(at).status == 200 and server.requests)
        write(agent, intentions(server.name, api="deny"))
        reaches(at, 403)
        checked = agent.rostra("mesh", "check", "api")
        assert checked.status == 2, checked.out
        assert "authorization service: intention" in checked.out, checked.out


def test_required_script_closes_its_listener_without_escape_hatches(site):
    agent, at = site
    script = {"Name": "builtin/lua", "Arguments": {"Listener": "inbound", "Script": "x = 1"}}
    write(agent, defaults(script), only=True)
    reaches(at, "api")
    eventually("it is noted", lambda: "a script is skipped" in status(agent, "api")["Notes"][0])
    write(agent, defaults(script | {"Required": True}))
    reaches(at, 503)
    assert "listeners are closed: builtin/lua needs proxy.escape_hatches" in status(agent, "api")["Problems"][0]


@pytest.mark.parametrize("is_script", [False, True])
def test_idle_connection_does_not_bypass_a_new_extension(site, is_script):
    agent, at = site
    write(agent, defaults(), only=True)
    reaches(at, "api")
    with closing(AuthorizationServer("http")) as server, closing(HTTPConnection(*at, timeout=60)) as idle:
        server.verdict = "deny"
        script = {"Name": "builtin/lua", "Required": True, "Arguments": {"Listener": "outbound", "Script": "x = 1"}}
        extension = script if is_script else authorization(server.config(), ListenerType="outbound")
        eventually("Envoy is idle", lambda: status(agent, "web")["Envoy"]["Current"])
        assert ask(idle).status == 200
        write(agent, entry("service-defaults", "web", EnvoyExtensions=[extension]))
        eventually("it is compiled", lambda: any(map(status(agent, "web").get, ("Problems", "Authorizers"))))
        eventually("Envoy has it", lambda: status(agent, "web")["Envoy"]["Current"])
        assert ask(idle).status == 503
        write(agent, defaults(), only=True)
        reaches(at, "api")


@pytest.mark.long
def test_authorization_moves_a_tcp_listener_to_envoy(processes):
    agent = processes.dev("site", ONE_THREAD)
    with closing(App(agent.host, "api")) as app, closing(AuthorizationServer("grpc")) as server:
        serve(agent, "api", app)
        (at,) = caller(agent, "web", "api")
        reaches(at, "api")
        assert status(agent, "api")["Engines"] == ["builtin"]
        write(agent, defaults(authorization(server.config({"URI": f"localhost:{server.port}"})), protocol="tcp"))
        eventually("the server is asked", lambda: ask(at).status == 200 and server.requests)
        eventually("Envoy has taken over", lambda: not status(agent, "api")["Problems"], 40)
        assert "responded to a gRPC check" in agent.rostra("mesh", "check", "api").out
        for server.verdict in ("hang", "fail"):
            assert agent.rostra("mesh", "check", "api").status == 2


@pytest.mark.parametrize(
    ("config", "message"),
    [
        ({"HttpService": {"Target": {"URI": "192.0.2.1:80"}}}, "URI must be localhost:PORT"),
        ({"GrpcService": {"Target": {"URI": "localhost:1"}}, "StatusOnError": 200}, "4xx or 5xx"),
        ({"GrpcServce": {"Target": {"URI": "localhost:1"}}}, 'did you mean "GrpcService"'),
    ],
)
def test_invalid_arguments_are_refused(site, config, message):
    refused = site[0].api.put("/v1/config", defaults(authorization(config)))
    assert refused.status == 500, refused.text
    assert message in refused.text, refused.text


@pytest.mark.parametrize("engine", ["", "builtin"], ids=["without Envoy", "by choice"])
def test_built_in_proxy_closes_a_listener_whose_authorization_it_cannot_run(processes, engine):
    def is_refused(address):
        with socket.socket() as connection:
            return connection.connect_ex(address) != 0

    if not engine:
        processes.env["ROSTRA_ENVOY"] = str(processes.directory / "no-envoy")
    agent = processes.dev()
    config = {"engine": engine} if engine else {}
    with closing(App(agent.host, "api")) as app, closing(AuthorizationServer("http")) as server:
        public = serve(agent, "api", app, Config=config)
        (upstream,) = caller(agent, "web", "api", **config)
        outbound = authorization(server.config(), ListenerType="outbound")
        for name, address, protecting in (
            ("api", public, defaults(authorization(server.config()))),
            ("web", upstream, entry("service-defaults", "web", EnvoyExtensions=[outbound])),
        ):
            write(agent, defaults(), only=True)
            reaches(upstream, "api")
            write(agent, protecting)
            eventually("the listener is closed", partial(is_refused, address))
            assert "is closed: its builtin/ext-authz needs Envoy" in str(status(agent, name)["Problems"])
            assert ('remove engine = "builtin"' in str(status(agent, name)["Problems"])) == bool(engine)
        write(agent, defaults(), only=True)
        reaches(upstream, "api")


@pytest.mark.parametrize(("service", "direction"), [("api", "inbound"), ("web", "outbound")])
def test_stalled_handover_does_not_bypass_authorization(processes, service, direction):
    crashing_envoy = processes.directory / "crashing-envoy"
    crashing_envoy.write_text(f'#!/bin/sh\n[ "$1" = --version ] && exec {find_envoy()} --version\n')
    crashing_envoy.chmod(0o755)
    processes.env["ROSTRA_ENVOY"] = str(crashing_envoy)
    agent = processes.dev()
    with closing(App(agent.host, "api")) as app, closing(AuthorizationServer("grpc")) as server:
        serve(agent, "api", app)
        (upstream,) = caller(agent, "web", "api")
        reaches(upstream, "api")
        extension = authorization(server.config(), ListenerType=direction)
        write(agent, entry("service-defaults", service, EnvoyExtensions=[extension]))
        eventually("the handover waits", lambda: "Envoy is starting" in str(status(agent, service)["Handovers"]))
        eventually("calls are refused", partial(is_unanswered, upstream))
        assert "until Envoy takes it over" in str(status(agent, service)["Problems"])
        write(agent, only=True)
        reaches(upstream, "api")


@pytest.mark.parametrize("is_draining", [False, True])
@pytest.mark.long
def test_built_in_proxy_closes_inbound_connections_that_it_cannot_authorize(processes, is_draining):
    agent = processes.dev()
    write(agent, intentions("api", web="allow"))
    with closing(App(agent.host, "api")) as app, closing(AuthorizationServer("grpc")) as server:
        serve(agent, "api", app, Config={} if is_draining else {"engine": "builtin"})
        (upstream,) = caller(agent, "web", "api")
        reaches(upstream, "api")
        with closing(HTTPConnection(*upstream, timeout=60)) as connection:
            assert ask(connection).status == 200
            connection.auto_open = False
            if is_draining:
                write(agent, defaults())
                eventually("the proxy drains", lambda: "finishes" in str(status(agent, "api")["Handovers"]), 40)
                assert ask(connection).status == 200
            write(agent, defaults(authorization(server.config()), protocol="tcp"))
            eventually("the connection is closed", partial(is_unanswered, connection))
