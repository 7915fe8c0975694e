"""API and ingress gateways at the edge of a network, with a real Envoy."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.mesh_entries import entry
from tests.support.processes import Agent, Processes, free_port
from tests.support.traffic import ONE_THREAD, App, At, ask, caller, needs_envoy, reaches, serve, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]
SHOP = "shop.test"
#: The header changes of the routes, by path.
CHANGES = {
    "/added": {"Add": {"X-Forwarded-Port": "99", "X-Forwarded-Prefix": "/shop"}},
    "/removed": {"Remove": ["X-Forwarded-Port"]},
    "/renamed": {"Set": {"X-Forwarded-Host": "public.test"}},
}


@pytest.fixture(scope="module")
def agent(module_processes: Processes) -> Iterator[Agent]:
    agent = module_processes.dev("site", ONE_THREAD, "-hcl=proxy { replace_forwarded_headers = true }")
    routes = [
        {"Match": {"HTTP": {"PathExact": path}}, "Destination": {"RequestHeaders": change}}
        for path, change in CHANGES.items()
    ]
    write(agent, entry("service-defaults", "api", Protocol="http"), entry("service-router", "api", Routes=routes))
    with closing(App(agent.host, "api")) as app:
        serve(agent, "api", app)
        yield agent


@pytest.fixture(scope="module")
def upstream(agent: Agent) -> At:
    [at] = caller(agent, "web", "api")
    reaches(at, "api")
    return at


@pytest.fixture(scope="module", params=["api-gateway", "ingress-gateway"])
def gateway(request: Any, agent: Agent) -> Any:
    kind = request.param
    plain = agent.host, free_port(agent.host)
    listener = {"Port": plain[1], "Protocol": "http"}
    if kind == "api-gateway":
        route = entry("http-route", "shop", Parents=[{"Name": kind}], Rules=[{"Services": [{"Name": "api"}]}])
        write(agent, entry(kind, kind, Listeners=[listener | {"Name": "plain"}]), route)
    else:
        write(agent, entry(kind, kind, Listeners=[listener | {"Services": [{"Name": "api", "Hosts": ["*"]}]}]))
    agent.api.done("/v1/agent/service/register", {"Name": kind, "Kind": kind})
    reaches(plain, "api")
    return SimpleNamespace(kind=kind, plain=plain)


def port_seen(at: At, path: str = "/", **headers: str) -> list[str]:
    return ask(at, path, **headers).json()["headers"].get("x-forwarded-port", [])


def test_application_gets_the_port_of_the_host_header(gateway: Any, upstream: At) -> None:
    for at in (gateway.plain, upstream):
        assert port_seen(at) == [str(at[1])]
        for host in (f"{SHOP}:8043", "[::1]:8043"):
            assert port_seen(at, host=host) == ["8043"]
        for host in (SHOP, f"{SHOP}:80", f"{SHOP}:443", f"{SHOP}:", "[::1]", "192.0.2.1"):
            assert port_seen(at, host=host) == []


def test_header_changes_of_a_route_override_the_port(gateway: Any, upstream: At) -> None:
    for at in (gateway.plain, upstream):
        assert [port_seen(at, path) for path in CHANGES] == [["99"], [], []]


def test_sidecar_keeps_the_url_that_a_reverse_proxy_reports(upstream: At) -> None:
    assert port_seen(upstream, x_forwarded_port="443") == ["443"]
    assert port_seen(upstream, x_forwarded_host=f"{SHOP}:8443") == ["8443"]
    assert port_seen(upstream, x_forwarded_host=SHOP) == []
    assert port_seen(upstream, forwarded=f"host={SHOP}") == []
