"""Parameters that narrow a result are applied or refused, never dropped; and the routes of peering without peers."""

import asyncio
from urllib.parse import quote

import pytest

from rostra.mesh.entries import KINDS
from rostra.server.state.discovery.catalog import Register

PROXY = {"DestinationServiceName": "web", "Upstreams": [{"DestinationName": "db", "LocalBindPort": 1}]}
SERVICES = {
    "n1": [{"Service": "web", "Tags": ["v1"]}, {"Service": "p", "Kind": "connect-proxy", "Port": 2, "Proxy": PROXY}],
    "n2": [{"Service": "web", "Tags": ["v2"], "Port": 80}, {"Service": "db"}],
}


@pytest.fixture
async def api(api):
    for node, services in SERVICES.items():
        for service in services:
            body = {"Node": node, "Address": "10.0.0.1", "NodeMeta": {"rack": node}, "Service": service}
            check = {"Name": service["Service"], "ServiceID": service["Service"]}
            assert (await api.put("/v1/catalog/register", {**body, "Check": check})).status == 200
    return api


async def defaults(api, name, protocol):
    assert (await api.put("/v1/config", {"Kind": "service-defaults", "Name": name, "Protocol": protocol})).json


@pytest.mark.parametrize(
    "path",
    """catalog/nodes? catalog/services? catalog/services?node-meta=rack:n1 catalog/services?filter=ServicePort==80
    catalog/service/web?near=n1 catalog/connect/web?merge-central-config catalog/node/n1? health/service/web?cached
    health/connect/web? health/node/n1? health/checks/web? health/state/any? health/state/any?node-meta=rack:n1
    internal/ui/nodes? internal/ui/services?""".split(),  # noqa: SIM905
)
async def test_peer_never_gives_local_rows(api, path):
    assert (await api.get(f"/v1/{path}&peer=")).json
    reply = await api.get(f"/v1/{path}&peer=other")
    assert reply.status == 200
    assert not reply.json
    assert reply.headers["X-Rostra-Warning"] is None
    assert (await api.get(f"/v1/{path}")).json


async def test_sameness_group_is_refused(api):
    reply = await api.get("/v1/health/service/web?sameness-group=g")
    assert reply.status == 400
    assert '"sameness-group"' in reply.text


async def test_service_names_are_filtered_by_their_instances(api):
    async def names(expression, more=""):
        return (await api.get(f"/v1/catalog/services?filter={quote(expression)}{more}")).json

    assert await names("v2 in ServiceTags") == {"web": ["v2"]}
    assert await names("NodeMeta.rack == n2") == {"db": [], "web": ["v2"]}
    assert await names("ServiceName == web", "&node-meta=rack:n1") == {"web": ["v1"]}
    explained = await names("ServicePort == 80", "&explain")
    assert {one["Service"]: one["In"] for one in explained["Candidates"]} == {"db": False, "p": False, "web": True}


async def test_node_meta_selects_services_on_any_number_of_nodes(api):
    for number in range(5001):
        api.servers.apply(Register(f"m{number:04}", "10.0.0.1", node_meta={"rack": "m"}))
    api.servers.apply(Register("m5000", "10.0.0.1", node_meta={"rack": "m"}, service={"id": "last", "name": "last"}))
    assert (await api.get("/v1/catalog/services?node-meta=rack:m")).json == {"last": []}


async def test_lists_of_the_web_ui_are_filtered(api):
    assert [one["Node"] for one in (await api.get("/v1/internal/ui/nodes?filter=Services.Port==80")).json] == ["n2"]
    (web,) = (await api.get("/v1/internal/ui/services?filter=Service.Port==80")).json
    assert web["Name"] == "web"
    assert web["Nodes"] == ["n2"]


async def test_newer_selectors_are_empty(api):
    expression = 'Service.PeerName == "" and Node.Partition == "" and "/Service/Port" == 80'
    assert len((await api.get(f"/v1/health/service/web?filter={quote(expression)}")).json) == 1


async def test_entries_are_filtered(api):
    await defaults(api, "web", "http")
    await defaults(api, "db", "tcp")
    assert [one["Name"] for one in (await api.get("/v1/config/service-defaults?filter=Protocol==http")).json] == ["web"]
    assert (await api.get("/v1/config/service-defaults?filter=Protocl==http")).status == 500
    assert (await api.get("/v1/config/service-defaults?filter=Meta.team==shop")).json == []
    for kind in KINDS:
        assert (await api.get(f"/v1/config/{kind}?filter=Name==x")).json == []


async def test_proxies_are_shown_with_central_defaults_and_a_change_of_these_ends_a_blocking_query(api):
    await defaults(api, "web", "http")
    path = "/v1/health/connect/web?merge-central-config"
    first = await api.get(path)
    proxy = first.json[0]["Service"]["Proxy"]
    assert proxy["Config"] == {"protocol": "http"}
    assert (await api.get("/v1/catalog/connect/web?merge-central-config")).json[0]["ServiceProxy"] == proxy
    assert (await api.get("/v1/catalog/node-services/n1?merge-central-config")).json["Services"][0]["Proxy"] == proxy
    assert "Config" not in (await api.get("/v1/health/connect/web")).json[0]["Service"]["Proxy"]
    waiting = asyncio.ensure_future(api.get(f"{path}&index={first.index}&wait=15s"))
    assert not (await asyncio.wait([waiting], timeout=0.05))[0]
    await defaults(api, "db", "grpc")
    second = await waiting
    assert second.json[0]["Service"]["Proxy"]["Upstreams"][0]["Config"] == {"protocol": "grpc"}
    assert second.index > first.index


async def test_lists_are_empty_without_peerings(api):
    for path in ("peerings", "exported-services", "imported-services", "internal/federation-states"):
        reply = await api.get(f"/v1/{path}")
        assert reply.json == []
        assert reply.index > 0
    assert (await api.get("/v1/peering/a")).status == 404
    for path, body, field in (("token", {}, "PeerName"), ("establish", {"PeerName": "a"}, "PeeringToken")):
        refused = await api.call("POST", f"/v1/peering/{path}", body)
        assert refused.status == 400
        assert f"{field} is required" in refused.text


async def test_services_of_a_gateway_have_the_indexes_of_its_entry(api):
    await api.put("/v1/config", {"Kind": "terminating-gateway", "Name": "g", "Services": [{"Name": "db"}]})
    (row,) = (await api.get("/v1/catalog/gateway-services/g")).json
    assert row["CreateIndex"] == row["ModifyIndex"] == api.servers.store.index


async def test_members_are_filtered(api):
    assert [one["Name"] for one in (await api.get("/v1/agent/members?filter=Tags.role==consul")).json] == ["s1"]
    assert (await api.get("/v1/agent/members?filter=Status==4")).json == []


async def test_catalog_overview_counts_by_status(api):
    shown = (await api.get("/v1/internal/ui/catalog-overview")).json
    assert shown["Nodes"] == [{"Total": 3, "Passing": 3, "Warning": 0, "Critical": 0}]
    web = {"Name": "web", "Total": 2, "Passing": 0, "Warning": 0, "Critical": 2}
    assert shown["Services"][-1] == web
    assert shown["Checks"][-1] == web


async def test_gateway_intentions_are_those_of_its_services(api):
    await api.put("/v1/config", {"Kind": "terminating-gateway", "Name": "g", "Services": [{"Name": "db"}]})
    for name in ("*", "db", "web"):
        await api.put(f"/v1/connect/intentions/exact?source=a&destination={name}", {"Action": "deny"})
    shown = (await api.get("/v1/internal/ui/gateway-intentions/g")).json
    assert [one["DestinationName"] for one in shown] == ["db", "*"]
    assert (await api.get("/v1/internal/ui/gateway-intentions/other")).json == []


async def test_proxy_with_upstreams_gets_all_of_proxy_defaults(api):
    config = {"protocol": "http", "local_connect_timeout_ms": 1234}
    assert (await api.put("/v1/config", {"Kind": "proxy-defaults", "Name": "global", "Config": config})).status == 200
    upstreams = [{"DestinationName": f"db{n}", "LocalBindPort": 9000 + n} for n in range(30)]
    proxy = {"DestinationServiceName": "shop", "Upstreams": upstreams}
    service = {"Kind": "connect-proxy", "Service": "shop-proxy", "Port": 8000, "Proxy": proxy}
    await api.put("/v1/catalog/register", {"Node": "a", "Address": "192.0.2.1", "Service": service})
    (shown,) = (await api.get("/v1/catalog/connect/shop?merge-central-config")).json
    assert shown["ServiceProxy"]["Config"] == config
