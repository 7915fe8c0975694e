"""Peering between real agents: the commands, the HTTP API, `?peer=`, DNS and prepared queries."""

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from tests.support.processes import Agent, eventually, processes

pytestmark = pytest.mark.slow


def get(agent: Agent, path: str) -> Any:
    response = agent.api.get(f"/v1/{path}")
    assert response.status == 200, response.body
    return response.json()


def register(agent: Agent, node: str, address: str, service: str, status: str = "passing") -> None:
    body = {
        "Node": node,
        "Address": address,
        "NodeMeta": {"rack": node},
        "Service": {"Service": service, "Port": 80, "Tags": ["v1"]},
        "Check": {"Name": service, "ServiceID": service, "Status": status},
    }
    assert agent.api.put("/v1/catalog/register", body).status == 200


@pytest.fixture(scope="module")
def peers() -> Iterator[tuple[Agent, Agent]]:
    """Two clusters that are both named dc1. `east` exports `web` to `west`, which has a `web` of its own."""
    with processes() as started:
        east, west = (started.server(name, wait=False) for name in ("e", "w"))
        eventually("both have a leader", lambda: east.is_registered() and west.is_registered(), 30)
        token = eventually("peering is available", lambda: east.said("peering", "generate-token", "-name=west"))
        assert get(east, "peering/west")["State"] == "PENDING"
        west.said("peering", "establish", "-name=east", "-meta=team=a", "-peering-token=-", stdin=token.encode())
        register(east, "Far", "192.0.2.1", "web")
        register(east, "Far", "192.0.2.1", "secret")
        register(west, "near", "192.0.2.9", "web")
        east.said("services", "export", "-name=web", "-consumer-peers=west")
        eventually("web is imported", lambda: get(west, "health/service/web?peer=east"))
        eventually("it is active", lambda: get(west, "peering/east")["State"] == "ACTIVE")
        yield east, west


def test_peering_is_shown_as_a_peer_and_never_as_a_datacenter(peers: tuple[Agent, Agent]) -> None:
    east, west = peers
    dialer = get(west, "peering/east")
    (acceptor,) = get(east, "peerings")
    assert dialer["PeerID"] == acceptor["ID"]
    assert dialer["ID"] == acceptor["PeerID"]
    assert dialer["Meta"] == {"team": "a"}
    assert dialer["Remote"]["Datacenter"] == "dc1"
    assert dialer["PeerServerAddresses"] == [f"{east.host}:{east.ports.server}"]
    assert dialer["StreamStatus"]["ImportedServices"] == acceptor["StreamStatus"]["ExportedServices"] == ["web"]
    assert dialer["StreamStatus"]["LastHeartbeat"]
    assert get(east, "exported-services") == [{"Service": "web", "Consumers": {"Peers": ["west"]}}]
    assert get(west, "imported-services") == [{"Service": "web", "SourcePeer": "east"}]
    assert west.api.get("/v1/peering/other").status == 404
    assert west.said("peering", "list").splitlines()[1].split() == ["east", "ACTIVE", "1", "0", "team=a"]
    assert west.said("link", "list").split()[-1] == "peer"
    assert get(west, "catalog/datacenters") == ["dc1"]
    assert [member["Name"] for member in get(west, "agent/members?wan=1")] == ["w.dc1"]
    assert b"No path to datacenter" in west.api.get("/v1/catalog/nodes?dc=east").body
    assert [one["Node"] for one in get(west, "catalog/service/web?dc=*")] == ["near"]


def test_catalog_and_health_routes_read_the_peer(peers: tuple[Agent, Agent]) -> None:
    _, west = peers
    (instance,) = get(west, 'health/service/web?peer=east&passing&tag=v1&filter=Service.PeerName=="east"')
    parts = instance["Node"], instance["Service"], *instance["Checks"]
    assert [part["PeerName"] for part in parts] == ["east"] * 3
    assert json.loads(west.said("catalog", "services", "-peer=east", "-format=json")) == {"web": ["v1"]}
    for query in ("filter=ServicePort==80", "node-meta=rack:Far"):
        assert get(west, f"catalog/services?peer=east&{query}") == {"web": ["v1"]}
    for path in ("catalog/nodes", "catalog/service/web", "health/checks/web", "health/node/far", "health/state/any"):
        assert [(one["Node"], one["PeerName"]) for one in get(west, f"{path}?peer=east")] == [("Far", "east")]
        assert len(get(west, f"{path}?peer=east&node-meta=rack:Far")) == 1
        assert get(west, f"{path}?peer=other") == []
    assert list(get(west, "catalog/node/far?peer=east")["Services"]) == ["web"]
    assert get(west, "health/service/secret?peer=east") == []
    assert [one["Node"]["Node"] for one in get(west, "health/service/web")] == ["near"]


def test_dns_and_prepared_queries_read_the_peer(peers: tuple[Agent, Agent]) -> None:
    _, west = peers
    for name in ("web.service.east.peer", "v1.web.service.east.peer", "far.node.east.peer", "c0000201.addr"):
        assert west.dig(f"{name}.consul") == ["192.0.2.1"]
    assert west.dig("_web._tcp.service.east.peer.consul", "SRV") == ["1 1 80 c0000201.addr.consul."]
    for name in ("web.service.other.peer", "web.service.east", "secret.service.east.peer", "web.ingress.east.peer"):
        assert get(west, f"agent/dns/{name}.consul")["Rcode"] == "NXDOMAIN"

    targets = [{"Peer": "other", "Datacenter": ""}, {"Peer": "east", "Datacenter": ""}]
    service = {"Service": "web", "NodeMeta": {"rack": "Far"}, "Failover": {"Targets": targets}}
    assert west.api.request("POST", "/v1/query", {"Name": "q", "Service": service}).status == 200
    assert get(west, "query")[0]["Service"]["Failover"]["Targets"] == targets
    found = get(west, "query/q/execute")
    assert found["PeerName"] == "east"
    assert found["Failovers"] == 1
    assert found["Nodes"][0]["Service"]["PeerName"] == "east"
    assert west.dig("q.query.consul") == ["192.0.2.1"]


def test_changes_wake_blocking_queries_and_imports_outlive_the_link_but_not_the_peering(
    peers: tuple[Agent, Agent],
) -> None:
    east, west = peers
    paths = [f"{path}?peer=east" for path in ("health/service/web", "catalog/nodes", "health/state/any")]
    indexes = [west.api.get(f"/v1/{path}").headers["X-Consul-Index"] for path in paths]
    with ThreadPoolExecutor() as pool:
        blocked = [pool.submit(get, west, f"{path}&wait=8s&index={index}") for path, index in zip(paths, indexes)]
        register(east, "second", "192.0.2.2", "web")
        assert [len(one.result()) for one in blocked] == [2, 2, 2]
    eventually("DNS follows", lambda: len(west.dig("web.service.east.peer.consul")) == 2)
    east.said("services", "export", "-name=*", "-consumer-peers=west")
    assert [one["Service"] for one in get(east, "exported-services")] == ["secret", "web"]
    eventually("all are imported", lambda: list(get(west, "catalog/services?peer=east")) == ["secret", "web"])

    assert "Age" not in west.api.get(f"/v1/{paths[0]}").headers
    east.process.stop()
    eventually("the imports have an age", lambda: "Age" in west.api.get(f"/v1/{paths[0]}").headers, 20)
    assert len(get(west, paths[0])) == len(west.dig("web.service.east.peer.consul")) == 2

    west.said("peering", "delete", "-name=east")
    assert [get(west, path) for path in (*paths, "peerings", "imported-services")] == [[]] * 5
    eventually("DNS forgets the peer", lambda: west.dig("web.service.east.peer.consul") == [])
