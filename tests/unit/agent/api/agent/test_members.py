"""`/v1/agent/members`, join, leave and force-leave."""

import pytest

from rostra.server.state.membership.cluster import BindNode
from rostra.wire.caller import Caller
from rostra.wire.errors import Conflict, NoLeader, NotFound


@pytest.fixture(autouse=True)
def client_node(api):
    api.servers.apply(BindNode("c1", "key-c1", "client", "127.0.0.35", node_id="id-c1"))


async def test_wan_members_are_the_servers_with_consuls_names_and_port(api):
    for query in ("wan=1", "wan=true"):
        (server,) = (await api.get(f"/v1/agent/members?{query}")).json
        assert server["Name"] == "s1.dc1"
        assert server["Port"] == 8302
        assert server["Tags"]["role"] == "consul"
        assert "wan_join_port" not in server["Tags"]
    for query in ("wan", "wan=", "segment=_all"):
        lan = {m["Name"]: m for m in (await api.get(f"/v1/agent/members?{query}")).json}
        assert set(lan) == {"s1", "c1"}
        assert lan["s1"]["Tags"]["wan_join_port"] == "8302"


async def test_members_have_the_fields_that_consuls_cli_prints(api):
    members = {m["Name"]: m for m in (await api.get("/v1/agent/members")).json}
    server = members["s1"]
    client = members["c1"]
    assert server["Status"] == 1
    assert server["Tags"]["role"] == "consul"
    assert server["Tags"]["port"] == "8300"
    assert client["Addr"] == "127.0.0.35"
    assert client["Port"] == 8301
    assert client["Status"] == 1
    assert client["Tags"]["build"] == "1.8.7:"
    assert client["ProtocolCur"] == 2


async def test_force_leave_forwards_the_node_and_reports_an_unknown_one(serve):
    told = []

    async def force_leave(node: str, prune: bool, caller: Caller) -> None:
        told.append((node, prune))
        if node == "nope":
            raise NotFound("no member is called 'nope'")
        if node == "alive":
            raise Conflict("node 'alive' is alive: stop its agent first")

    api = await serve(force_leave=force_leave)
    for path, status, text in (
        ("c1", 200, ""),
        ("c%2F1?prune", 200, ""),
        ("", 500, "agent: No node found with name ''"),
        ("nope", 500, "agent: No node found with name 'nope'"),
        ("alive", 409, "node 'alive' is alive: stop its agent first"),
    ):
        reply = await api.put(f"/v1/agent/force-leave/{path}")
        assert reply.status == status
        assert reply.text == text
    assert told == [("c1", False), ("c/1", True), ("nope", False), ("alive", False)]


async def test_failed_join_reports_the_reason(serve):
    async def join(address: str) -> None:
        if address != "10.0.0.1":
            raise NoLeader("connection refused")

    api = await serve(join=join)
    assert (await api.put("/v1/agent/join/10.0.0.1")).status == 200
    refused = await api.put("/v1/agent/join/10.0.0.2")
    assert refused.status == 500
    assert refused.text == "Failed to join 10.0.0.2: connection refused"
    assert (await api.put("/v1/agent/join/10.0.0.1?wan=1")).status == 500


async def test_refused_leave_reports_the_reason(serve):
    async def leave() -> None:
        raise Conflict("without s1 2 of 2 voting servers are needed, and only 1 can be reached")

    api = await serve(leave=leave)
    reply = await api.put("/v1/agent/leave")
    assert reply.status == 409
    assert reply.text.startswith("without s1")
