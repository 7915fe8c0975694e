"""Writes responses: small ones at once, and large ones in slices so that none blocks the event loop."""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass, field
from email.utils import formatdate
from http import HTTPStatus

from aiohttp.web_request import BaseRequest

from rostra.agent.http.routing import Response
from rostra.runtime.log import get
from rostra.wire.errors import RostraError

log = get("http")

WRITE_S = 60.0
WRITE_BYTES = 64 << 10
TURN_BYTES = 128 << 10
#: Maximum number of large bodies written concurrently: each writable socket adds work to a loop iteration.
LARGE_AT_ONCE = 8
#: A large body gives up its slot if its reader stalls for this long.
PATIENCE_S = 0.02

REASONS = {s.value: s.phrase for s in HTTPStatus} | {413: "Request Entity Too Large"}


@dataclass(eq=False)
class WriteScheduler:
    """Keeps large response bodies from monopolizing the event loop.

    It limits the number of concurrent writers and the bytes written per loop iteration, and serves writers in arrival
    order. Otherwise the responses to 300 watchers of one service would all be written in the same iteration.
    """

    bytes_per_turn: int = TURN_BYTES
    places: int = LARGE_AT_ONCE
    _used: int = 0
    _queue: deque[tuple[asyncio.Future[None], int]] = field(default_factory=deque)
    _armed: bool = False
    _entering: deque[asyncio.Future[None]] = field(default_factory=deque)

    async def enter(self) -> None:
        """Wait for a writer slot. The caller must call `leave` once."""
        if self.places:
            self.places -= 1
            return
        mine: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._entering.append(mine)
        try:
            await mine
        except asyncio.CancelledError:
            if mine.done() and not mine.cancelled():
                self.leave()
            raise

    def leave(self) -> None:
        while self._entering:
            waiter = self._entering.popleft()
            if not waiter.done():
                waiter.set_result(None)
                return
        self.places += 1

    async def take(self, n: int) -> None:
        if not self._armed:
            self._armed = True
            asyncio.get_running_loop().call_soon(self._next_turn)
        if not self._queue and self._used < self.bytes_per_turn:
            self._used += n
            return
        mine: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._queue.append((mine, n))
        await mine

    def _next_turn(self) -> None:
        self._used = 0
        while self._queue and self._used < self.bytes_per_turn:
            waiter, n = self._queue.popleft()
            if not waiter.done():
                waiter.set_result(None)
                self._used += n
        self._armed = self._used > 0
        if self._armed:
            asyncio.get_running_loop().call_soon(self._next_turn)


class Reply:
    """A response being written, with the minimal interface that aiohttp's connection expects."""

    __slots__ = ("_base", "_response", "_turns", "keep_alive", "status")

    def __init__(self, base: BaseRequest, response: Response, keep_alive: bool, turns: WriteScheduler) -> None:
        self._base = base
        self._response = response
        self._turns = turns
        self.keep_alive = keep_alive
        self.status = response.status

    async def prepare(self, request: BaseRequest) -> None:
        """Do nothing: aiohttp calls this, but `write_eof` does all the work."""

    async def write_eof(self, data: bytes = b"") -> None:
        base, response = self._base, self._response
        transport = base.transport
        if transport is None:
            raise ConnectionResetError("the client has gone")
        body = response.body
        if response.pieces is not None:
            await self._write_pieces(response.pieces, transport)
            return
        head = response_head(response, f"Content-Length: {len(body)}\r\n", self.keep_alive, base.version)
        if base.method == "HEAD" or response.status in (204, 304):
            body = b""
        if len(body) <= WRITE_BYTES:
            transport.write(head + body)
            if base.protocol.writing_paused:
                await self._drained()
            return
        transport.write(head)
        await self._write_large(memoryview(body), transport)

    async def _write_pieces(self, pieces: AsyncGenerator[bytes, None], transport: asyncio.Transport) -> None:
        """Write a streamed body with chunked encoding. For HTTP 1.0, closing the connection marks the end."""
        base, response = self._base, self._response
        is_chunked = base.version == (1, 1)
        length = "Transfer-Encoding: chunked\r\n" if is_chunked else ""
        transport.write(response_head(response, length, self.keep_alive, base.version))
        piece = response.body
        async with aclosing(pieces):
            try:
                while True:
                    for at in range(0, len(piece), WRITE_BYTES):
                        await self._turns.take(WRITE_BYTES)
                        if base.transport is None:
                            raise ConnectionResetError("the client has gone")
                        part = piece[at : at + WRITE_BYTES]
                        transport.write(b"%x\r\n%b\r\n" % (len(part), part) if is_chunked else part)
                        if base.protocol.writing_paused:
                            await self._drained()
                    piece = await anext(pieces)
            except StopAsyncIteration:
                transport.write(b"0\r\n\r\n" if is_chunked else b"")
            except RostraError as e:  # the client sees that the end is missing
                log.warn("a response was cut off", path=base.path, reason=e.message)
                raise ConnectionResetError(e.message) from None

    async def _write_large(self, body: memoryview, transport: asyncio.Transport) -> None:
        base, turns = self._base, self._turns
        has_place = True

        def give_place() -> None:
            nonlocal has_place
            if has_place:
                has_place = False
                turns.leave()

        await turns.enter()
        try:
            for at in range(0, len(body), WRITE_BYTES):
                await turns.take(WRITE_BYTES)
                if base.transport is None:
                    raise ConnectionResetError("the client has gone")
                transport.write(body[at : at + WRITE_BYTES])
                if base.protocol.writing_paused:
                    patience = asyncio.get_running_loop().call_later(PATIENCE_S, give_place)
                    try:
                        await self._drained()
                    finally:
                        patience.cancel()
        finally:
            give_place()

    async def _drained(self) -> None:
        try:
            async with asyncio.timeout(WRITE_S):
                await self._base.writer.drain()
        except TimeoutError:
            if self._base.transport is not None:
                self._base.transport.abort()
            raise ConnectionResetError("the client does not read") from None


def response_head(response: Response, length: str, keep_alive: bool, version: tuple[int, int]) -> bytes:
    status = response.status
    connection = "" if keep_alive and version == (1, 1) else _CONNECTION[keep_alive]
    return (
        f"HTTP/1.1 {status} {REASONS.get(status, 'Unknown')}\r\n{header_lines(response.headers)}"
        f"{_date_text()}{length}{connection}\r\n"
    ).encode("latin-1", "replace")


_CONNECTION = {True: "Connection: keep-alive\r\n", False: "Connection: close\r\n"}


def header_lines(headers: dict[str, str]) -> str:
    """Format header lines. A line break in a value, which another datacenter may have sent, becomes a space."""
    lines = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
    if lines.count("\n") + lines.count("\r") == 2 * len(headers):
        return lines
    return "".join([f"{name}: {' '.join(value.splitlines())}\r\n" for name, value in headers.items()])


_date: tuple[int, str, bytes] = (0, "", b"")


def _date_text() -> str:
    global _date
    now = int(time.time())
    if now != _date[0]:
        text = f"Date: {formatdate(now, usegmt=True)}\r\n"
        _date = (now, text, text.encode())
    return _date[1]


def date_line() -> bytes:
    _date_text()
    return _date[2]
