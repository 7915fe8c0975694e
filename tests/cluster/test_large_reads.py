"""A client with many large reads waits for itself, at its agent and at the server, and is named."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from rostra.agent.http.reading import large_reads as at_agent
from rostra.runtime.concurrency.read_queue import Usage
from rostra.server.node.heavy_clients import HeavyClient
from rostra.server.rpc import large_reads as at_server
from rostra.server.state.key_value.kv import ListKeys, SetKey
from rostra.wire.errors import Denied, NoLeader
from tests.support.acl_cluster import acl_cluster, manage
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

#: Each of these prefixes is another query for all keys. The server does not finish them until `world.finish` is set.
PREFIXES = ["k" * length for length in range(1, 9)]


@pytest.fixture
async def world(tmp_path, monkeypatch):
    for name in ("connection.server_link.HOLD_S", "access.authorizers.FRESH_S", "access.authorizers.ASK_S"):
        monkeypatch.setattr(f"rostra.agent.cluster.{name}", 60.0)
    for name in ("ASK_S", "TOTAL_S"):
        monkeypatch.setattr(f"rostra.agent.api.agent.conditions.{name}", 60.0)
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(32))  # each HTTP request takes a thread
    async with acl_cluster(tmp_path) as (server, (api,)):
        await asyncio.gather(*(server.node.own_write(SetKey(f"{PREFIXES[-1]}{n}", b"")) for n in range(40)))
        await manage(
            api, "PUT", "acl/policy", {"Name": "p", "Rules": 'key_prefix "" { policy = "read" } operator = "read"'}
        )
        greedy, other = [await manage(api, "PUT", "acl/token", {"Policies": [{"Name": "p"}]}) for _ in range(2)]
        subscribe = server.node.watches.subscribe
        finish = asyncio.get_running_loop().create_future()
        started = []

        def slowly(query, *args, **more):
            if isinstance(query, ListKeys) and query.prefix and not finish.done():
                started.append(query)
                finish.add_done_callback(lambda _: subscribe(query, *args, **more))
            else:
                subscribe(query, *args, **more)

        monkeypatch.setattr(server.node.watches, "subscribe", slowly)
        yield SimpleNamespace(node=server.node, api=api, greedy=greedy, other=other, started=started, finish=finish)


async def heavy_clients(api):
    found = await manage(api, "GET", "agent/conditions")
    return [one["Problem"] for one in found["Conditions"] if one["Part"] == "heavy client"]


async def test_server_queues_large_reads_and_authorizes_them_after_the_wait(world, monkeypatch):
    def read(prefix, token):
        return world.api.agent.servers.read(ListKeys(prefix), token=token["SecretID"])

    reads = asyncio.gather(*(read(prefix, world.greedy) for prefix in PREFIXES), return_exceptions=True)
    await eventually(lambda: world.started)
    assert len((await read("", world.other)).rows) == 40
    assert len(world.started) == at_server.SLOTS_PER_CLIENT

    monkeypatch.setattr(at_server, "WAIT_S", 0)
    with pytest.raises(NoLeader, match="overloaded"):
        await read("", world.greedy)

    await manage(world.api, "DELETE", f"acl/token/{world.greedy['AccessorID']}")
    world.finish.set_result(None)
    assert all(isinstance(one, Denied) for one in await reads)


async def test_greedy_client_waits_or_gets_429_while_others_proceed(world, monkeypatch):
    def get(path, token):
        return world.api.call("GET", f"/v1/{path}", headers={"X-Consul-Token": token["SecretID"]})

    queue = world.api.server._large_reads.queue
    reads = asyncio.gather(*(get(f"kv/{prefix}?recurse", world.greedy) for prefix in PREFIXES))
    await eventually(lambda: sum(map(len, queue._waiting.values())) == len(PREFIXES) - at_agent.SLOTS_PER_CLIENT)
    assert len((await get("kv/?recurse", world.other)).json) == 40
    assert len((await get(f"kv/{PREFIXES[-1]}39?recurse", world.greedy)).json) == 1
    assert len(world.started) == at_agent.SLOTS_PER_CLIENT

    monkeypatch.setattr(at_agent, "WAIT_S", 0)
    refused = await get("kv/?recurse", world.greedy)
    assert refused.status == 429
    assert refused.headers["Retry-After"] == "5"
    await eventually(lambda: world.node.heavy_clients.conditions(names_tokens=False))
    world.node.heavy_clients.note(HeavyClient("delayed by the other", "", "", "GET /"), Usage(3, 17, 0, 0))
    (problem,) = await heavy_clients(world.api)
    assert problem.startswith("GET /v1/kv/{key}?recurse at node s1, by the token")
    assert world.greedy["AccessorID"] in problem
    without_acl_read = (await get("agent/conditions", world.other)).text
    assert "acl:read is needed" in without_acl_read
    assert world.greedy["AccessorID"] not in without_acl_read

    world.finish.set_result(None)
    assert {reply.status for reply in await reads} == {200}
    assert not queue._running


async def test_reads_leave_the_queue_when_their_client_closes_the_connection(world, monkeypatch):
    monkeypatch.setattr(at_agent, "WAIT_S", 3600)
    queue = world.api.server._large_reads.queue
    token = world.greedy["SecretID"]
    writers = []
    for prefix in PREFIXES:
        _, writer = await asyncio.open_connection(world.api.host, world.api.port)
        writer.write(f"GET /v1/kv/{prefix}?recurse HTTP/1.0\r\nX-Consul-Token: {token}\r\n\r\n".encode())
        writers.append(writer)
    await eventually(lambda: sum(map(len, queue._waiting.values())) == len(PREFIXES) - at_agent.SLOTS_PER_CLIENT)

    for writer in writers:
        writer.close()

    await eventually(lambda: not queue._waiting)
    world.finish.set_result(None)
    await eventually(lambda: not queue._running)
