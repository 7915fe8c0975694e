"""The first request of a connection takes the fast path, and the connection then stays open or closes as it asks."""

import asyncio
import os
import socket
from contextlib import closing
from functools import partial
from unittest.mock import patch

import pytest
import uvloop

from rostra.agent.http.protocol.parser import RequestParser
from rostra.runtime.network import listeners
from rostra.runtime.network.keepalive import KEEPALIVE_OPTIONS
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.secret import Secret
from rostra.server.state.key_value.kv import SetKey
from rostra.wire.errors import Timeout
from tests.support.api.reads import Client, without_date
from tests.support.api.server import make_api
from tests.support.waiting import eventually

GET = b"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\n\r\n"
CLOSING_GET = b"GET /v1/kv/a HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n"
CLOSING_PUT = b"PUT /v1/kv/b HTTP/1.1\r\nHost: x\r\nConnection: close\r\nContent-Length: 1\r\n\r\n1"


@pytest.fixture(params=["tcp", "tls", "unix"])
async def connect(request, api, tmp_path):
    """Return a function that opens a connection to one kind of listener."""
    api.servers.apply(SetKey("a", b"1"))
    open_connection = partial(asyncio.open_connection, api.host, api.port)
    if request.param == "tls":
        node = NodeIdentity.open(tmp_path, "a", [Secret(os.urandom(32))])
        address = await api.server.listen_tcp(api.host, 0, tls=node.server_context())
        open_connection = partial(asyncio.open_connection, *address, ssl=node.client_context())
    elif request.param == "unix":
        await api.server.listen_unix(str(tmp_path / "s"))
        open_connection = partial(asyncio.open_unix_connection, str(tmp_path / "s"))
    clients = []

    async def connect() -> Client:
        clients.append(Client(*await open_connection()))
        return clients[-1]

    yield connect
    for client in clients:
        client.writer.close()


def without_parser():
    return patch.object(RequestParser, "feed_head", side_effect=AssertionError("the request was parsed"))


async def until_closed(client: Client, request: bytes = b"") -> list[bytes]:
    if request:
        client.writer.write(request)
    return without_date(await asyncio.wait_for(client.reader.read(), 30))


async def held_at_barrier(api, client: Client) -> None:
    """Send CLOSING_GET, and let it wait on the fast path until the test opens `barrier_gate`."""
    barriers = api.servers.barriers
    api.servers.barrier_gate = asyncio.Event()
    client.writer.write(CLOSING_GET)
    await eventually(lambda: api.servers.barriers > barriers)


@pytest.mark.parametrize("data", [CLOSING_GET, CLOSING_PUT, b"GET /v1/kv/a HTTP/1.0\r\n\r\n"])
async def test_closing_request_gets_the_same_bytes_and_is_closed(api, connect, data):
    expected = await until_closed(await connect(), data)
    with without_parser():
        assert await until_closed(await connect(), data) == expected
    assert b"Connection: close" in expected
    await eventually(lambda: not api.server.connections.all)


@pytest.mark.parametrize("data", [GET, b"GET /v1/kv/a HTTP/1.0\r\nConnection: keep-alive\r\n\r\n"])
async def test_other_request_gets_the_same_bytes_and_stays_open(connect, data):
    expected = without_date(b"".join(await (await connect()).ask(data)))
    client = await connect()
    with without_parser():
        assert without_date(b"".join(await client.ask(data))) == expected
    assert (await client.ask(b"GET /v1/status/leader HTTP/1.1\r\nHost: x\r\n\r\n"))[0].startswith(b"HTTP/1.1 200")


async def test_failed_closing_write_gets_the_same_bytes_and_is_closed(api, connect):
    api.servers.write_errors = [Timeout("may be done")]
    expected = await until_closed(await connect(), CLOSING_PUT)
    await until_closed(await connect(), CLOSING_PUT)
    api.servers.write_errors = [Timeout("may be done")]
    with without_parser():
        assert await until_closed(await connect(), CLOSING_PUT) == expected


async def test_request_pipelined_after_a_closing_one_is_discarded(api, connect):
    expected = await until_closed(await connect(), CLOSING_GET)
    client = await connect()
    await held_at_barrier(api, client)
    client.writer.write(CLOSING_PUT)
    await eventually(lambda: any(each.has_input for each in api.server.connections.all))
    api.servers.barrier_gate.set()
    assert await until_closed(client) == expected
    assert (await api.get("/v1/kv/b")).status == 404


async def test_closing_request_is_answered_if_the_fast_path_declines_it(api, connect):
    await until_closed(await connect(), CLOSING_GET)
    client = await connect()
    await held_at_barrier(api, client)
    api.servers.apply(SetKey("a", b"x" * 5000))
    api.servers.barrier_gate.set()
    assert len((await until_closed(client))[-1]) > 5000


async def test_half_closed_client_does_not_close_the_connections_of_others(api):
    api.servers.barrier_gate = asyncio.Event()
    leaving = await Client.connect(api)
    staying = await Client.connect(api)
    with closing(leaving.writer), closing(staying.writer):
        leaving.writer.write(GET)
        leaving.writer.write_eof()
        await eventually(lambda: any(each.is_ending for each in api.server.connections.all))
        api.servers.barrier_gate.set()
        assert b"Connection: close" in await until_closed(leaving)
        with without_parser():
            assert b"Connection" not in (await staying.ask(GET))[0]


@pytest.mark.parametrize("new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_connection_inherits_its_socket_options_from_a_listener_that_had_none(new_loop):
    options = [*KEEPALIVE_OPTIONS, (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)]

    async def run() -> None:
        api = await make_api()
        address = await api.server.listen_tcp(api.host, 0, sock=listeners.listen(api.host, 0))
        with socket.create_connection(address):
            await eventually(lambda: api.server.connections.all)
            (connection,) = api.server.connections.all
            accepted = connection.transport.get_extra_info("socket")
            assert [(level, name, accepted.getsockopt(level, name)) for level, name, _ in options] == options
        await api.server.close(1.0)
        await api.agent.results.close()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(run())
