"""The fast path for first reads. tests/cluster/test_first_read_property.py compares it with the normal path."""

import asyncio
import itertools
from unittest.mock import Mock

import pytest

from rostra.agent.api.routes import all_routes
from rostra.agent.config import Config
from rostra.agent.http.reading.reads import Reads
from rostra.server.state.key_value.kv import SetKey
from rostra.wire.errors import Denied, NoLeader
from rostra.wire.transport.scheduler import get_scheduler
from tests.support.agent.dns_server import UdpClient, question, serving
from tests.support.api.health_guard import held  # noqa: F401
from tests.support.api.reads import Client
from tests.support.waiting import eventually


def get(path: str) -> bytes:
    return f"GET /v1/{path} HTTP/1.1\r\nHost: x\r\n\r\n".encode()


@pytest.fixture
async def connect():
    """Return a function that connects a client and sends one request, so that its form is known."""
    clients = []

    async def connect(api, path="kv/known"):
        clients.append(client := await Client.connect(api))
        await client.ask(get(path))
        return client

    yield connect
    for client in clients:
        client.writer.close()


@pytest.mark.parametrize(
    ("path", "status"),
    [
        ("kv/{}", 200),
        ("kv/{}?raw&stale", 200),
        ("kv/{}/missing", 404),
        ("kv/{}/?recurse", 404),
        ("health/service/{}?passing", 200),
        ("catalog/service/{}?tag=a", 200),
    ],
)
async def test_a_known_form_skips_the_handler_and_is_timed(api, connect, monkeypatch, path, status):
    client = await connect(api, path.format("known"))
    api.servers.apply(SetKey("a", b"1"))
    monkeypatch.delattr(Reads, "answer_plain")
    head, _ = await client.ask(get(path.format("a")))
    assert head.startswith(b"HTTP/1.1 %d" % status)
    assert sum(durations.count for durations in api.server._histograms.values()) == 2


@pytest.mark.parametrize("error", [Denied("refused"), NoLeader()])
async def test_a_failed_read_is_not_sent_again(api, connect, monkeypatch, error):
    client = await connect(api)
    fetch = Mock(side_effect=error)
    monkeypatch.setattr(api.servers, "fetch", fetch)
    assert (await client.ask(get("kv/a")))[1] == error.message.encode()
    assert fetch.call_count == 1


async def test_a_large_body_takes_one_round_trip(api, connect):
    client = await connect(api, "kv/known?raw")
    api.servers.apply(SetKey("a", b"x" * 5000))
    barriers = api.servers.barriers
    assert (await client.ask(get("kv/a?raw")))[1] == b"x" * 5000
    assert api.servers.barriers == barriers + 1


async def test_a_blocked_path_stays_blocked(serve, connect):
    client = await connect(await serve(config=Config(http_block_endpoints=("/v1/kv/secret",))))
    assert (await client.ask(get("kv/secret/a")))[0].startswith(b"HTTP/1.1 403")


async def test_a_guarded_instance_has_its_header(held, connect):  # noqa: F811
    client = await connect(held, "health/service/known")
    assert b"X-Rostra-Guarded" in (await client.ask(get("health/service/web")))[0]


async def test_a_reload_applies_to_a_read_in_flight(api, connect):
    client = await connect(api)
    api.servers.barrier_gate = asyncio.Event()
    client.writer.write(get("kv/a"))
    await eventually(lambda: api.servers.barriers == 2)
    api.server.follow(Config(http_response_headers={"X-New": "1"}))
    api.servers.barrier_gate.set()
    assert b"X-New: 1" in (await client.answer())[0]
    assert api.servers.barriers == 2


def test_no_name_of_a_plain_read_leads_to_another_route():
    paths = {route.path for route in all_routes()}
    for route in all_routes():
        if route.shares_responses:
            assert {path for path in paths if path.startswith(route.path.partition("{")[0])} == {route.path}


async def test_writes_renewals_and_dns_overtake_a_flood_of_first_reads(serve, connect, monkeypatch):
    api = await serve(config=Config(http_max_conns_per_client=1000))
    session = (await api.put("/v1/session/create", {"TTL": "1h"})).json["ID"]
    writer, renewer, *readers = [await connect(api) for _ in range(302)]
    # Each look at this clock takes 50 µs, so the order does not depend on the machine.
    monkeypatch.setattr(get_scheduler(), "_clock", itertools.count(0, 0.00005).__next__)
    order = []
    begun = {}

    async def note(kind, response):
        await response
        order.append(kind)
        begun[kind] = api.agent.results.misses

    async with serving(Mock(age_s=0.0)) as dns:
        resolver = await UdpClient.connect(dns)
        for number, reader in enumerate(readers):
            reader.writer.write(get(f"kv/{number}"))
        writer.writer.write(get("kv/a").replace(b"GET", b"PUT"))
        renewer.writer.write(get(f"session/renew/{session}").replace(b"GET", b"PUT"))
        resolver.send(question("7f000001.addr.consul"))
        others = note("write", writer.answer()), note("renewal", renewer.answer()), note("DNS", resolver.next())
        await asyncio.gather(*(note("read", reader.answer()) for reader in readers), *others)
        resolver.close()
    assert max(begun["write"], begun["renewal"]) < len(readers) / 2
    assert order.index("DNS") < len(readers)  # it shares their queue, but does not wait for their results
