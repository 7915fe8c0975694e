"""Diagnosis of calls across sites: `mesh check`, flows, metrics, `doctor` and the web UI.

`home` has the peer `shop`, whose datacenter has the same name, and the federated datacenter `dc2`. The tests run in
order: each repairs or breaks one step.
"""

import json
from collections.abc import Iterator
from contextlib import closing
from typing import Any, NamedTuple

import pytest

from tests.support import gateway_sites
from tests.support.browser import Visit, chromium
from tests.support.federation.mesh_check import serve, shows
from tests.support.processes import REPO, Agent, EchoServer, Processes, eventually, free_port
from tests.support.traffic import App, At, needs_envoy, write

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.e2e]


class Sites(NamedTuple):
    home: Agent
    shop: Agent
    dc2: Agent
    api: At  # the upstream to the peer


@pytest.fixture(scope="module")
def sites(module_processes: Processes) -> Iterator[Sites]:
    home, shop = (module_processes.server(name, wait=False) for name in ("home", "shop"))
    dc2 = module_processes.server("far", "-datacenter=dc2", wait=False)
    eventually("all are ready", lambda: all(one.is_registered() for one in (home, shop, dc2)), 60)
    gateway_sites.peer(shop, home)
    token = home.api.request("POST", "/v1/link/token", {"Name": "dc2"}).json()
    eventually(
        "dc2 links", lambda: dc2.api.request("POST", "/v1/link/establish", {"Token": token["Token"]}).status == 200
    )
    api, *_ = gateway_sites.web(
        home,
        {"DestinationName": "api", "DestinationPeer": "shop", "MeshGateway": {"Mode": "remote"}},
        {"DestinationName": "db", "Datacenter": "dc2"},
        {"DestinationName": "cache"},
        {"DestinationName": "lost", "DestinationPeer": "nowhere"},
        {"DestinationName": "mixed", "Datacenter": "shop"},
    )
    with closing(EchoServer(shop.host, "api")) as at_shop, closing(EchoServer(dc2.host, "db")) as at_dc2:
        serve(shop, "api", at_shop.port, "critical")
        serve(dc2, "db", at_dc2.port)
        serve(dc2, "cache", at_dc2.port)
        yield Sites(home, shop, dc2, api)


def test_unknown_site_and_wrong_kind_of_site_are_named(sites: Sites) -> None:
    shows(sites.home, "web lost", ("FAIL link to nowhere", "unknown site: the linked sites are dc2, shop"))
    shows(sites.home, "web mixed", ("FAIL link to shop", "shop is a peer, not a datacenter"))
    shows(sites.shop, "peer:other/web api", ("FAIL link to other", "unknown site"))


def test_each_broken_step_to_a_peer_is_named_until_the_call_works(sites: Sites) -> None:
    home, shop, _, _ = sites
    export = "rostra services export -name=api -consumer-peers=home"
    shows(home, "web api", ("FAIL import of api from shop", "not exported"), ("Fix: at shop", export))
    shows(shop, "peer:home/web api", ("FAIL export and intention", "not exported"), ("Fix:", export))
    listed = [{"Name": "api", "Consumers": [{"Peer": "home"}]}]
    write(shop, {"Kind": "exported-services", "Name": "default", "Services": listed})
    shows(home, "web api", ("FAIL endpoints of api at shop", "no healthy instance (1 in the mesh)"))
    shop.api.done("/v1/agent/check/pass/api")
    shows(home, "web api", ("FAIL mesh gateways at shop", "no gateway is registered"))
    gateway_sites.gateway(shop)
    there = ("Fix: at shop", "rostra mesh check peer:home/web api")
    shows(home, "web api", ("ok mesh gateways at shop", "1 of 1"), ("FAIL request to api", "closed"), there)
    allow = ("Fix:", "rostra intention create -allow peer:home/web api")
    shows(shop, "peer:home/web api", ("FAIL export and intention", "only an intention with Peer = home"), allow)
    gateway_sites.export(shop, "home", "api")
    shows(shop, "peer:home/web api", ("ok export and intention", "allowed by peer:home/web => api"), status=0)
    shows(home, "web api", ("ok request to api", "sent data"), status=0)
    shows(shop, "gateway", ("ok link to home", "peer, active"), status=0)


def test_federated_datacenter_is_asked_for_its_intention(sites: Sites) -> None:
    for action, label, status in (("deny", "FAIL", 2), ("allow", "ok", 0)):
        write(sites.dc2, {"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "web", "Action": action}]})
        shows(sites.home, "web db", (f"{label} intention web => db at dc2", f"web => db ({action})"), status=status)


def test_broken_target_is_a_note_while_a_failover_target_works(sites: Sites) -> None:
    targets = [{"Peer": "shop"}, {"Datacenter": "dc2"}]
    write(sites.home, {"Kind": "service-resolver", "Name": "cache", "Failover": {"*": {"Targets": targets}}})
    notes = ("note endpoints of cache here", "no healthy"), ("note import of cache from shop", "not exported")
    shows(sites.home, "web cache", *notes, ("note failover of cache", "calls go to cache at dc2"), status=0)


def flows(agent: Agent) -> set[tuple[str, str, str]]:
    rows: Any = agent.api.get("/v1/connect/flows?by=site,source,destination").json()["Flows"]
    return {(row["Site"], row["Source"], row["Destination"]) for row in rows}


def metrics(agent: Agent, path: str = "/v1/agent/metrics?format=prometheus") -> list[str]:
    return agent.api.get(path).text.splitlines()


def test_flows_and_metrics_name_the_other_site(sites: Sites) -> None:
    home, shop, _, _ = sites
    calls = {("shop", "web", "peer:shop/api"), ("dc2", "web", "peer:dc2/db"), ("dc2", "web", "peer:dc2/cache")}
    eventually("the caller has counted the calls", lambda: calls <= flows(home))
    eventually("the peer has counted them", lambda: flows(shop) == {("home", "peer:home/web", "api")})
    counters = [line for line in metrics(shop) if line.startswith("rostra_mesh_requests_total{")]
    assert counters
    assert all('site="home"' in line and 'source="peer:home/web"' in line for line in counters)
    gauges = {f'consul_link_gateways{name}{{datacenter="shop"}} 1' for name in ("", "_healthy")}
    eventually("the peer's gateway is counted", lambda: gauges <= set(metrics(home)))
    (row,) = json.loads(home.said("mesh", "edges", "-dst=peer:shop/api", "-format=json"))["Flows"]
    assert row["DestinationSite"] == "shop"
    domain = shop.api.get("/v1/connect/ca/roots").json()["TrustDomain"]
    assert f"spiffe://{domain}/ns/default/dc/dc1/svc/api" in home.said("mesh", "edges", "-wide")
    series = [line for line in metrics(home, "/v1/agent/metrics/proxies") if 'consul_destination_service="api"' in line]
    assert series
    assert all('consul_destination_datacenter="shop"' in line for line in series)


@pytest.mark.long
@needs_envoy
def test_envoy_flows_keep_a_peers_service_apart_from_the_local_one(sites: Sites) -> None:
    home, shop, _, _ = sites
    with closing(App(home.host, "here")) as here, closing(App(shop.host, "there")) as there:
        for agent, app in ((home, here), (shop, there)):
            write(agent, {"Kind": "service-defaults", "Name": "cart", "Protocol": "http"})
            serve(agent, "cart", app.port)
        gateway_sites.export(shop, "home", "api", "cart")
        write(
            shop,
            {
                "Kind": "service-intentions",
                "Name": "cart",
                "Sources": [{"Name": "*", "Peer": "home", "Action": "allow"}],
            },
        )
        write(home, {"Kind": "service-resolver", "Name": "cart", "Failover": {"*": {"Targets": [{"Peer": "shop"}]}}})
        upstream = {"DestinationName": "cart", "LocalBindAddress": home.host, "LocalBindPort": free_port(home.host)}
        sidecar = {"Port": free_port(home.host), "Checks": [], "Proxy": {"Upstreams": [upstream]}}
        home.api.done("/v1/agent/service/register", {"Name": "front", "Connect": {"SidecarService": sidecar}})
        shows(home, "front cart", ("ok request to cart", "200"), status=0)
        home.api.done("/v1/agent/check/fail/cart")
        shows(home, "front cart", ("note failover", "cart at shop"), ("ok request to cart", "200"), status=0)
        calls = {("", "front", "cart"), ("shop", "front", "peer:shop/cart")}
        eventually("both calls are counted", lambda: calls <= flows(home))


@pytest.mark.long
def test_web_ui_groups_services_by_site_and_lists_peers_and_gateways(sites: Sites) -> None:
    pictures = REPO / "build/page"
    pictures.mkdir(parents=True, exist_ok=True)
    with chromium() as browser:
        tab = Visit(browser, sites.home.api.address)
        tab.open("topology", "dc1 (this site)", "shop (peer)", "at dc2")
        tab.page.screenshot(path=pictures / "topology-sites.png", full_page=True)
        frames = [one.bounding_box() for one in tab.page.locator("g.group rect").all()]
        assert len(frames) >= 3
        assert not any(overlap(one, other) for i, one in enumerate(frames) for other in frames[:i])
        tab.open("topology?source=web&destination=peer:shop/api")
        tab.sees("The intentions of shop decide", within="body")
        remote = Visit(browser, sites.home.api.address)
        remote.open("topology?dc=dc2", "dc2 (this site)", "at dc1")
        assert "shop" not in remote.page.inner_text("main")
        remote.field("All datacenters").check()
        remote.sees("shop of dc1")
        remote.page.screenshot(path=pictures / "topology-all-sites.png", full_page=True)
        assert remote.page.get_by_role("link", name="peer:dc1/web to db:").count() == 1
        assert remote.faults == []
        tab.open("links", "Peerings", "shop", "api", "Mesh gateways", "passing")
        tab.page.screenshot(path=pictures / "links-sites.png", full_page=True)
        other = Visit(browser, sites.shop.api.address)
        other.open("intentions", "web", "at home")
        other.page.screenshot(path=pictures / "intentions-sites.png", full_page=True)
        other.open("gateways", "mesh-gateway", "passing")
        other.page.screenshot(path=pictures / "gateways-sites.png")
        other.open("services?kind=mesh-gateway", "counted at the services")
        assert tab.faults == other.faults == []


def overlap(one: dict[str, float], other: dict[str, float]) -> bool:
    axes = (("x", "width"), ("y", "height"))
    return all(one[at] < other[at] + other[size] and other[at] < one[at] + one[size] for at, size in axes)


def test_gateway_that_is_down_is_named_by_the_check_and_by_the_doctors_facts(sites: Sites) -> None:
    sites.shop.api.done("/v1/agent/service/maintenance/gateway?enable=true")
    shows(sites.home, "web api", ("FAIL mesh gateways at shop", "no healthy gateway (1 registered)"))
    found = sites.home.api.get("/v1/internal/link-diagnosis").json()
    assert found["Gateways"] == {"shop": [0, 1]}
    assert {one["Name"]: one["IsPeer"] for one in found["Links"]} == {"dc2": False, "shop": True}


@pytest.mark.long
def test_link_that_is_down_is_named_with_its_time_and_reason(sites: Sites) -> None:
    sites.shop.process.kill_tree()
    shows(sites.home, "web api", ("FAIL link to shop: failing since 20", "Z: "), ("Fix:", "rostra link status shop"))
