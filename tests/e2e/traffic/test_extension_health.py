"""Extensions in a real Envoy: what they know about a call, and what happens to a sidecar when they fail."""

import json
from contextlib import closing
from types import SimpleNamespace

import pytest

from rostra.agent.proxies.xds.program import find_envoy
from tests.support.authorization_server import AuthorizationServer
from tests.support.mesh.extensions import authorization, defaults, is_unanswered, problems, script
from tests.support.mesh.jwt import KEY, bearer, local_keys
from tests.support.mesh_entries import entry, intentions
from tests.support.processes import ProcessCluster, eventually, free_port
from tests.support.traffic import ONE_THREAD, App, ask, caller, needs_envoy, reaches, serve, status, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]

SHOW_IDENTITY = """
function envoy_on_request(request)
  for key, value in pairs(request:streamInfo():dynamicMetadata():get("consul")) do
    request:headers():replace("x-" .. key, value)
  end
end
"""


@pytest.fixture(scope="module")
def running(module_processes):
    agent = module_processes.dev("site", ONE_THREAD, "-hcl=proxy { escape_hatches = true, shared = false }")
    write(agent, defaults())
    with closing(App(agent.host, "api")) as app:
        serve(agent, "api", app)
        yield agent, *caller(agent, "web", "api")


@pytest.fixture
def site(running):
    agent, at = running
    write(agent, defaults(), only=True)
    eventually("there is no problem", lambda: not status(agent, "api")["Problems"] and not refusal(agent))
    reaches(at, "api")
    return running


def refusal(agent, service="api"):
    checks = agent.api.get("/v1/health/state/critical").json()
    return "".join(one["Output"] for one in checks if one["CheckID"] == f"_refusing:{service}-sidecar-proxy")


def test_extensions_get_the_identity_from_the_certificate(site):
    agent, at = site
    forged = "spiffe://other.consul/ns/default/dc/dc9/svc/admin"
    sent = {"x_service": "admin", "x_rostra_source": forged, "x_forwarded_client_cert": f"URI={forged}"}
    with closing(AuthorizationServer("grpc")) as server:
        config = server.config({"URI": f":{server.port}"}) | {"DisallowedHeaders": [{"Prefix": "x-"}]}
        write(agent, defaults(script(SHOW_IDENTITY), authorization(config, InsertOptions={"Location": "First"})))
        eventually("the script runs", lambda: "x-datacenter" in ask(at).json()["headers"])
        headers = ask(at, **sent).json()["headers"]
    assert headers["x-service"] == ["web"]
    assert headers["x-datacenter"] == ["dc1"]
    assert headers["x-namespace"] == ["default"]
    assert b"trust-domain" in server.attributes
    assert b"admin" not in server.attributes


def test_authorization_after_rbac_gets_variables_and_no_denied_request(site):
    agent, at = site
    values = {"x-peer": "%DOWNSTREAM_PEER_URI_SAN%", "x-a": "5% %REQ(:path)%", "x-b": "%REQ(x-a)%", "x-c": "%NONE%"}
    request = {"HeadersToAdd": [{"Key": key, "Value": value} for key, value in values.items()]}
    source = {"Name": "web", "Permissions": [{"Action": "deny", "HTTP": {"PathPrefix": "/admin"}}]}
    after = {"Location": "AfterFirstMatch", "FilterName": "envoy.filters.http.rbac"}
    with closing(AuthorizationServer("http")) as server:
        server.verdict = "deny"
        config = server.config({"URI": f"http://localhost:{server.port}"}, Timeout="9s", AuthorizationRequest=request)
        denying = entry("service-intentions", "api", Sources=[source])
        write(agent, defaults(authorization(config, InsertOptions=after)), denying)
        reaches(at, 401, path="/a")
        reaches(at, 403, path="/admin")
    headers = dict(server.requests)["/a"]
    assert headers["x-peer"].endswith("/svc/web")
    assert headers["x-a"] == "5% /a"
    assert "/a" not in headers.get("x-b", "")  # values cannot multiply each other
    assert "%NONE% as literal text" in str(status(agent, "api")["Notes"])


def test_extensions_see_a_jwt_under_the_names_of_consul(site):
    agent, at = site
    source = """function envoy_on_request(request)
      local found = request:streamInfo():dynamicMetadata():get("envoy.filters.http.jwt_authn")
      request:headers():add("x-users", found.jwt_payload_Okta.sub .. " " .. found.jwt_payload_okta.sub)
    end"""
    provider = entry("jwt-provider", "Okta", Issuer="sso", JSONWebKeySet=local_keys(KEY))
    requiring = intentions("api", web="allow") | {"JWT": {"Providers": [{"Name": "Okta"}]}}
    before = {"Location": "BeforeFirstMatch", "FilterName": "envoy.filters.http.jwt_authn"}
    token = bearer(sub="ada")["headers"]
    with closing(AuthorizationServer("http")) as server:
        extensions = defaults(script(source), authorization(server.config(), InsertOptions=before))
        write(agent, provider, requiring, extensions)
        eventually("the script runs", lambda: ask(at, **token).json()["headers"]["x-users"] == ["ada ada"])
        assert "authorization" not in ask(at, **token).json()["headers"]
        assert server.requests[-1][1]["authorization"] == token["authorization"]
        assert ask(at).status == 403


def test_required_script_that_does_not_load_makes_only_the_sidecar_critical(site):
    agent, _ = site
    write(agent, defaults(script("\nthis is not Lua")))
    assert "does not load, so every request gets 500: Script:2:" in eventually("it is critical", lambda: refusal(agent))
    assert agent.api.get("/v1/health/service/api?passing").json()
    assert not agent.api.get("/v1/health/connect/api?passing").json()
    assert "refuses all calls: the inbound script" in agent.rostra("doctor").out
    for command in ("proxy status", "mesh check api", "mesh check web"):
        done = agent.rostra(*command.split())
        assert done.status == 2, done
        assert "Script:2:" in done.out, done


@pytest.mark.parametrize("source", ["not Lua", pytest.param("while true do end", marks=pytest.mark.long)])
def test_optional_script_that_does_not_load_holds_back_no_protection(site, source):
    agent, at = site
    with closing(AuthorizationServer("http")) as server:
        server.verdict = "deny"
        write(agent, defaults(script(source, required=False), authorization(server.config())))
        reaches(at, 401)
        eventually("it is named", lambda: "does not load, so it is skipped" in problems(agent))


@pytest.mark.long
@pytest.mark.parametrize("has_succeeded", [False, True])
def test_errors_of_a_script_are_critical_only_if_it_never_succeeded(site, has_succeeded):
    agent, at = site
    write(agent, defaults(script(f"function envoy_on_request(r) assert(r:headers():get('x-a')) end --{has_succeeded}")))
    reaches(at, 500)
    if has_succeeded:
        reaches(at, "api", x_a="1")
    eventually("it lasts", lambda: ask(at) and "raises errors" in agent.api.get("/v1/health/checks/api").text, 20)
    assert bool(refusal(agent)) != has_succeeded


@pytest.mark.long
@pytest.mark.parametrize(("protocol", "verdict"), [("http", "hang"), ("http", "fail"), ("grpc", "fail")])
def test_sidecar_is_critical_while_its_authorization_server_fails(site, protocol, verdict):
    agent, at = site
    with closing(AuthorizationServer(protocol)) as server:
        write(agent, defaults(authorization(server.config())))
        eventually("the server is asked", lambda: ask(at) and server.requests)
        server.verdict = verdict
        eventually("it is critical", lambda: ask(at) and f"on port {server.port}" in refusal(agent), 20)
        server.verdict = "allow"
        reaches(at, "api")


@pytest.mark.long
@pytest.mark.parametrize("cause", ["refuses connections", "no healthy instance"])
def test_missing_authorization_server_is_critical_unless_it_fails_open(site, cause):
    agent, at = site
    target = {"URI": f":{free_port('127.0.0.1')}"} if "refuses" in cause else {"Service": {"Name": "nobody"}}
    config = {"GrpcService": {"Target": target}}
    write(agent, defaults(authorization(config)))
    eventually("it is critical", lambda: cause in refusal(agent))
    write(agent, defaults(authorization(config | {"FailureModeAllow": True})))
    reaches(at, "api")


@pytest.mark.long
def test_rejected_listener_is_critical_only_if_the_previous_one_cannot_serve(site):
    agent, at = site
    # An earlier test's extension must have left Envoy, or the rejected listener would change a protection too.
    write(agent, defaults(script(SHOW_IDENTITY)))
    eventually("the script runs", lambda: "x-datacenter" in ask(at).json()["headers"])
    write(agent, defaults())
    eventually("the script is gone", lambda: "x-datacenter" not in ask(at).json()["headers"])
    tracing = '{"provider": {"name": "unknown"}}'
    write(agent, entry("proxy-defaults", "global", Config={"envoy_listener_tracing_json": tracing}))
    eventually("it lasts", lambda: "rejected the listener" in agent.api.get("/v1/health/checks/api").text, 20)
    assert not refusal(agent)
    reaches(at, "api")
    write(agent, defaults(script("x = 1")))
    eventually("it is critical", lambda: "rejected the listener" in refusal(agent))


@pytest.mark.long
def test_services_that_authorize_each_other_are_closed(site):
    agent, _ = site
    to_api, to_other = (authorization({"GrpcService": {"Target": {"Service": {"Name": n}}}}) for n in ("api", "other"))
    write(agent, defaults(to_other), entry("service-defaults", "other", EnvoyExtensions=[to_api]))
    eventually("it is critical", lambda: "in turn authorized" in refusal(agent))


@pytest.mark.parametrize("engine", ["builtin", pytest.param("envoy", marks=pytest.mark.long)])
def test_authorization_service_of_the_whole_mesh_does_not_call_itself(site, engine):
    agent, at = site
    with closing(AuthorizationServer("grpc")) as server:
        server.name = f"authz-{engine}"
        extension = authorization(server.config({"Service": {"Name": server.name}}))
        write(agent, entry("proxy-defaults", "global", EnvoyExtensions=[extension]))
        write(agent, intentions(server.name, api="allow"))
        serve(agent, server.name, server, Config={"engine": engine})
        eventually("the server is asked", lambda: ask(at).status == 200 and server.requests)
        server.requests.clear()
        assert ask(at).status == 200
        assert len(server.requests) == 1
        assert status(agent, server.name)["Problems"] == []
        assert "it skips" in str(status(agent, server.name)["Notes"])


def test_validate_names_the_setting_that_a_script_needs(running, tmp_path):
    general = entry("proxy-defaults", "global", EnvoyExtensions=[script("x = 1")])
    config = {"server": True, "data_dir": str(tmp_path / "data"), "config_entries": {"bootstrap": [general]}}
    (tmp_path / "agent.json").write_text(json.dumps(config | {"bind_addr": "127.0.0.1"}))
    done = running[0].rostra("validate", str(tmp_path))
    assert "builtin/lua cannot run on an agent without proxy.escape_hatches" in done.err, done


@pytest.mark.long
def test_sidecar_that_waits_for_an_envoy_that_exits_is_critical(processes):
    crashing_envoy = processes.directory / "crashing-envoy"
    crashing_envoy.write_text(f'#!/bin/sh\n[ "$1" = --version ] && exec {find_envoy()} --version\n')
    crashing_envoy.chmod(0o755)
    processes.env["ROSTRA_ENVOY"] = str(crashing_envoy)
    agent = processes.dev()
    with closing(App(agent.host, "api")) as app, closing(AuthorizationServer("grpc")) as server:
        serve(agent, "api", app)
        (at,) = caller(agent, "web", "api")
        reaches(at, "api")
        write(agent, defaults(authorization(server.config()), protocol="tcp"))
        eventually("calls are refused", lambda: is_unanswered(at))
        eventually("it is critical", lambda: "until Envoy takes it over" in refusal(agent), 30)
        assert "an extension needs Envoy" in agent.api.get("/v1/connect/flows?since=1h").text
        write(agent, only=True)
        reaches(at, "api")


@pytest.mark.long
def test_routine_events_and_denials_leave_the_sidecar_passing(processes):
    cluster = ProcessCluster(processes, ["s1"], ["c1"], "-hcl=proxy { escape_hatches = true }")
    cluster.start()
    cluster.wait_until_healthy()
    first = cluster.agents["c1"]
    with closing(App(first.host, "api")) as app, closing(AuthorizationServer("grpc")) as server:
        serve(first, server.name, server)
        write(first, defaults(script("x = 1"), authorization(server.config({"Service": {"Name": server.name}}))))
        serve(first, "api", app)
        (at,) = caller(first, "web", "api")
        (denied,) = caller(first, "reports", "api")
        write(first, intentions("api", reports="deny"))
        # This sidecar fails once it is called. Its report shows that the agent has had time to judge the other one.
        write(first, defaults(script("function envoy_on_request(r) error('broken') end")) | {"Name": "control"})
        serve(first, "control", SimpleNamespace(name="control", host=app.host, port=app.port))
        (control,) = caller(first, "probe", "control")
        reaches(at, "api")
        first.said("reload")
        first.process.stop()
        cluster.start("c1")
        reaches(at, "api")
        cluster.agents["s1"].process.kill_tree()
        server.verdict = "deny"
        statuses = set()

        def is_control_reported():
            statuses.add((ask(at).status, ask(denied).status == 200))
            ask(control)
            return "_refusing:control-sidecar-proxy" in first.api.get("/v1/agent/checks").json()

        eventually("the failing sidecar is reported", is_control_reported, 15, 0.2)
        assert statuses == {(403, False)}
        lines = first.process.lines + cluster.agents["c1"].process.lines
        assert not [line for line in lines if "refuses all calls" in line and "control" not in line]
        first.api.done("/v1/agent/service/deregister/control")
        cluster.start("s1")
        cluster.wait_until_healthy()
        write(first, defaults(script("not Lua")))
        eventually("it is critical", lambda: refusal(first), 30)
        assert first.dig("api.service.consul")
        assert not first.dig("api.connect.consul")
        assert "on c1 refuses all calls" in cluster.agents["s1"].rostra("doctor").out
