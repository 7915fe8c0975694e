"""Fields of queries, intentions, chains, roots and gateways that Consul added after 1.8."""

import asyncio
from datetime import datetime
from types import SimpleNamespace

import pytest

from rostra.wire.feature_level import LEVEL
from tests.support.acl_cluster import MANAGEMENT_TOKEN, acl_cluster, manage
from tests.support.waiting import eventually

NODE = {"Node": "n1", "Address": "10.0.0.1"}
SDS = {"SDS": {"ClusterName": "sds", "CertResource": "edge"}}
GATEWAY = {"Kind": "api-gateway", "Name": "edge", "Listeners": [{"Name": "a", "Port": 1, "Protocol": "tcp"}]}


def query(**failover):
    return {"Name": "q", "Service": {"Service": "web", "Failover": failover}}


async def test_failover_targets_are_shown_as_given(api):
    targets = [{"Peer": "", "Datacenter": "dc1"}, {"Peer": "", "Datacenter": "dc2"}]
    await api.put("/v1/catalog/register", NODE | {"Service": {"Service": "web"}})
    assert (await api.call("POST", "/v1/query", query(Targets=targets))).status == 200
    (shown,) = (await api.get("/v1/query")).json
    assert shown["Service"]["Failover"] == {"NearestN": 0, "Datacenters": None, "Targets": targets}
    assert (await api.put(f"/v1/query/{shown['ID']}", shown)).status == 200
    assert len((await api.get("/v1/query/q/execute")).json["Nodes"]) == 1


@pytest.mark.parametrize(
    ("path", "body", "text"),
    [
        ("query", query(Targets=[{"Peer": "east", "Datacenter": "dc2"}]), "cannot have both Peer and Datacenter"),
        ("query", query(Targets=[{"Datacenter": "dc2"}], NearestN=1), "Targets cannot be populated with NearestN"),
        ("connect/intentions", {"SourcePeer": "east"}, "SourcePeer needs a service-intentions entry"),
        ("connect/intentions", {"SourcePartition": "team"}, "SourcePartition is not supported"),
    ],
)
async def test_peers_and_partitions_are_refused_by_name(api, path, body, text):
    refused = await api.call("POST", f"/v1/{path}", body)
    assert refused.status >= 400
    assert text in refused.text


async def test_a_catalog_check_follows_its_session(api):
    check = {"CheckID": "c", "Name": "c", "Type": "session", "Definition": {"SessionName": "leader"}}
    await api.put("/v1/catalog/register", NODE | {"Check": check})
    session = (await api.put("/v1/session/create", {"Node": "n1", "Name": "leader", "NodeChecks": ["c"]})).json
    assert (await api.get("/v1/health/node/n1")).json[0]["Status"] == "passing"
    await api.put(f"/v1/session/destroy/{session['ID']}")
    assert (await api.get("/v1/health/node/n1")).json[0]["Status"] == "critical"


async def test_a_registration_wakes_a_filtered_list_of_services(api):
    path = "/v1/catalog/services?filter=ServiceName==web"
    index = (await api.get(path)).index
    assert (await api.get(f"{path}&index={index}&wait=10ms")).json == {}
    waiting = asyncio.ensure_future(api.get(f"{path}&index={index}&wait=1h"))
    await api.put("/v1/catalog/register", NODE | {"Service": {"Service": "web"}})
    assert (await waiting).json == {"web": []}


@pytest.mark.parametrize(
    ("tls", "text"),
    [({"Enabled": True}, "would serve plain text"), ({"SDS": {"CertResource": "x"}}, "ClusterName is required")],
)
async def test_a_gateways_tls_needs_a_certificate(api, tls, text):
    assert text in (await api.put("/v1/config", GATEWAY | {"TLS": tls})).text
    assert (await api.put("/v1/config", GATEWAY | {"TLS": SDS | {"Enabled": True}})).status == 200


async def test_chain_has_service_meta_and_roots_count_their_days(tmp_path, monkeypatch):
    async with acl_cluster(tmp_path) as (server, (api,)):

        async def roots(path="connect/ca/roots"):
            return (await api.get(f"/v1/{path}", **{"X-Consul-Token": MANAGEMENT_TOKEN})).json["Roots"]

        expires = datetime.fromisoformat((await eventually(roots))[0]["NotAfter"]).timestamp()
        await eventually(lambda: roots("agent/connect/ca/roots"))
        for days_left, shown in ((10.5, 10), (2.5, 2), (-3, 0)):
            clock = SimpleNamespace(time=lambda days=days_left: expires - days * 86400)
            monkeypatch.setattr("rostra.agent.api.connect.ca.time", clock)
            for path in 2 * ("connect/ca/roots", "agent/connect/ca/roots"):
                assert (await roots(path))[0]["DaysRemaining"] == shown

        await eventually(lambda: server.node.level.in_force == LEVEL)
        await manage(api, "PUT", "config", {"Kind": "service-defaults", "Name": "web", "Meta": {"team": "a"}})
        await manage(api, "PUT", "config", {"Kind": "service-resolver", "Name": "old", "Redirect": {"Service": "web"}})
        assert (await manage(api, "GET", "discovery-chain/web"))["Chain"]["ServiceMeta"] == {"team": "a"}
        assert "ServiceMeta" not in (await manage(api, "GET", "discovery-chain/old"))["Chain"]
