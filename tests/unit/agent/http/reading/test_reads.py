"""Blocking queries, `?cached` and what a client may rely on about indexes."""

import asyncio
import time

import pytest

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.config import Config
from rostra.agent.context import CurrentConfig
from rostra.agent.http.reading.read_options import blocking_wait_s
from rostra.agent.http.routing import Request
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.key_value.kv import DeleteKey, SetKey
from tests.support.api.reads import parked
from tests.support.partial_agent import partial_agent
from tests.support.store_servers import StoreServers


def instance(i, status="passing", output=""):
    return Register(
        f"n{i}",
        f"10.0.0.{i}",
        service={"id": f"w{i}", "name": "web", "port": 80},
        checks=({"id": f"c{i}", "status": status, "service_id": f"w{i}", "output": output},),
    )


async def test_old_index_returns_at_once(api):
    api.servers.apply(SetKey("a", b"1"))
    reply = await api.get("/v1/kv/a?index=1&wait=10s")
    assert reply.json[0]["Key"] == "a"


async def test_blocking_query_returns_when_its_key_changes(api):
    api.servers.apply(SetKey("a", b"1"))
    first = await api.get("/v1/kv/a")
    call = await parked(api, f"/v1/kv/a?index={first.index}&wait=10s")
    api.servers.apply(SetKey("a", b"2"))
    reply = await call
    assert reply.json[0]["Value"] == "Mg=="
    assert reply.index > first.index


async def test_unrelated_writes_do_not_wake_a_blocking_query(api):
    api.servers.apply(SetKey("a", b"1"))
    first = await api.get("/v1/kv/a")
    call = await parked(api, f"/v1/kv/a?index={first.index}&wait=10s")
    for i in range(20):
        api.servers.apply(SetKey(f"b{i}", b"1"))
    await asyncio.sleep(0.02)
    assert not call.done()
    api.servers.apply(DeleteKey("a"))
    assert (await call).status == 404


async def test_filtered_out_change_does_not_wake_a_blocking_query(api):
    api.servers.apply(instance(1))
    api.servers.apply(instance(2, "critical"))
    first = await api.get("/v1/health/service/web?passing")
    call = await parked(api, f"/v1/health/service/web?passing&index={first.index}&wait=10s")
    api.servers.apply(instance(2, "critical", output="still down"))
    live = next(iter(api.agent.results._lives.values()))
    async with asyncio.timeout(30):
        while live.version < 1 or not live._waiters:
            await asyncio.sleep(0)
    assert not call.done()
    api.servers.apply(instance(2, "passing"))
    reply = await call
    assert [r["Service"]["ID"] for r in reply.json] == ["w1", "w2"]


async def test_wait_timeout_returns_the_same_index(api):
    api.servers.apply(SetKey("a", b"1"))
    first = await api.get("/v1/kv/a")
    started = time.monotonic()
    reply = await api.get(f"/v1/kv/a?index={first.index}&wait=200ms")
    assert reply.index == first.index
    assert time.monotonic() - started >= 0.2


async def test_index_after_wait_timeout_covers_filtered_out_changes(api):
    api.servers.apply(instance(1, "critical"))
    first = await api.get("/v1/health/service/web?passing")
    call = await parked(api, f"/v1/health/service/web?passing&index={first.index}&wait=300ms")
    api.servers.apply(instance(1, "critical", output="x"))
    reply = await call
    assert reply.json == []
    assert reply.index > first.index


async def test_future_index_blocks(api):
    api.servers.apply(SetKey("a", b"1"))
    started = time.monotonic()
    reply = await api.get("/v1/kv/a?index=99999&wait=100ms")
    assert reply.index < 99999
    assert time.monotonic() - started >= 0.1


async def test_a_missing_key_can_be_waited_for(api):
    first = await api.get("/v1/kv/later")
    assert first.status == 404
    call = await parked(api, f"/v1/kv/later?index={first.index}&wait=10s")
    api.servers.apply(SetKey("later", b"now"))
    assert (await call).status == 200


async def test_identical_queries_share_one_watch_and_one_encoding(api):
    api.servers.apply(instance(1))
    first = await api.get("/v1/health/service/web")
    calls = [asyncio.create_task(api.get(f"/v1/health/service/web?index={first.index}&wait=10s")) for _ in range(20)]
    async with asyncio.timeout(30):
        while sum(len(live._waiters) for live in api.agent.results._lives.values()) < 20:
            await asyncio.sleep(0.001)
    reads = api.servers.reads
    api.servers.apply(instance(2))
    replies = await asyncio.gather(*calls)
    assert {r.body for r in replies} == {replies[0].body}
    assert api.servers.watches_started == 1
    assert api.servers.reads == reads


async def test_a_change_before_the_watch_began_is_not_lost(api):
    api.servers.apply(SetKey("a", b"1"))
    first = await api.get("/v1/kv/a")
    api.servers.apply(SetKey("a", b"2"))
    api.servers.apply(SetKey("a", b"1"))
    reply = await api.get(f"/v1/kv/a?index={first.index}&wait=10s")
    assert reply.index > first.index


async def test_blocking_query_survives_a_lost_connection_and_catches_up(api):
    api.servers.apply(SetKey("a", b"1"))
    first = await api.get("/v1/kv/a")
    call = await parked(api, f"/v1/kv/a?index={first.index}&wait=10s")
    api.servers.disconnect()
    api.servers.apply(SetKey("unrelated", b"1"))
    await asyncio.sleep(0.01)
    assert not call.done()
    api.servers.reconnect()
    api.servers.apply(SetKey("a", b"2"))
    assert (await call).json[0]["Value"] == "Mg=="


async def test_index_going_backwards_wakes_blocking_queries(api):
    api.servers.apply(SetKey("a", b"1"))
    for i in range(5):
        api.servers.apply(SetKey("a", b"%d" % i))
    first = await api.get("/v1/kv/a")
    call = await parked(api, f"/v1/kv/a?index={first.index}&wait=10s")
    api.servers.store = type(api.servers.store)()  # restored from an old snapshot
    api.servers.reconnect()
    reply = await call
    assert reply.index < first.index


async def test_the_index_is_never_zero(api):
    for path in ("/v1/kv/none", "/v1/catalog/services", "/v1/session/list", "/v1/connect/intentions", "/v1/kv/?keys"):
        assert (await api.get(path)).index >= 1


async def test_cached_is_a_miss_and_then_hits_that_ask_no_server(api):
    api.servers.apply(instance(1))
    first = await api.get("/v1/health/service/web?cached")
    assert first.headers["X-Cache"] == "MISS"
    assert "Age" not in first.headers
    async with asyncio.timeout(30):
        while (reply := await api.get("/v1/health/service/web?cached")).headers["X-Cache"] != "HIT":
            pass
    reads = api.servers.reads
    barriers = api.servers.barriers
    reply = await api.get("/v1/health/service/web?cached")
    assert reply.headers["X-Cache"] == "HIT"
    assert reply.headers["Age"] == "0"
    assert reply.json == first.json
    assert api.servers.reads == reads
    assert api.servers.barriers == barriers


async def test_cached_works_without_servers_and_reports_its_age(api):
    api.servers.apply(instance(1))
    await api.get("/v1/health/service/web?cached")
    async with asyncio.timeout(30):
        while (await api.get("/v1/health/service/web?cached")).headers["X-Cache"] != "HIT":
            pass
    api.servers.disconnect()
    api.servers.lag.freshness.current_at -= 70
    reply = await api.get("/v1/health/service/web?cached")
    assert reply.status == 200
    assert int(reply.headers["Age"]) >= 1
    reply = await api.get("/v1/health/service/web?cached", **{"Cache-Control": "max-age=600"})
    assert reply.status == 200
    reply = await api.get("/v1/health/service/web?cached", **{"Cache-Control": "private, Max-Age=1"})
    # of whom a newer answer would have come
    assert reply.status == 500
    assert reply.text == "No cluster leader"


async def test_an_age_that_is_no_number_is_refused(api):
    reply = await api.get("/v1/health/service/web?cached", **{"Cache-Control": "max-age=x"})
    assert reply.status == 400
    assert reply.text == "Invalid Cache-Control header."


async def test_cached_and_consistent_contradict_each_other(api):
    reply = await api.get("/v1/catalog/services?cached&consistent")
    assert reply.status == 400
    assert reply.text == "Cannot specify ?cached with ?consistent, conflicting semantics."


@pytest.mark.parametrize("path", ["/v1/catalog/nodes?cached", "/v1/kv/a?cached"])
async def test_cached_is_ignored_on_routes_where_consul_ignores_it(api, path):
    assert "X-Cache" not in (await api.get(path)).headers


async def test_reads_see_every_write_that_was_acknowledged_before(api):
    for i in range(50):
        await api.put("/v1/kv/counter", b"%d" % i)
        assert (await api.get("/v1/kv/counter?raw")).body == b"%d" % i


@pytest.mark.parametrize(
    ("wait", "seconds"), [("", 20), ("?wait=30m", 1800), ("?wait=2h", 3600), ("?wait=0s", 20), ("?wait=5s", 5)]
)
def test_blocking_wait_is_limited_only_by_the_settings(wait, seconds):
    servers = StoreServers()
    config = Config(default_query_time_s=20.0, max_query_time_s=3600.0)
    agent = partial_agent(servers, Results(servers), current_config=CurrentConfig(config))
    assert blocking_wait_s(Request("GET", f"/v1/kv/a{wait}", headers={}), agent) == seconds


@pytest.mark.parametrize("wait", ["", "?wait=0s"])
def test_max_query_time_limits_the_default_wait(wait):
    servers = StoreServers()
    agent = partial_agent(servers, Results(servers), current_config=CurrentConfig(Config(max_query_time_s=30.0)))
    assert blocking_wait_s(Request("GET", f"/v1/kv/a{wait}", headers={}), agent) == 30
