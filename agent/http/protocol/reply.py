"""Writes responses: small ones at once, and large ones in slices so that none blocks the event loop."""

import asyncio
import time
from collections import deque
from collections.abc import AsyncGenerator
from contextlib import aclosing
from dataclasses import dataclass, field
from email.utils import formatdate
from http import HTTPStatus
from typing import Protocol

from rostra.agent.http.protocol.parser import RequestHead
from rostra.agent.http.routing import Response
from rostra.runtime.observability.log import get
from rostra.wire.errors import RostraError
from rostra.wire.rpc import Lost

log = get("http")

WRITE_BYTES = 64 << 10
TURN_BYTES = 128 << 10
#: Maximum number of large bodies written concurrently: each writable socket adds work to a loop iteration.
LARGE_AT_ONCE = 8
#: A large body gives up its slot if its reader stalls for this long.
PATIENCE_S = 0.02

REASONS = {s.value: s.phrase for s in HTTPStatus} | {413: "Request Entity Too Large"}
#: The `Connection` header of a response, by `keep_alive` and `is_http_11` of the request.
CONNECTION_LINES = {
    (True, True): b"",
    (True, False): b"Connection: keep-alive\r\n",
    (False, True): b"Connection: close\r\n",
    (False, False): b"Connection: close\r\n",
}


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


class Output(Protocol):
    """The part of a connection that a response is written to."""

    transport: asyncio.Transport
    is_writing_paused: bool

    async def drain(self) -> None: ...


async def write_response(output: Output, request: RequestHead, response: Response, turns: WriteScheduler) -> None:
    """Write the response to `request`. Raises ConnectionError if it cannot be completed."""
    if response.pieces is not None:
        await _write_pieces(output, request, response, response.pieces, turns)
        return
    body = response.body
    length = "" if response.status in (204, 304) else f"Content-Length: {len(body)}\r\n"
    head = _response_head(response, length, request.keep_alive, request.is_http_11)
    if request.method == "HEAD" or not length:
        body = b""
    if len(body) > WRITE_BYTES:
        _write(output, head)
        with response.while_sent as is_first:  # a client's only response does not queue behind another's hundreds
            await _write_large(output, memoryview(body), turns, needs_place=not is_first)
        return
    _write(output, head + body)
    if output.is_writing_paused:
        await output.drain()


def encode_response(response: Response, *, keep_alive: bool) -> bytes:
    """Encode a small response to an HTTP/1.1 request."""
    return _response_head(response, f"Content-Length: {len(response.body)}\r\n", keep_alive, True) + response.body


def _write(output: Output, data: bytes | memoryview) -> None:
    if output.transport.is_closing():
        raise ConnectionResetError("the client has gone")
    output.transport.write(data)


async def _write_pieces(
    output: Output, request: RequestHead, response: Response, pieces: AsyncGenerator[bytes], turns: WriteScheduler
) -> None:
    """Write a streamed body with chunked encoding. For HTTP 1.0, closing the connection marks the end."""
    is_chunked = request.is_http_11
    length = "Transfer-Encoding: chunked\r\n" if is_chunked else ""
    piece = response.body
    async with aclosing(pieces):
        _write(output, _response_head(response, length, request.keep_alive, request.is_http_11))
        try:
            while True:
                for at in range(0, len(piece), WRITE_BYTES):
                    await turns.take(WRITE_BYTES)
                    part = piece[at : at + WRITE_BYTES]
                    _write(output, b"%x\r\n%b\r\n" % (len(part), part) if is_chunked else part)
                    if output.is_writing_paused:
                        await output.drain()
                piece = await anext(pieces)
        except StopAsyncIteration:
            _write(output, b"0\r\n\r\n" if is_chunked else b"")
        except RostraError as e:  # the client sees that the end is missing
            reason = e.description if isinstance(e, Lost) else e.message
            log.warn("a response was cut off", path=request.target.partition("?")[0], reason=reason)
            raise ConnectionResetError(reason) from None


async def _write_large(output: Output, body: memoryview, turns: WriteScheduler, *, needs_place: bool) -> None:
    has_place = needs_place

    def give_place() -> None:
        nonlocal has_place
        if has_place:
            has_place = False
            turns.leave()

    if needs_place:
        await turns.enter()
    try:
        for at in range(0, len(body), WRITE_BYTES):
            await turns.take(WRITE_BYTES)
            _write(output, body[at : at + WRITE_BYTES])
            if output.is_writing_paused:
                patience = asyncio.get_running_loop().call_later(PATIENCE_S, give_place)
                try:
                    await output.drain()
                finally:
                    patience.cancel()
    finally:
        give_place()


def _response_head(response: Response, length: str, keep_alive: bool, is_http_11: bool) -> bytes:
    status = response.status
    start = f"HTTP/1.1 {status} {REASONS.get(status, 'Unknown')}\r\n{header_lines(response.headers)}"
    connection = CONNECTION_LINES[keep_alive, is_http_11]
    return b"%b%b%b%b\r\n" % (start.encode("latin-1", "replace"), date_line(), length.encode(), connection)


def start_of_head(status: int, headers: dict[str, str]) -> bytes:
    """Encode a status line and headers, to which the fast path appends the headers that change."""
    return f"HTTP/1.1 {status} {REASONS[status]}\r\n{header_lines(headers)}".encode("latin-1", "replace")


def header_lines(headers: dict[str, str]) -> str:
    """Format header lines. A line break in a value, which another datacenter may have sent, becomes a space."""
    lines = "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
    if lines.count("\n") + lines.count("\r") == 2 * len(headers):
        return lines
    return "".join([f"{name}: {' '.join(value.splitlines())}\r\n" for name, value in headers.items()])


_date = (0, b"")


def date_line() -> bytes:
    global _date
    now = int(time.time())
    if now != _date[0]:
        _date = (now, f"Date: {formatdate(now, usegmt=True)}\r\n".encode())
    return _date[1]
