"""The routes of Consul's UI and the usage counts. `test_against_consul.py` compares their shapes with Consul."""

import asyncio

from rostra.server.state.discovery.catalog import Deregister, Register


def service(node: str, service_id: str, name: str, **fields: object) -> Register:
    return Register(node, "10.0.0.1", service={"id": service_id, "name": name, **fields})


async def test_blocking_ui_query_returns_when_one_of_its_lists_changes(api):
    first = await api.get("/v1/internal/ui/services")
    waiting = asyncio.create_task(api.get(f"/v1/internal/ui/services?index={first.index}&wait=20s"))
    same = await api.get(f"/v1/internal/ui/services?index={first.index}&wait=30ms")
    assert same.index == first.index
    assert same.json == first.json
    api.servers.apply(service("n1", "w1", "web"))
    changed = await waiting
    assert changed.index > first.index
    assert [row["Name"] for row in changed.json] == ["web"]


async def test_usage_counts_names_instances_and_parts_of_the_mesh(api):
    for command in (
        service("s1", "consul", "consul"),
        service("n1", "w1", "web"),
        service("n2", "w1", "web", native=True),
        service("n2", "p1", "web-proxy", kind="connect-proxy", port=1, proxy={"destination_service_name": "web"}),
        service("n2", "x", "x"),
        Deregister("n2", service_id="x"),
    ):
        api.servers.apply(command)
    shown = (await api.get("/v1/operator/usage")).json
    assert shown["Usage"]["dc1"] == {
        "Services": 3,
        "ServiceInstances": 4,
        "ConnectServiceInstances": {
            "api-gateway": 0,
            "connect-native": 1,
            "connect-proxy": 1,
            "ingress-gateway": 0,
            "mesh-gateway": 0,
            "terminating-gateway": 0,
        },
        "BillableServiceInstances": 2,
        "Nodes": 3,
    }


async def test_keyring_lists_a_limited_number_of_nodes(api):
    from rostra.server.state.membership.cluster import BindNode

    for n in range(20):
        api.servers.apply(BindNode(f"c{n:02}", f"key{n}", "client", "127.0.0.1", node_id=f"id{n}"))
    reply = await api.get("/v1/operator/keyring?local-only=true")
    lines = reply.text.splitlines()
    assert reply.status == 500
    assert lines[1] == "\t* dc1 (LAN) error: 21/21 nodes reported failure"
    assert len(lines) <= 11
