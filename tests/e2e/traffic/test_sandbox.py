"""A real Envoy under `MemoryDenyWriteExecute=yes`, as `rostra-proxies.service` runs it."""

import base64
import json
from contextlib import closing

import pytest

from rostra.agent.proxies.xds.shapes import address, extension
from tests.support.mesh.extensions import defaults, problems, script
from tests.support.processes import eventually, free_port
from tests.support.sandbox import deny_write_execute, has_core_dumps_disabled, needs_mdwe
from tests.support.traffic import (
    ONE_THREAD,
    App,
    ask,
    caller,
    counted,
    envoys_below,
    needs_envoy,
    reaches,
    serve,
    status,
    write,
)

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy, needs_mdwe]

OF_THE_MANUAL = "function envoy_on_request(request) request:headers():add('x-site', 'east') end"
HOT_LOOP = "require('jit').on() for _ = 1, 1000 do end"


@pytest.fixture(scope="module")
def site(module_processes):
    hatches = "-hcl=proxy { escape_hatches = true, shared = false }"
    agent = module_processes.agent("site", "-dev", ONE_THREAD, hatches, preexec_fn=deny_write_execute)
    eventually("the agent is ready", agent.is_registered, 20)
    write(agent, defaults())
    with closing(App(agent.host, "api")) as app:
        serve(agent, "api", app)
        (at,) = caller(agent, "web", "api")
        reaches(at, "api")
        yield agent, at


def listen_with(agent, *filters):
    """Register a sidecar with an escape hatch whose listener runs these filters and responds with 204."""
    at = agent.host, free_port(agent.host)
    route = {"match": {"prefix": "/"}, "direct_response": {"status": 204}}
    http = extension(
        "filters.network.http_connection_manager.v3.HttpConnectionManager",
        stat_prefix="own",
        route_config={"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [route]}]},
        http_filters=[*filters, extension("filters.http.router.v3.Router")],
    )
    config = {"envoy_listener_json": json.dumps({"address": address(*at), "filter_chains": [{"filters": [http]}]})}
    upstream = {"DestinationName": "api", "LocalBindAddress": at[0], "LocalBindPort": at[1], "Config": config}
    sidecar = {"Port": free_port(agent.host), "Checks": [], "Proxy": {"Upstreams": [upstream]}}
    agent.api.done("/v1/agent/service/register", {"Name": "own", "Connect": {"SidecarService": sidecar}})
    return at


def test_envoy_writes_no_core_dump(site):
    assert {*map(has_core_dumps_disabled, envoys_below(site[0].process.pid))} == {True}


def test_scripts_serve_a_thousand_requests_even_if_they_turn_the_jit_on(site):
    agent, at = site
    write(agent, defaults(script(OF_THE_MANUAL), script(f"function envoy_on_response() {HOT_LOOP} end")))
    eventually("the script runs", lambda: "x-site" in ask(at).json()["headers"])
    assert counted(at, 1000) == {"api": 1000}


@pytest.mark.parametrize(
    ("source", "error"),
    [
        ("jit.on() while true do end", "more than 100 million instructions"),
        ("require('ffi').cast('void (*)()', function() end)()", "too many callbacks"),
    ],
)
def test_script_that_cannot_load_is_reported(site, source, error):
    agent, at = site
    write(agent, defaults(script(source, required=False)))
    eventually("it is reported", lambda: error in problems(agent), 20)
    reaches(at, "api")


def test_lua_of_an_escape_hatch_runs_from_every_kind_of_source(site):
    source = f"function envoy_on_response(response) {HOT_LOOP} response:headers():add('x-ran', 'é') end"
    sources = (
        {"inline_code": source},
        {"default_source_code": {"inline_string": source}},
        {"defaultSourceCode": {"inlineBytes": base64.b64encode(source.encode()).decode()}},
        {"default_source_code": {"filename": "/dev/null"}},
    )
    at = listen_with(site[0], *(extension("filters.http.lua.v3.Lua", **one) for one in sources))
    reaches(at, 204)
    assert ask(at).headers.get_all("x-ran") == ["é".encode().decode("latin-1")] * 3


def test_wasm_of_an_escape_hatch_is_refused_with_the_remedy(site):
    agent, _ = site
    module = {"local": {"inline_bytes": "AGFzbQEAAAA="}}
    listen_with(agent, extension("filters.http.wasm.v3.Wasm", config={"vm_config": {"code": module}}))
    eventually("it is reported", lambda: "MemoryDenyWriteExecute=no" in str(status(agent, "own")["Problems"]), 20)
