"""Host names of gateways that differ only by port or spelling, with a real Envoy."""

import pytest

from tests.support.mesh_entries import all_http, entry
from tests.support.processes import eventually, free_port
from tests.support.traffic import ONE_THREAD, App, ask, needs_envoy, serve, status, who, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]


@pytest.fixture(scope="module")
def agent(module_processes):
    agent = module_processes.dev("hosts", ONE_THREAD)
    write(agent, all_http())
    apps = [App(agent.host, name) for name in ("plain", "ported", "wild")]
    for app in apps:
        serve(agent, app.name, app)
    yield agent
    for app in apps:
        app.close()


def gateway(agent, name, kind):
    agent.api.done("/v1/agent/service/register", {"Name": name, "Kind": kind, "Port": free_port(agent.host)})
    return agent.host, free_port(agent.host)


def expect(at, wanted):
    def look():
        assert {host: who(ask(at, host=host)) for host in wanted} == wanted
        return True

    eventually("each host reaches its service", look, 20, 0.1)


def test_ingress_hosts_that_differ_by_port_reach_their_own_services(agent):
    at = gateway(agent, "door", "ingress-gateway")
    hosts = {
        "plain": ["shop.example.com", "two.test:1"],
        "ported": ["Shop.example.com:8080", "only.example.com:8080", "alone.test:8080", "two.test:2"],
        "wild": ["*.example.com"],
    }
    services = [
        {"Name": name, "Hosts": its, "ResponseHeaders": {"Set": {"x-entry": name}}} for name, its in hosts.items()
    ]
    write(
        agent, entry("ingress-gateway", "door", Listeners=[{"Port": at[1], "Protocol": "http", "Services": services}])
    )
    wanted = {
        "shop.example.com": "plain",
        "shop.example.com:9090": "plain",
        "shop.example.com:8080": "ported",
        "SHOP.example.com.:8080": "ported",
        "only.example.com:8080": "ported",
        "only.example.com": "wild",
        "alone.test": "ported",
        "two.test:1": "plain",
        "two.test:2": "ported",
    }
    expect(at, wanted | {"two.test": 404})
    assert {host: ask(at, host=host).headers["x-entry"] for host in wanted} == wanted
    assert status(agent, "door")["Problems"] == []


def test_http_routes_whose_hostnames_differ_by_port_reach_their_own_services(agent):
    at = gateway(agent, "edge", "api-gateway")

    def route(name, service, host, prefix="/"):
        rule = {"Matches": [{"Path": {"Match": "prefix", "Value": prefix}}], "Services": [{"Name": service}]}
        return entry("http-route", name, Parents=[{"Name": "edge"}], Hostnames=[host], Rules=[rule])

    write(
        agent,
        entry("api-gateway", "edge", Listeners=[{"Name": "http", "Port": at[1], "Protocol": "http"}]),
        route("a", "ported", "shop.test:8080"),
        route("b", "plain", "shop.test"),
        route("c", "wild", "shop.test:9090"),
        route("d", "wild", "shop.test.", "/staff"),
    )
    expect(at, {"shop.test": "plain", "shop.test:1": "plain", "shop.test:8080": "ported", "shop.test:9090": "wild"})
    assert who(ask(at, "/staff", host="shop.test:8080")) == "wild"
