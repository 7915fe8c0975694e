"""Prepared queries over HTTP. `test_query_against_consul.py` covers most of what clients see."""

from typing import Any

import pytest

from rostra.server.state.discovery.catalog import Deregister, Register
from rostra.server.state.discovery.coordinate import UpdateCoordinates
from rostra.server.state.discovery.prepared_query import SetQuery
from tests.support.api.reads import parked

QUERY = "/v1/query"


@pytest.fixture
def web(api: Any) -> Any:
    """Four instances; the last one's node has no coordinate."""
    for node, at in (("n1", 0.5), ("n2", 0.3), ("n3", 0.0), ("n4", None)):
        api.servers.apply(Register(node, f"10.0.0.{node[1]}", service={"id": "web", "name": "web"}))
        if at is not None:
            api.servers.apply(UpdateCoordinates(((node, (at, *7 * (0.0,)), 1.5, 0.0, 1e-5),)))
    api.servers.apply(UpdateCoordinates((("s1", (0.29, *7 * (0.0,)), 1.5, 0.0, 1e-5),)))
    api.servers.apply(SetQuery("1", {"name": "q", "service": "web"}))
    api.servers.apply(SetQuery("2", {"name": "near-n1", "service": "web", "near": "n1"}))
    return api


async def run(api: Any, name: str, **headers: str) -> list[str]:
    reply = await api.get(f"{QUERY}/{name}", **headers)
    assert reply.status == 200, reply.text
    return [row["Node"]["Node"] for row in reply.json["Nodes"]]


async def test_a_query_is_made_changed_and_deleted(api: Any) -> None:
    made = await api.call("POST", QUERY, {"Name": "q", "Service": {"Service": "web", "Tags": []}})
    where = f"{QUERY}/{made.json['ID']}"
    assert [q["Service"]["Tags"] for q in (await api.get(where)).json] == [[]]
    changed = await api.put(where, {"Name": "r", "Service": {"Service": "web"}, "CreateIndex": 5})
    assert changed.status == 200
    assert changed.body == b""
    assert [(q["Name"], q["Service"]["Tags"]) for q in (await api.get(QUERY)).json] == [("r", None)]
    assert (await api.delete(where)).status == 200
    for gone in (where, f"{where}/execute", f"{where}/explain", f"{QUERY}/r/execute"):
        reply = await api.get(gone)
        assert reply.status == 404
        assert reply.text == "Query not found"


async def test_a_watcher_of_one_query_is_woken_by_its_change_alone(api: Any) -> None:
    ids = [(await api.call("POST", QUERY, {"Name": n, "Service": {"Service": "web"}})).json["ID"] for n in "ab"]
    index = (await api.get(f"{QUERY}/{ids[0]}")).index
    waiting = await parked(api, f"{QUERY}/{ids[0]}?index={index}&wait=30s")
    for query_id, name in zip(reversed(ids), "dc", strict=True):
        await api.put(f"{QUERY}/{query_id}", {"Name": name, "Service": {"Service": "web"}})
    assert [q["Name"] for q in (await waiting).json] == ["c"]


async def test_the_instances_of_a_query_come_in_any_order(web: Any) -> None:
    orders = {tuple(await run(web, "q/execute")) for _ in range(40)}
    assert len(orders) > 1
    assert {frozenset(order) for order in orders} == {frozenset(("n1", "n2", "n3", "n4"))}
    assert len(await run(web, "q/execute?limit=3")) == 3


async def test_nearest_come_first_if_the_query_or_caller_asks(web: Any) -> None:
    assert await run(web, "near-n1/execute") == ["n1", "n2", "n3", "n4"]
    assert await run(web, "near-n1/execute?near=n3&limit=2") == ["n3", "n2"]
    assert await run(web, "q/execute?near=_agent") == ["n2", "n1", "n3", "n4"]
    assert await run(web, "q/execute?near=_ip") == ["n2", "n1", "n3", "n4"]  # from this host
    assert await run(web, "q/execute?near=_ip", **{"X-Forwarded-For": "10.0.0.3, 1.2.3.4"}) == ["n3", "n2", "n1", "n4"]
    assert len(await run(web, "q/execute?near=_ip", **{"X-Forwarded-For": "10.9.9.9"})) == 4


async def test_a_cached_query_is_answered_while_the_servers_are_away(web: Any) -> None:
    first = await web.get(f"{QUERY}/q/execute?cached")
    assert first.headers["X-Cache"] == "MISS"
    await run(web, "q/execute?cached")
    web.servers.disconnect()
    reply = await web.get(f"{QUERY}/q/execute?cached")
    assert reply.status == 200
    assert reply.headers["X-Cache"] == "HIT"
    assert len(reply.json["Nodes"]) == 4
    assert (await web.get(f"{QUERY}/q/execute")).status == 500


@pytest.mark.parametrize("path", ["catalog/services?filter=ServicePort!=1", "health/service/web?merge-central-config"])
async def test_a_cached_read_of_several_queries_is_answered_while_the_servers_are_away(web: Any, path: str) -> None:
    for _ in range(2):
        before = await web.get(f"/v1/{path}&cached")
    web.servers.disconnect()
    reply = await web.get(f"/v1/{path}&cached")
    assert reply.status == 200
    assert reply.headers["X-Cache"] == "HIT"
    assert reply.json == before.json


async def test_a_deregistered_instance_is_chosen_no_more(web: Any) -> None:
    await run(web, "q/execute")
    web.servers.apply(Deregister("n1"))
    assert sorted(await run(web, "q/execute")) == ["n2", "n3", "n4"]


def template(service: str = "web", regexp: str = "") -> dict[str, Any]:
    return {"Name": "q", "Service": {"Service": service}, "Template": {"Type": "name_prefix_match", "Regexp": regexp}}


@pytest.mark.parametrize(
    ("body", "status", "text"),
    [
        ("null", 500, "Invalid prepared query: Must be bound to a session"),  # of which Consul's connection dies
        ({"Name": "x" * 256, "Service": {"Service": "web"}}, 500, "Name has more than 255 characters"),
        ({"Name": "q", "Service": {"Service": "web", "Tags": 1500 * ["x" * 9]}}, 500, "more than 16384 characters"),
        (
            template("${a b}"),
            500,
            "${match(N)}",
        ),
        (template(regexp="(.)" * 17), 500, "Bad Regexp: the regular expression takes too long"),
        ({"Name": "q", "Service": "web"}, 400, "Request decode failed: Service must be an object"),
        ({"Name": "q", "Service": {"Failover": 5}}, 400, "Request decode failed: Service.Failover must be an object"),
    ],
)
async def test_invalid_query_is_a_one_line_error(api: Any, body: Any, status: int, text: str) -> None:
    reply = await api.call("POST", QUERY, body)
    assert reply.status == status
    assert reply.text.count("\n") == 0
    assert text in reply.text
    assert (await api.get(QUERY)).json == []


async def test_malformed_stored_query_still_returns_what_it_can(web: Any) -> None:
    template = {"template": "name_prefix_match", "regexp": "((", "service": "${match(1)}${", "dns_ttl": "x"}
    web.servers.apply(SetQuery("3", {"name": "odd-", **template}))
    assert await run(web, "odd-1/execute") == []
