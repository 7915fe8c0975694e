"""HTTP connections under any fragmentation of their input: response order, disconnects, timeouts and limits."""

import asyncio
import socket
import struct
import tracemalloc
from pathlib import Path

import pytest
import uvloop
from hypothesis import given, settings
from hypothesis import strategies as st

from rostra.agent.config import Config
from rostra.agent.http.admission.permissions import anybody
from rostra.agent.http.protocol.parser import HEAD_BYTES_MAX, PIECE_BYTES, RequestParser
from rostra.agent.http.routing import Response, Route, text_response
from rostra.agent.http.server.connection import BUFFER_BYTES_MAX
from rostra.cli.api import _TcpConnection
from rostra.server.state.key_value.kv import SetKey
from tests.fuzz.http import in_process
from tests.support.api.server import Api, make_api

LOOPS = {"asyncio": asyncio.new_event_loop, "uvloop": uvloop.new_event_loop}
GET = b"GET /v1/kv/a?raw HTTP/1.1\r\nHost: x\r\n\r\n"
CHUNKED = b"PUT /v1/kv/c HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"


@pytest.mark.slow
@pytest.mark.parametrize("loop", LOOPS)
@pytest.mark.parametrize("is_https", [False, True], ids=["http", "https"])
@settings(max_examples=3, deadline=None)
@given(seed=st.integers(0, 2**32 - 1))
def test_each_client_gets_its_own_responses_in_order_and_never_stale(loop: str, is_https: bool, seed: int) -> None:
    with asyncio.Runner(loop_factory=LOOPS[loop]) as runner:
        assert runner.run(in_process(seed, 320, 8, is_https=is_https))["hot"] > 0  # or nothing was tried


async def _with_parked(config=None) -> tuple[Api, asyncio.Event, asyncio.Event]:
    entered = asyncio.Event()
    left = asyncio.Event()

    async def parked(request, agent):
        entered.set()
        try:
            await asyncio.Event().wait()
        finally:
            left.set()
        return Response()

    return await make_api([Route("GET", "/v1/parked", parked, anybody)], config), entered, left


PARKED = b"GET /v1/parked HTTP/1.1\r\nHost: a\r\n\r\n"


async def test_both_ends_of_a_waiting_request_probe_within_30_seconds():
    api, entered, _ = await _with_parked()
    client = _TcpConnection("localhost" if api.host == "127.0.0.1" else api.host, api.port, timeout=20)
    await asyncio.to_thread(client.request, "GET", "/v1/parked")
    await asyncio.wait_for(entered.wait(), 20)
    rows = [line.split() for line in Path("/proc/thread-self/net/tcp").read_text().splitlines()[1:]]
    own_port = f":{client.sock.getsockname()[1]:04X}"
    ends = [row for row in rows if {row[1][-5:], row[2][-5:]} == {own_port, f":{api.port:04X}"}]
    hundredths_to_next_timer = [int(row[5].partition(":")[2], 16) for row in ends]
    assert [0 < left <= 3000 for left in hundredths_to_next_timer] == [True, True]
    client.close()
    await api.server.close(0.1)


async def test_a_handler_ends_when_its_client_resets_the_connection():
    api, entered, left = await _with_parked()
    _, writer = await asyncio.open_connection(api.host, api.port)
    writer.write(PARKED)
    await asyncio.wait_for(entered.wait(), 20)
    linger = struct.pack("ii", 1, 0)
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
    writer.close()
    await asyncio.wait_for(left.wait(), 20)
    await api.server.close(1.0)


async def test_a_handler_ends_when_its_client_closes_its_sending_side_and_then_resets():
    api, entered, left = await _with_parked()
    api.server.connections.check_s = 0.01
    _, writer = await asyncio.open_connection(api.host, api.port)
    writer.write(PARKED)
    await asyncio.wait_for(entered.wait(), 20)
    writer.write_eof()
    async with asyncio.timeout(20):
        while not api.server.connections._half_closed:
            await asyncio.sleep(0)
    linger = struct.pack("ii", 1, 0)
    writer.get_extra_info("socket").setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
    writer.close()
    await asyncio.wait_for(left.wait(), 20)
    await api.server.close(1.0)


async def test_handler_ends_when_its_unix_socket_client_disconnects(tmp_path):
    api, entered, left = await _with_parked()
    api.server.connections.check_s = 0.01
    await api.server.listen_unix(str(tmp_path / "s"))
    _, writer = await asyncio.open_unix_connection(str(tmp_path / "s"))
    writer.write(PARKED)
    await asyncio.wait_for(entered.wait(), 20)
    writer.close()
    await asyncio.wait_for(left.wait(), 20)
    await api.server.close(1.0)


async def test_client_at_its_limit_reuses_the_slot_of_a_half_closed_connection():
    api, entered, left = await _with_parked(Config(http_max_conns_per_client=1))
    _, writer = await asyncio.open_connection(api.host, api.port)
    writer.write(PARKED)
    await asyncio.wait_for(entered.wait(), 20)
    assert (await api.raw(b"")).startswith(b"HTTP/1.1 429 ")
    writer.close()
    async with asyncio.timeout(20):
        while not api.server.connections._half_closed:
            await asyncio.sleep(0)
    assert (await api.raw(GET.replace(b"\r\n\r\n", b"\r\nConnection: close\r\n\r\n"))).startswith(b"HTTP/1.1 404 ")
    await asyncio.wait_for(left.wait(), 20)
    await api.server.close(1.0)


async def test_client_that_connects_and_disconnects_leaks_nothing(api):
    for data in (b"", b"GET /v1/kv/a HT", GET):
        _, writer = await asyncio.open_connection(api.host, api.port)
        writer.write(data)
        writer.close()
    async with asyncio.timeout(20):
        while api.server.connections.all:
            await asyncio.sleep(0)
    assert not api.server.connections._heads
    assert not api.server.connections._half_closed


async def test_slow_request_head_times_out(api):
    api.server.connections.head_s = 0.2
    api.server.connections.check_s = 0.02
    reader, writer = await asyncio.open_connection(api.host, api.port)

    async def trickle() -> None:
        for byte in GET * 100:
            writer.write(bytes([byte]))
            await asyncio.sleep(0.02)

    trickling = asyncio.create_task(trickle())
    # Not to the end of the stream: a byte that arrives while the server closes resets the connection.
    got = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 20)
    trickling.cancel()
    assert got.startswith(b"HTTP/1.1 408 ")
    assert b"Connection: close" in got


async def test_head_timeout_does_not_apply_to_a_complete_head(api):
    api.servers.apply(SetKey("a", b"1"))
    api.server.connections.check_s = 0.01
    reader, writer = await asyncio.open_connection(api.host, api.port)
    for piece in (GET[:9], GET[9:]):
        writer.write(piece)
        await asyncio.sleep(0.01)
    assert b"200 OK" in await reader.readuntil(b"\r\n\r\n1")
    assert not api.server.connections._heads
    writer.close()


@pytest.mark.parametrize("end", [b"zz\r\n", b"3\r\nabcd\r\n", b"3\nabc\n0\n\n", b"-1\r\n\r\n"])
async def test_a_malformed_body_is_400_at_once_and_nothing_is_done(api, end):
    async with asyncio.timeout(20):
        got = await api.raw(CHUNKED + b"3\r\nabc\r\n", end)
    assert got.startswith(b"HTTP/1.1 400 ")
    assert b"\r\nX-Rostra-Outcome: refused\r\n" in got
    assert b"Connection: close" in got
    assert (await api.get("/v1/kv/c")).status == 404


@pytest.mark.parametrize("body", [b"zz\r\nabc\r\n", b"3\r\nabcd\r\n", b"\r\n"])
async def test_a_malformed_body_that_comes_with_its_head_is_400_and_nothing_is_done(api, body):
    got = await api.raw(CHUNKED + body)
    assert got.startswith(b"HTTP/1.1 400 ")
    assert got.count(b"HTTP/1.1 ") == 1
    assert (await api.get("/v1/kv/c")).status == 404


@pytest.mark.parametrize(
    "head", [CHUNKED + b"3\r\nabc\r\n", CHUNKED.replace(b"Transfer-Encoding: chunked", b"Content-Length: 9") + b"abc"]
)
async def test_truncated_body_is_400_without_effect(api, head):
    reader, writer = await asyncio.open_connection(api.host, api.port)
    writer.write(head)
    writer.write_eof()
    assert (await asyncio.wait_for(reader.read(), 20)).startswith(b"HTTP/1.1 400 ")
    assert (await api.get("/v1/kv/c")).status == 404


async def test_missing_body_is_408_without_effect(monkeypatch):
    monkeypatch.setattr("rostra.agent.http.server.app.REQUEST_S", 0.05)
    monkeypatch.setattr("rostra.agent.http.server.app.Deadlines.LOOK_S", 0.02)
    api = await make_api()
    got = await api.raw(CHUNKED + b"3\r\nabc\r\n", until=b"nothing was done")
    assert got.startswith(b"HTTP/1.1 408 ")
    assert b"\r\nX-Rostra-Outcome: not-done\r\n" in got
    assert (await api.get("/v1/kv/c")).status == 404
    await api.server.close(1.0)


async def test_request_head_size_is_limited(api):
    lines = b"".join(b"X-%d: %s\r\n" % (i, b"y" * 1000) for i in range(HEAD_BYTES_MAX // 1000 + 2))
    got = await api.raw(b"GET / HTTP/1.1\r\nHost: x\r\n" + lines + b"\r\n")
    assert got.startswith(b"HTTP/1.1 431 ")


async def test_reading_pauses_at_the_connections_buffer_limit():
    api, entered, _ = await _with_parked()
    _, writer = await asyncio.open_connection(api.host, api.port)
    writer.write(PARKED)
    await asyncio.wait_for(entered.wait(), 20)
    (connection,) = api.server.connections.all
    writer.transport.set_write_buffer_limits(high=0)

    async def send_for_ever() -> None:
        while True:
            writer.write(GET * 200)
            await writer.drain()

    with pytest.raises(TimeoutError):
        await asyncio.wait_for(send_for_ever(), 0.5)
    assert not connection.transport.is_reading()
    assert len(connection._buffer) <= BUFFER_BYTES_MAX + (256 << 10)
    writer.transport.abort()
    await api.server.close(1.0)


@pytest.mark.parametrize("loop", LOOPS)
def test_one_byte_chunks_and_pipelining_do_not_starve_other_clients(loop: str) -> None:
    """In each turn of the loop a connection is given so much only; how long a turn takes is the bench's to say."""

    async def run() -> None:
        async def sink(request, agent):
            return text_response(str(len(request.body)))

        api = await make_api([Route("PUT", "/v1/sink", sink, anybody)])
        head = CHUNKED.replace(b"/v1/kv/c", b"/v1/sink")
        flood = head + b"1\r\nx\r\n" * 40_000 + b"0\r\n\r\n" + GET * 500
        reader, writer = await asyncio.open_connection(api.host, api.port)
        fed: list[int] = []
        real = RequestParser._feed

        def feed(self: RequestParser, data: bytes) -> None:
            fed.append(len(data))
            return real(self, data)

        RequestParser._feed = feed  # type: ignore[method-assign]
        try:
            writer.write(flood)
            got = await asyncio.wait_for(reader.readuntil(b"40000"), 30)
            for _ in range(500):
                head = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 30)
                assert head.startswith(b"HTTP/1.1 404 ")
        finally:
            RequestParser._feed = real  # type: ignore[method-assign]
        assert got.startswith(b"HTTP/1.1 200 ")
        assert max(fed) <= PIECE_BYTES
        writer.close()
        await api.server.close(1.0)

    with asyncio.Runner(loop_factory=LOOPS[loop]) as runner:
        runner.run(run())


@pytest.mark.parametrize("upgrade", [b"h2c", b"websocket"])
@pytest.mark.parametrize(
    "body", [b"\r\n", b"Content-Length: 3\r\n\r\nabc", b"Transfer-Encoding: chunked\r\n\r\n1\r\na\r\n0\r\n\r\n"]
)
async def test_request_pipelined_after_an_upgrade_request_is_served(api, upgrade, body):
    first = b"GET /v1/status/leader HTTP/1.1\r\nHost: x\r\nConnection: Upgrade\r\nUpgrade: " + upgrade + b"\r\n" + body
    got = await api.raw(first + b"GET /v1/status/peers HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
    assert got.count(b"HTTP/1.1 200 OK") == 2
    assert got.endswith(b'["127.0.0.1:8300"]')


async def test_trailers_are_not_headers(serve):
    async def token(request, agent):
        return text_response(f"<{request.token}>")

    api = await serve([Route("PUT", "/v1/token", token, anybody)])
    first = CHUNKED.replace(b"/v1/kv/c", b"/v1/token") + b"1\r\nx\r\n0\r\nX-Consul-Token: t\r\n\r\n"
    got = await api.raw(first + b"PUT /v1/token HTTP/1.0\r\n\r\n")
    assert got.count(b"\r\n\r\n<>") == 2


@pytest.mark.parametrize("start", [b"1;a=", b"0\r\nX-Trailer: "])
async def test_chunk_extensions_and_trailers_are_limited(api, start):
    got = await api.raw(CHUNKED + start + b"a" * (2 * HEAD_BYTES_MAX))
    assert got.startswith(b"HTTP/1.1 400 ")
    assert b"too large" in got


@pytest.mark.parametrize("coding", [b"", b"identity", b"gzip, chunked"])
async def test_other_transfer_encodings_are_refused(api, coding):
    got = await api.raw(CHUNKED.replace(b"chunked", coding) + b"1\r\nx\r\n0\r\n\r\n")
    assert got.startswith(b"HTTP/1.1 400 ")
    assert got.count(b"HTTP/1.1 ") == 1
    assert (await api.get("/v1/kv/c")).status == 404


async def test_body_that_no_handler_reads_is_not_taken_for_a_request(api):
    reader, writer = await asyncio.open_connection(api.host, api.port)
    writer.write(b"PUT /v1/nowhere HTTP/1.1\r\nHost: x\r\nContent-Length: %d\r\n\r\n" % len(GET))
    got = await asyncio.wait_for(reader.readuntil(b"\r\n\r\n"), 20)
    writer.write(GET + b"GET /v1/status/peers HTTP/1.0\r\n\r\n")
    got += await asyncio.wait_for(reader.read(), 20)
    assert got.count(b"HTTP/1.1 ") == 2
    assert got.endswith(b'["127.0.0.1:8300"]')
    writer.close()


async def test_idle_connection_is_closed(api, monkeypatch):
    monkeypatch.setattr("rostra.agent.http.server.connection.KEEPALIVE_S", 0.05)
    monkeypatch.setattr("rostra.agent.http.server.connection.FIRST_REQUEST_S", 0.01)
    assert await api.raw(b"") == b""


async def test_closing_the_server_ends_idle_and_blocked_connections():
    api, entered, left = await _with_parked()
    idle, idle_writer = await asyncio.open_connection(api.host, api.port)
    _, writer = await asyncio.open_connection(api.host, api.port)
    writer.write(PARKED)
    await asyncio.wait_for(entered.wait(), 20)
    await api.server.close(0.05)
    await asyncio.wait_for(left.wait(), 20)
    assert await asyncio.wait_for(idle.read(), 20) == b""
    idle_writer.close()
    writer.close()


async def test_invalid_utf8_in_a_header_is_replaced(serve):
    async def token(request, agent):
        return text_response(request.token)

    api = await serve([Route("GET", "/v1/token", token, anybody)])
    got = await api.raw(b"GET /v1/token HTTP/1.0\r\nX-Consul-Token: \xc3\xbc\xff \r\n\r\n")
    assert got.endswith("\r\n\r\nü\ufffd".encode())


async def test_chunked_body_of_empty_lines_takes_little_memory(serve):
    """Each empty line may end a chunked body, so the parser returns it as a piece of its own."""

    async def size(request, agent):
        return text_response(f"<{len(request.body)}>")

    api = await serve([Route("PUT", "/v1/size", size, anybody)])
    body = b"\r\n" * 8000
    request = CHUNKED.replace(b"/v1/kv/c", b"/v1/size") + b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body)
    tracemalloc.start()
    try:
        got = await api.raw(request, until=b">")
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert got.endswith(b"<%d>" % len(body))
    assert peak < 768 << 10


def test_line_feeds_in_a_chunked_body_are_not_parsed_one_by_one():
    parser = RequestParser()
    data = CHUNKED + b"4000\r\n" + b"\n" * 0x4000 + b"\r\n0\r\n\r\n" + GET
    _, at = parser.feed_head(data, 0)
    pieces = 0
    while parser.in_body:
        _, at = parser.feed_body(data, at)
        pieces += 1
    assert data[at:] == GET
    assert pieces < 20


@pytest.mark.parametrize("size", range(PIECE_BYTES - 16, PIECE_BYTES))
def test_end_of_a_chunked_body_is_found_across_pieces(size):
    parser = RequestParser()
    data = CHUNKED + b"%x\r\n%b\r\n0\r\n\r\n" % (size, bytes(size)) + GET
    _, at = parser.feed_head(data, 0)
    while parser.in_body:
        _, at = parser.feed_body(data, at)
    assert data[at:] == GET


@pytest.mark.parametrize("headers", [b"Expect: 100-continue\r\nContent-Length: 20", b"Content-Length: 20000000"])
async def test_response_before_a_withheld_or_large_body_announces_the_close(api, headers):
    got = await api.raw(b"PUT /v1/nowhere HTTP/1.1\r\nHost: x\r\n%b\r\n\r\n" % headers, until=b"\r\n\r\n")
    assert got.startswith(b"HTTP/1.1 404 ")
    assert b"Connection: close" in got


@pytest.mark.parametrize(("version", "status"), [(b"1.0", b"200"), (b"1.1", b"100")])
async def test_only_http_11_gets_100_continue(api, version, status):
    headers = b"Host: x\r\nConnection: keep-alive\r\nExpect: 100-continue\r\nContent-Length: 1"
    got = await api.raw(b"PUT /v1/kv/a HTTP/%b\r\n%b\r\n\r\n1" % (version, headers), until=b"true")
    assert got.split()[1] == status
    assert b"Connection: close" not in got


async def test_client_that_reads_slowly_gets_the_whole_response(serve, monkeypatch):
    async def large(request, agent):
        return Response(200, bytes(8 << 20) + b"end")

    monkeypatch.setattr("rostra.agent.http.server.connection.WRITE_S", 0.5)
    api = await serve([Route("GET", "/v1/large", large, anybody)])
    loop = asyncio.get_running_loop()
    with socket.socket() as client:
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 8192)
        client.connect((api.host, api.port))
        client.sendall(b"GET /v1/large HTTP/1.0\r\n\r\n")
        client.setblocking(False)
        for _ in range(50):  # too little to make the server's socket writable
            await loop.sock_recv(client, 8192)
            await asyncio.sleep(0.02)
        reader, writer = await asyncio.open_connection(sock=client.dup())
        assert (await reader.read())[-3:] == b"end"
        writer.close()


async def test_line_limit_includes_the_header_name(api):
    assert (await api.raw(b"GET / HTTP/1.0\r\n%b: 1\r\n\r\n" % (b"x" * 70_000))).startswith(b"HTTP/1.1 431 ")


async def test_empty_line_after_a_body_does_not_begin_a_request(api, monkeypatch):
    monkeypatch.setattr("rostra.agent.http.server.connection.KEEPALIVE_S", 0.3)
    api.server.connections.head_s = api.server.connections.check_s = 0.01
    got = await api.raw(b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\nContent-Length: 1\r\n\r\n1\r\n")
    assert got.endswith(b"true")


@pytest.mark.parametrize(("method", "status"), [(b"LIST", b"501"), (b"L\x01ST", b"400")])
async def test_unknown_method_is_not_a_syntax_error(api, method, status):
    assert (await api.raw(GET.replace(b"GET", method))).split()[1] == status


def test_empty_lines_before_a_request_are_skipped_in_large_pieces() -> None:
    data = b"\r\n" * 10_000 + b"GET /a HTTP/1.1\r\nHost: x\r\n\r\n"
    parser = RequestParser()
    head = None
    at = pieces = 0
    while head is None:
        head, at = parser.feed_head(data, at)
        pieces += 1
    assert (head.target, at) == ("/a", len(data))
    assert pieces < 100


async def _idle_after(api, request):
    reader, writer = await asyncio.open_connection(api.host, api.port)
    writer.write(request)
    assert (await reader.readuntil(b"\r\n\r\n")).startswith(b"HTTP/1.1 404 ")
    return reader, writer


async def test_longest_idle_connection_makes_room_and_a_waiting_request_does_not():
    api, entered, left = await _with_parked(Config(http_max_conns_per_client=3))
    _, waiting = await asyncio.open_connection(api.host, api.port)
    waiting.write(PARKED)
    await asyncio.wait_for(entered.wait(), 20)
    idle = [await _idle_after(api, GET) for _ in range(10)]
    assert [await reader.read() for reader, _ in idle[:8]] == [b""] * 8
    assert len(api.server.connections.all) == 3
    assert not left.is_set()
    for _, writer in idle:
        writer.close()
    waiting.close()
    await api.server.close(0.1)


async def test_new_connection_is_idle_only_if_its_first_request_is_late(serve, monkeypatch):
    monkeypatch.setattr("rostra.agent.http.server.connection.FIRST_REQUEST_S", 600.0)
    api = await serve(config=Config(http_max_conns_per_client=1))
    reader, silent = await asyncio.open_connection(api.host, api.port)
    assert (await api.raw(b"")).startswith(b"HTTP/1.1 429 ")
    monkeypatch.setattr("rostra.agent.http.server.connection.FIRST_REQUEST_S", 0.0)
    _, writer = await _idle_after(api, GET)
    assert await reader.read() == b""
    silent.close()
    writer.close()
