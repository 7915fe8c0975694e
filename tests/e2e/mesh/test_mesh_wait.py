"""`rostra mesh wait` returns once calls work, and otherwise names the cause. The caller's application never runs."""

from contextlib import closing

import pytest

from tests.support.mesh_entries import entry
from tests.support.processes import ROSTRA, eventually, free_port
from tests.support.traffic import ONE_THREAD, App, ask, caller, needs_envoy, reaches, serve, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]


@pytest.fixture(scope="module")
def agent(module_processes):
    return module_processes.dev("dev", ONE_THREAD)


def intentions(service, **source):
    return entry("service-intentions", service, Sources=[{"Name": "*", **source}])


@pytest.mark.parametrize(
    ("protocol", "engine"),
    [("tcp", "builtin"), *(pytest.param(one, "envoy", marks=pytest.mark.long) for one in ("tcp", "http"))],
)
def test_wait_ends_only_when_the_last_obstacle_is_gone(module_processes, agent, protocol, engine):
    web = f"web-{protocol}-{engine}"
    api = f"api-{protocol}-{engine}"
    write(agent, entry("service-defaults", api, Protocol=protocol), intentions(api, Action="deny"))
    waiting = module_processes.start([*ROSTRA, "mesh", "wait", f"-http-addr={agent.api.address}", "-timeout=5m", web])

    def reports(text):
        eventually(f"it reports: {text}", lambda: text in waiting.log, 60)

    reports(f"no sidecar or gateway for {web}")
    (at,) = caller(agent, web, api, engine=engine)
    reports(f"{api}: no instance serves")
    with closing(App(agent.host, api)) as app:
        serve(agent, api, app, Config={"engine": engine})
        reports("GET / returned" if protocol == "http" else "was closed without any data")
        write(agent, intentions(api, Action="allow"))
        assert waiting.wait(120) == 0
        assert ask(at).status == 200
    assert waiting.lines[-1] == f"The upstreams of {web} work: {api}"


@pytest.mark.long
def test_refused_test_path_and_unselected_upstreams_do_not_block(agent):
    write(agent, entry("service-defaults", "orders", Protocol="http"))
    with closing(App(agent.host, "orders")) as app:
        app.status = lambda: 500
        serve(agent, "orders", app)
        at, _ = caller(agent, "shop", "orders", "optional")
        app.name = "shop-without-upstreams"
        serve(agent, "shop", app)
        reaches(at, 500)
        assert "work: orders" in agent.said("mesh", "wait", "shop", "orders")
        write(agent, intentions("orders", Permissions=[{"Action": "deny", "HTTP": {"PathExact": "/"}}]))
        reaches(at, 403)
        assert "work: orders" in agent.said("mesh", "wait", "shop", "orders")


def test_timeout_names_an_agent_that_does_not_respond(module_processes):
    address = f"127.0.0.1:{free_port('127.0.0.1')}"
    done = module_processes.rostra("mesh", "wait", f"-http-addr={address}", "-timeout=1s", "web")
    assert done.status == 2
    assert "the upstreams of web do not work after 1s" in done.err
    assert "agent" in done.err
