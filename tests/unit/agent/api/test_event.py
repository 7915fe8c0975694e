"""Statuses, texts and bodies as a Consul 1.8.7 gave them to the same requests."""

from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock

import pytest

from rostra.agent.config import Config
from rostra.server.state.discovery.event import Events
from rostra.server.state.engine.rows import ServiceRow
from rostra.wire.errors import NoLeader
from tests.support.api.reads import parked


async def listed(api: Any, query: str = "") -> list[Any]:
    reply = await api.get(f"/v1/event/list{query}")
    assert reply.status == 200, reply.text
    return list(reply.json)


async def test_an_event_is_fired_and_listed(api: Any) -> None:
    assert await listed(api) == []
    fired = await api.put("/v1/event/fire/a%2Fb?node=s1", "hé".encode())
    assert fired.status == 200
    event = {"Name": "a/b", "Payload": "aMOp", "NodeFilter": "s1", "ServiceFilter": "", "TagFilter": "", "Version": 1}
    assert fired.json == {"ID": fired.json["ID"], **event, "LTime": 0}
    (shown,) = await listed(api)
    assert shown.pop("LTime") > 0
    assert shown == {"ID": fired.json["ID"], **event}
    assert (await api.put("/v1/event/fire/empty")).json["Payload"] is None
    assert [event["Name"] for event in await listed(api, "?name=empty")] == ["empty"]


async def test_exec_events_are_listed_when_requested_by_name(api: Any) -> None:
    await api.put("/v1/event/fire/_rexec")
    await api.put("/v1/event/fire/seen")
    assert [event["Name"] for event in await listed(api)] == ["seen"]
    assert [event["Name"] for event in await listed(api, "?name=_rexec")] == ["_rexec"]


@pytest.mark.parametrize(
    ("target", "body", "text"),
    [
        ("x?tag=x", "", "Cannot provide tag filter without service filter"),
        ("x", "x" * 600, "user event exceeds configured limit of 512 bytes before encoding"),
        ("x?dc=nope", "", "No path to datacenter"),
    ],
)
async def test_invalid_event_is_500_with_consuls_text(api: Any, target: str, body: str, text: str) -> None:
    reply = await api.put(f"/v1/event/fire/{target}", body)
    assert reply.status == 500
    assert reply.text == text


async def test_an_event_without_a_name_is_400(api: Any) -> None:
    reply = await api.put("/v1/event/fire/")
    assert reply.status == 400
    assert reply.text == "Missing name"


@pytest.mark.parametrize("pattern", ["((", "a{9999}", "[", "*", "(%3F=a)"])
@pytest.mark.parametrize("which", ["node", "service"])
async def test_filter_must_be_a_linear_time_regular_expression(api: Any, which: str, pattern: str) -> None:
    reply = await api.put(f"/v1/event/fire/x?{which}={pattern}")
    assert reply.status == 500
    assert reply.text.partition(":")[0] == f"Invalid {which} filter"


@pytest.mark.parametrize(
    ("query", "is_shown"),
    [
        ("node=^s1$", True),
        ("node=S1", False),
        ("node=^a|s.*", True),
        ("node=^(s|s1)%2B$", True),
        ("service=^w1$", True),
        ("service=^web$", False),
        ("service=^w&tag=x", True),
        ("service=^w&tag=nope", False),
        ("node=nope&service=w", False),
    ],
)
async def test_event_is_listed_only_on_its_target_nodes(api: Any, query: str, is_shown: bool) -> None:
    api.agent.local.services["w1"] = SimpleNamespace(row=ServiceRow("s1", "w1", "web", tags=("x1",)))
    await api.put(f"/v1/event/fire/x?{query}")
    assert len(await listed(api)) == is_shown


async def test_an_answer_follows_the_services_of_the_node(api: Any) -> None:
    await api.put("/v1/event/fire/x?service=w1")
    assert await listed(api) == []
    api.agent.local.services["w1"] = SimpleNamespace(row=ServiceRow("s1", "w1", "web"))
    assert len(await listed(api)) == 1


async def test_a_watcher_is_woken_by_an_event_of_the_name_that_it_asks_for(api: Any) -> None:
    index = (await api.get("/v1/event/list?name=deploy")).index
    waiting = await parked(api, f"/v1/event/list?name=deploy&index={index}&wait=30s")
    await api.put("/v1/event/fire/other")
    fired = await api.put("/v1/event/fire/deploy", "v2")
    reply = await waiting
    assert [event["ID"] for event in reply.json] == [fired.json["ID"]]
    digits = fired.json["ID"].replace("-", "")
    assert index == 1
    assert reply.index == int(digits[:16], 16) ^ int(digits[16:], 16)


async def test_index_of_the_newest_event_blocks(api: Any) -> None:
    await api.put("/v1/event/fire/deploy")
    first = (await api.get("/v1/event/list")).index
    await api.put("/v1/event/fire/deploy")
    newest = (await api.get(f"/v1/event/list?index={first}&wait=30s")).index
    waiting = await parked(api, f"/v1/event/list?index={newest}&wait=30s")
    await api.put("/v1/event/fire/deploy")
    assert len((await waiting).json) == 3


@pytest.mark.parametrize("consul_api", ["1.8", "1.22"])
async def test_events_from_before_the_agent_started_are_not_listed(api, serve, consul_api):
    await api.put("/v1/event/fire/before")
    restarted = await serve(config=Config(consul_api=consul_api), servers=api.servers)
    await restarted.put("/v1/event/fire/after")
    reply = await restarted.get("/v1/event/list")
    assert [event["Name"] for event in reply.json] == ["after"]
    start_index = int(reply.headers["x-rostra-start-index"])
    assert [event["Name"] for event in reply.json if event["LTime"] > start_index] == ["after"]


async def test_event_watch_does_not_fail_without_a_leader(api, monkeypatch):
    await api.put("/v1/event/fire/deploy")
    before = await api.get("/v1/event/list")
    assert await api.agent.results.live(Events()).ready(30)
    monkeypatch.setattr(api.agent.results, "fetch_with_barrier", AsyncMock(side_effect=NoLeader("No cluster leader")))
    during = await api.get(f"/v1/event/list?index={before.index}&wait=10ms")
    assert (during.status, during.index, during.json) == (200, before.index, before.json)
