"""Streamed request and response bodies, on the routes that declare them."""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator
from typing import Any

import pytest

from rostra.agent.http.admission.permissions import anybody
from rostra.agent.http.routing import Request, Response, Route, json_response
from rostra.agent.http.server import app, connection
from rostra.wire.errors import Conflict, NoLeader
from tests.support.api.server import Api, make_api
from tests.support.waiting import eventually

PIECES = [b"one ", b"two ", b"x" * 100_000, b"end"]
WHOLE = b"".join(PIECES)


class Streams:
    """A record of what the handlers below did."""

    def __init__(self) -> None:
        self.go_on = asyncio.Event()
        self.closed = asyncio.Event()
        self.taken: list[int] = []

    async def pieces(self, request: Request, agent: Any) -> Response:
        async def pieces() -> AsyncGenerator[bytes]:
            for piece in PIECES:
                yield piece

        return Response(pieces=pieces())

    async def endless(self, request: Request, agent: Any) -> Response:
        async def pieces() -> AsyncGenerator[bytes]:
            try:
                yield b""
                while True:
                    await self.go_on.wait()
                    yield b"x" * 10_000
            finally:
                self.closed.set()

        return Response(pieces=pieces())

    async def refused(self, request: Request, agent: Any) -> Response:
        async def pieces() -> AsyncGenerator[bytes]:
            raise Conflict("not now")
            yield b""

        return Response(pieces=pieces())

    async def cut_off(self, request: Request, agent: Any) -> Response:
        async def pieces() -> AsyncGenerator[bytes]:
            yield b"a part"
            raise NoLeader

        return Response(pieces=pieces())

    async def take(self, request: Request, agent: Any) -> Response:
        assert request.pieces is not None
        assert request.body == b""
        async for piece in request.pieces:
            self.taken.append(len(piece))
            if request.query.has("refuse"):
                raise Conflict("enough")
        return json_response(sum(self.taken))

    async def undeclared(self, request: Request, agent: Any) -> Response:
        return await self.pieces(request, agent)

    def routes(self) -> list[Route]:
        answers = {"pieces": self.pieces, "endless": self.endless, "refused": self.refused, "cut-off": self.cut_off}
        return [
            *(Route("GET", f"/v1/{name}", handler, anybody, streams="answer") for name, handler in answers.items()),
            Route("PUT", "/v1/take", self.take, anybody, streams="body", body_bytes_max=3 << 20),
            Route("GET", "/v1/undeclared", self.undeclared, anybody),
        ]


@pytest.fixture
async def streams() -> Streams:
    return Streams()


@pytest.fixture
async def api(streams: Streams) -> AsyncIterator[Api]:
    api = await make_api(streams.routes())
    yield api
    await api.server.close(1.0)
    await api.agent.results.close()


async def test_response_is_chunked_and_the_connection_stays_open(api: Api) -> None:
    reply = await api.get("/v1/pieces")
    assert reply.status == 200
    assert reply.body == WHOLE
    assert reply.headers["Transfer-Encoding"] == "chunked"
    assert reply.headers["Content-Length"] is None
    ask = b"GET /v1/pieces HTTP/1.1\r\nHost: a\r\n%s\r\n"
    got = await api.raw(ask % b"" + ask % b"Connection: close\r\n")
    assert got.count(b"HTTP/1.1 200 OK") == got.count(b"\r\n0\r\n\r\n") == 2


async def test_http_1_0_stream_ends_by_closing_the_connection(api: Api) -> None:
    head, _, body = (await api.raw(b"GET /v1/pieces HTTP/1.0\r\nConnection: keep-alive\r\n\r\n")).partition(b"\r\n\r\n")
    assert body == WHOLE
    assert b"chunked" not in head


async def test_failure_before_the_first_chunk_is_a_normal_error(api: Api) -> None:
    reply = await api.get("/v1/refused")
    assert reply.status == 409
    assert reply.text == "not now"


async def test_failure_mid_stream_omits_the_final_chunk(api: Api) -> None:
    got = await api.raw(b"GET /v1/cut-off HTTP/1.1\r\nHost: a\r\n\r\n")
    assert got.endswith(b"6\r\na part\r\n")


async def test_stream_ends_when_its_client_disconnects(api: Api, streams: Streams) -> None:
    await api.raw(b"GET /v1/endless HTTP/1.1\r\nHost: a\r\n\r\n", until=b"\r\n\r\n")
    streams.go_on.set()  # one that only stopped sending would read this
    await eventually(streams.closed.is_set)


async def test_client_that_does_not_read_is_disconnected(
    api: Api, streams: Streams, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(connection, "WRITE_S", 0.2)
    streams.go_on.set()
    _, writer = await asyncio.open_connection(api.host, api.port, limit=1)
    writer.write(b"GET /v1/endless HTTP/1.1\r\nHost: a\r\n\r\n")
    await eventually(streams.closed.is_set)
    writer.close()


async def test_shutdown_does_not_wait_for_endless_streams(api: Api, streams: Streams) -> None:
    reader, writer = await asyncio.open_connection(api.host, api.port)
    writer.write(b"GET /v1/endless HTTP/1.1\r\nHost: a\r\n\r\n")
    await reader.readuntil(b"\r\n\r\n")
    await api.server.close(0.1)
    await eventually(streams.closed.is_set)
    writer.close()


async def test_route_cannot_stream_unless_declared(api: Api) -> None:
    assert (await api.get("/v1/undeclared")).status == 500


async def test_request_body_is_read_as_it_arrives(api: Api, streams: Streams) -> None:
    size = 2 << 20
    assert (await api.put("/v1/take", b"x" * size)).json == size
    assert len(streams.taken) > 1
    streams.taken.clear()
    head = b"PUT /v1/take HTTP/1.1\r\nHost: a\r\nTransfer-Encoding: chunked\r\nConnection: close\r\n\r\n"
    chunk = b"10000\r\n" + b"x" * 0x10000 + b"\r\n"
    assert (await api.raw(head, *[chunk] * 32, b"0\r\n\r\n")).endswith(b"\r\n\r\n%d" % size)


async def test_streamed_body_is_limited_and_need_not_be_read(api: Api) -> None:
    assert (await api.put("/v1/take", b"x" * (4 << 20))).status == 413
    refused = b"PUT /v1/take?refuse HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\nhello"
    assert (await api.raw(refused, until=b"enough")).startswith(b"HTTP/1.1 409")


async def test_stalled_body_is_408(monkeypatch: pytest.MonkeyPatch, streams: Streams) -> None:
    monkeypatch.setattr(app, "REQUEST_S", 0.2)
    monkeypatch.setattr(app.Deadlines, "LOOK_S", 0.05)
    api = await make_api(streams.routes())
    got = await api.raw(b"PUT /v1/take HTTP/1.1\r\nHost: a\r\nContent-Length: 9\r\n\r\nhello")
    assert got.startswith(b"HTTP/1.1 408")
    assert streams.taken == [5]
    await api.server.close(1.0)
    await api.agent.results.close()
