"""The read fast path: a repeated request is served without parsing, and never with stale data."""

import asyncio
import json

import pytest

from rostra.server.state.discovery.catalog import Register
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.key_value.kv import SetKey
from rostra.wire.errors import Denied
from rostra.wire.reasons import Reason
from tests.support.api.reads import Client, without_date
from tests.support.api.server import Api
from tests.support.waiting import eventually

GET = b"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\n\r\n"
CACHED = GET.replace(b"/v1/kv/a", b"/v1/health/service/web?cached")


def hot_count(api: Api) -> float:
    return api.agent.metrics.counter("http.hot")


@pytest.fixture
async def client(api):
    api.servers.apply(SetKey("a", b"1"))
    client = await Client.connect(api)
    yield client
    client.writer.close()


async def test_repeated_get_takes_the_fast_path_with_the_same_response(api, client):
    plain = await client.ask(GET)
    hot = await client.ask(GET)
    assert hot_count(api) == 1
    assert hot[1] == plain[1]
    assert without_date(hot[0]) == without_date(plain[0])


async def test_a_change_is_seen_at_once(api, client):
    for i in range(30):
        api.servers.apply(SetKey("a", b"value %d" % i))
        for _ in range(3):
            assert b'"ModifyIndex":%d' % api.servers.store.index in (await client.ask(GET))[1]
    assert hot_count(api) >= 30


async def test_every_fast_read_waits_for_a_fresh_barrier(api, client):
    await client.ask(GET)
    before = api.servers.barriers
    for i in range(1, 6):
        await client.ask(GET)
        assert api.servers.barriers == before + i


async def test_write_during_a_barrier_is_not_missed(api, client):
    await client.ask(GET)
    api.servers.barrier_gate = asyncio.Event()
    client.writer.write(GET)
    async with asyncio.timeout(30):
        while api.servers.barriers < 2:
            await asyncio.sleep(0)
    api.servers.apply(SetKey("a", b"newer"))
    api.servers.barrier_gate.set()
    assert b'"Value":"bmV3ZXI="' in (await client.answer())[1]


async def test_the_last_contact_is_that_of_the_barrier(api, client):
    stale = GET.replace(b"/a ", b"/a?stale ")
    await client.ask(stale)
    api.servers.last_contact_ms = 42
    head, _ = await client.ask(stale)
    assert hot_count(api) == 1
    assert b"X-Consul-LastContact: 42\r\n" in head


async def test_404_takes_the_fast_path_until_the_key_exists(api, client):
    missing = GET.replace(b"/a ", b"/later ")
    for _ in range(3):
        assert (await client.ask(missing))[0].startswith(b"HTTP/1.1 404")
    assert hot_count(api) == 2
    api.servers.apply(SetKey("later", b"1"))
    assert (await client.ask(missing))[0].startswith(b"HTTP/1.1 200")


async def test_fast_read_without_servers_is_500(api, client):
    await client.ask(GET)
    api.servers.disconnect()
    head, body = await client.ask(GET)
    assert head.startswith(b"HTTP/1.1 500")
    assert body == b"No cluster leader"


@pytest.mark.parametrize(
    "query", [b"index=1", b"index=1&wait=1ms", b"near=_agent", b"explain", b"cached&near=_agent", b"cached&index=1"]
)
async def test_queries_that_depend_on_more_than_rows_skip_the_fast_path(api, client, query):
    api.servers.apply(Register("n", "10.0.0.1", service={"id": "web", "name": "web"}))
    request = GET.replace(b"/v1/kv/a ", b"/v1/health/service/web?" + query + b" ")
    for _ in range(3):
        await client.ask(request)
    assert hot_count(api) == 0


def web(port: int) -> Register:
    return Register("n", "10.0.0.1", service={"id": "web", "name": "web", "port": port})


@pytest.fixture
async def watch(api, client):
    """Return the watch that serves CACHED, which is now on the fast path."""
    api.servers.apply(web(80))

    async def is_hot() -> bool:
        await client.ask(CACHED)
        return hot_count(api) > 0

    await eventually(is_hot)
    return api.agent.results.live(ServiceInstances("web"))


async def test_cached_response_takes_the_fast_path_without_a_server_call(api, client, watch):
    reads = api.servers.reads
    barriers = api.servers.barriers
    before = hot_count(api)
    hot = await client.ask(CACHED)
    plain = await client.ask(CACHED.replace(b"Host: x", b"Host: y"))
    assert hot_count(api) == before + 1
    assert api.servers.reads == reads
    assert api.servers.barriers == barriers
    assert without_date(hot[0]) == without_date(plain[0])
    assert hot[1] == plain[1]
    assert {b"X-Cache: HIT", b"Age: 0"} <= set(without_date(hot[0]))


async def test_cached_response_is_never_older_than_its_watch(api, client, watch):
    api.servers.apply(web(81))
    await eventually(lambda: watch.index == api.servers.store.index)
    for _ in range(2):
        assert b'"Port":81' in (await client.ask(CACHED))[1]


async def test_cached_response_reports_its_age_without_servers(api, client, watch):
    api.servers.disconnect()
    for age_s in (70, 140):
        api.servers.lag.freshness.current_at -= 70
        head, _ = await client.ask(CACHED)
        assert int(head.partition(b"Age: ")[2].split()[0]) >= age_s
        assert int(head.partition(b"LastContact: ")[2].split()[0]) >= age_s * 1000
        assert b"KnownLeader: false" in head


async def test_cached_response_is_invalidated_when_its_token_is_refused(api, client, watch, monkeypatch):
    def refuse(*_: object) -> None:
        raise Denied("ACL not found", Reason.UNKNOWN_TOKEN)

    monkeypatch.setattr(api.servers.store, "evaluate", refuse)
    api.servers.reconnect()
    await eventually(lambda: watch.error)
    assert (await client.ask(CACHED))[0].startswith(b"HTTP/1.1 403")


async def test_cached_response_is_invalidated_when_its_watch_ends(api, client, watch):
    api.agent.results._end_live(*api.agent.results._lives)
    await eventually(lambda: not api.servers._watches)
    api.servers.apply(web(81))
    assert b'"Port":81' in (await client.ask(CACHED))[1]


async def test_fast_read_keeps_its_watch_alive(api, client, watch):
    used = watch.last_used
    before = hot_count(api)
    watch.last_used -= 100
    await client.ask(CACHED)
    assert hot_count(api) == before + 1
    assert watch.last_used >= used


async def test_different_method_or_headers_do_not_share_a_response(api, client):
    await client.ask(GET)
    put = b"PUT /v1/kv/b HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\nx"
    for _ in range(2):
        assert (await client.ask(put))[1] == b"true"
    other = GET.replace(b"\r\n\r\n", b"\r\nX-Consul-Token: t\r\n\r\n")
    await client.ask(other)
    assert hot_count(api) == 0
    await client.ask(GET)
    assert hot_count(api) == 1


async def test_connection_returns_to_the_fast_path_after_a_split_request(api, client):
    await client.ask(GET)
    client.writer.write(b"PUT /v1/kv/b HTTP/1.1\r\nHost: x\r\nContent-Length: 10\r\n\r\n12345")
    await client.writer.drain()
    await asyncio.sleep(0.01)
    assert (await client.ask(b"67890"))[1] == b"true"
    await client.ask(GET)
    assert hot_count(api) == 1


async def test_a_body_that_looks_like_a_known_request_is_a_body(api, client):
    await client.ask(GET)
    client.writer.write(b"PUT /v1/kv/b HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(GET))
    await client.writer.drain()
    await asyncio.sleep(0.01)
    assert (await client.ask(GET))[1] == b"true"
    assert hot_count(api) == 0
    assert (await client.ask(b"GET /v1/kv/b?raw HTTP/1.1\r\nHost: x\r\n\r\n"))[1] == GET


async def test_pipelined_fast_reads_are_served_in_order(api, client):
    other = GET.replace(b"/a ", b"/b ")
    api.servers.apply(SetKey("b", b"2"))
    await client.ask(GET)
    await client.ask(other)
    client.writer.write(GET)
    await asyncio.sleep(0)
    client.writer.write(other)
    client.writer.write(GET + other)
    assert [json.loads((await client.answer())[1])[0]["Key"] for _ in range(4)] == ["a", "b", "a", "b"]


async def test_a_request_split_in_the_middle_is_answered(api, client):
    await client.ask(GET)
    for cut in (3, 20, len(GET) - 2):
        client.writer.write(GET[:cut])
        await client.writer.drain()
        await asyncio.sleep(0.01)
        head, body = await client.ask(GET[cut:])
        assert head.startswith(b"HTTP/1.1 200")
        assert b'"Key":"a"' in body


async def test_stored_responses_are_limited_by_size(api, client):
    api.server.fast_reads.answers.limit = 5000
    for i in range(50):
        await client.ask(GET.replace(b"/a ", b"/a?x=%d " % i))
    assert 0 < api.server.fast_reads.answers.size <= 5000
    assert api.server.fast_reads.answers.size == sum(a.cost for a in api.server.fast_reads.answers.values())


async def test_disconnect_during_a_barrier_affects_no_other_client(api, client):
    await client.ask(GET)
    api.servers.barrier_gate = asyncio.Event()
    leaving = await Client.connect(api)
    leaving.writer.write(GET)
    client.writer.write(GET)
    await asyncio.sleep(0.02)
    leaving.writer.close()
    await asyncio.sleep(0.02)
    api.servers.barrier_gate.set()
    assert (await client.answer())[1].endswith(b"}]")


async def test_read_that_waits_for_its_barrier_is_answered_during_shutdown(api, client):
    _, body = await client.ask(GET)
    barriers = api.servers.barriers
    api.servers.barrier_gate = asyncio.Event()
    client.writer.write(GET)
    await eventually(lambda: api.servers.barriers > barriers)
    (connection,) = api.server.connections.all
    closing = asyncio.create_task(api.server.close(10.0))
    await eventually(lambda: connection.is_ending)
    api.servers.barrier_gate.set()
    assert (await client.answer())[1] == body
    await closing
