"""A client and a server that follow a script. They use bare sockets, so that no library buffers, retries or closes."""

import asyncio
import socket
import struct
from collections.abc import AsyncIterator, Mapping
from contextlib import asynccontextmanager, closing, suppress
from dataclasses import dataclass, field
from random import Random
from typing import NamedTuple

from tests.programs.applications import scripts
from tests.programs.applications.client import request
from tests.programs.applications.scripts import Pause, Script
from tests.support.traffic import At

#: Every body is a prefix of this.
CONTENT = memoryview(Random(0).randbytes(max(scripts.SIZES)))
#: How long an exchange may take beyond its pauses. This only catches hangs.
HANG_S = 60
UPGRADE = ("Connection: Upgrade", "Upgrade: websocket")


class Body(NamedTuple):
    """The body at one end. `end` is "complete", "cut" or "other bytes"."""

    size: int
    end: str


class Run(NamedTuple):
    """One call of the handler."""

    instance: str
    body: Body


@dataclass
class Exchange:
    """One performance of a script, and what both ends saw. The status stays 0 if no response arrives."""

    script: Script
    user: str = "anonymous"
    status: int = 0
    reason: str = ""
    body: Body | None = None
    runs: list[Run] = field(default_factory=list)
    hangs: bool = False
    has_begun: asyncio.Event = field(default_factory=asyncio.Event)
    has_request: asyncio.Event = field(default_factory=asyncio.Event)
    has_response: asyncio.Event = field(default_factory=asyncio.Event)
    handlers: list[asyncio.Future[None]] = field(default_factory=list)


class Connection:
    def __init__(self, sock: socket.socket) -> None:
        sock.setblocking(False)
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.socket = sock
        self._unread = b""

    def close(self, *, resets: bool = False) -> None:
        if resets:
            self.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        self.socket.close()

    async def send(self, data: bytes | memoryview) -> None:
        await asyncio.get_running_loop().sock_sendall(self.socket, data)

    async def send_body(self, size: int, framing: str, pause: Pause, *, is_cut: bool = False) -> None:
        """Send `size` bytes with pauses between their parts. If `is_cut`, send only the first half."""
        size = size // 2 if is_cut else size
        parts = pause.count + 1
        for number in range(parts):
            await asyncio.sleep(pause.total_s / pause.count * bool(number))
            if part := CONTENT[size * number // parts : size * (number + 1) // parts]:
                await self.send(b"%x\r\n%s\r\n" % (len(part), part) if framing == "chunks" else part)
        if framing == "chunks" and not is_cut:
            await self.send(b"0\r\n\r\n")

    async def read_head(self) -> tuple[list[str], dict[str, str]]:
        """Return the words of the first line, and the headers. Raises EOFError or ConnectionError."""
        first, *lines = (await self._read_until(b"\r\n\r\n")).decode().split("\r\n")
        return first.split(), {name.lower(): value for name, value in (line.split(": ", 1) for line in lines)}

    async def read_body(self, headers: Mapping[str, str], expected: int, pause: Pause, *, enough: int = -1) -> Body:
        """Read a body with pauses between its parts, or stop after `enough` bytes."""
        size = 0
        paused = 0
        is_intact = True
        end = "complete"
        try:
            async for data in self._pieces(headers, max(1, expected // 25)):
                is_intact &= data == bytes(CONTENT[size : size + len(data)])
                size += len(data)
                while paused < pause.count and size * (pause.count + 1) >= expected * (paused + 1):
                    await asyncio.sleep(pause.total_s / pause.count)
                    paused += 1
                if 0 <= enough <= size:
                    return Body(enough, "cut" if is_intact else "other bytes")
        except EOFError, ConnectionError:
            end = "cut"
        return Body(size, end if is_intact else "other bytes")

    async def wait_for_input(self) -> None:
        """Wait until the other end sends a byte, or closes."""
        with suppress(EOFError, ConnectionError):
            await self._read(1)

    async def _pieces(self, headers: Mapping[str, str], size_max: int) -> AsyncIterator[bytes]:
        if "transfer-encoding" in headers:
            while left := int(await self._read_until(b"\r\n"), 16):
                while left:
                    yield (data := await self._read(min(left, size_max)))
                    left -= len(data)
                await self._read_until(b"\r\n")
            await self._read_until(b"\r\n")
        elif "content-length" in headers:
            left = int(headers["content-length"])
            while left:
                yield (data := await self._read(min(left, size_max)))
                left -= len(data)
        else:
            with suppress(EOFError):
                while True:
                    yield await self._read(size_max)

    async def _read_until(self, separator: bytes) -> bytes:
        while separator not in self._unread:
            self._unread += await self._receive(4096)
        found, _, self._unread = self._unread.partition(separator)
        return found

    async def _read(self, size_max: int) -> bytes:
        data = self._unread or await self._receive(size_max)
        self._unread = data[size_max:]
        return data[:size_max]

    async def _receive(self, size_max: int) -> bytes:
        if data := await asyncio.get_running_loop().sock_recv(self.socket, size_max):
            return data
        raise EOFError


class Players:
    """Plays both ends of exchanges. A request's path is the number of its exchange, which has the script."""

    def __init__(self) -> None:
        self._exchanges: list[Exchange] = []

    @asynccontextmanager
    async def serving(self, listeners: Mapping[str, socket.socket]) -> AsyncIterator[None]:
        """Run an instance of the server on each listener, by its name."""
        tasks = []

        async def accept(name: str, listener: socket.socket) -> None:
            listener.setblocking(False)
            while True:
                sock, _ = await asyncio.get_running_loop().sock_accept(listener)
                tasks.append(group.create_task(self._serve(name, Connection(sock))))

        async with asyncio.TaskGroup() as group:
            tasks += [group.create_task(accept(*each)) for each in listeners.items()]
            yield
            for task in tasks:
                task.cancel()

    async def play(self, script: Script, at: At, user: str = "anonymous") -> Exchange:
        """Return the exchange once the client and all handlers that have begun are done. Later runs are still added."""
        exchange = Exchange(script, user)
        try:
            async with asyncio.timeout(HANG_S + sum(pause.total_s for pause in script.pauses.values())):
                with closing(Connection(socket.socket())) as connection, suppress(EOFError, ConnectionError):
                    await asyncio.get_running_loop().sock_connect(connection.socket, at)
                    if "idle connection" in script.pauses:
                        await self._call(connection, Exchange(Script(), user))
                        await asyncio.sleep(script.pause("idle connection").total_s)
                    await self._call(connection, exchange)
                exchange.has_response.set()
                for handler in exchange.handlers:
                    await asyncio.shield(handler)
        except TimeoutError:
            exchange.hangs = True
        return exchange

    async def _call(self, connection: Connection, exchange: Exchange) -> None:
        script = exchange.script
        head = _request_head(script, len(self._exchanges), exchange.user)
        self._exchanges.append(exchange)
        await connection.send(head[:20])
        await asyncio.sleep(script.pause("request head").total_s)
        await connection.send(head[20:])
        if script.ending in scripts.TUNNELS:
            await _call_tunnel(connection, exchange)
            return
        with suppress(ConnectionError):  # a response may have arrived before the reset
            is_cut = script.ending == scripts.LEAVES_UPLOAD
            pause = script.pause("client writes")
            await connection.send_body(script.upload_bytes, script.upload_framing, pause, is_cut=is_cut)
        if script.ending == scripts.LEAVES_UPLOAD:
            await _wait_unless_refused(exchange.has_begun, connection)
        if script.ending == scripts.LEAVES_WAITING:
            await _wait_unless_refused(exchange.has_request, connection)
            await asyncio.sleep(script.pause("handler").total_s)
        if script.ending in (scripts.NO_WAIT, scripts.LEAVES_UPLOAD, scripts.LEAVES_WAITING):
            connection.close(resets=script.resets)
            return
        if script.ending == scripts.HALF_CLOSE:
            with suppress(OSError):  # a proxy may have refused the request and closed
                connection.socket.shutdown(socket.SHUT_WR)
        headers = await _read_response_head(connection, exchange)
        enough = script.download_bytes // 4 if script.ending == scripts.LEAVES_DOWNLOAD else -1
        pause = script.pause("client reads")
        exchange.body = await connection.read_body(headers, script.download_bytes, pause, enough=enough)
        if script.ending == scripts.LEAVES_DOWNLOAD:
            connection.close(resets=script.resets)

    async def _serve(self, instance: str, connection: Connection) -> None:
        with closing(connection), suppress(EOFError, ConnectionError):
            is_open = True
            while is_open:
                (_, target, _), headers = await connection.read_head()
                exchange = self._exchanges[int(target[1:])]
                exchange.handlers.append(done := asyncio.get_running_loop().create_future())
                exchange.has_begun.set()
                try:
                    handle = _serve_tunnel if exchange.script.ending in scripts.TUNNELS else _handle
                    is_open = await handle(connection, exchange, instance, {"content-length": "0"} | headers)
                finally:
                    done.set_result(None)


def _request_head(script: Script, number: int, user: str) -> bytes:
    headers = [f"Accept: {script.accept}", f"x-user: {user}", *["Connection: close"] * (script.client == "close")]
    if script.ending in scripts.TUNNELS:
        headers += UPGRADE
    elif script.upload_bytes:
        headers += _framing_headers(script.upload_framing, script.upload_bytes)
    return request(f"{script.method} /{number}", *headers, version="1.0" if script.client == "HTTP/1.0" else "1.1")


def _framing_headers(framing: str, size: int) -> list[str]:
    return {"length": [f"Content-Length: {size}"], "chunks": ["Transfer-Encoding: chunked"], "close": []}[framing]


def _response_head(status: int, *headers: str) -> bytes:
    return "\r\n".join([f"HTTP/1.1 {status} Scripted", *headers, "", ""]).encode()


async def _wait_unless_refused(event: asyncio.Event, connection: Connection) -> None:
    tasks = [asyncio.create_task(event.wait()), asyncio.create_task(connection.wait_for_input())]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)


async def _read_response_head(connection: Connection, exchange: Exchange) -> dict[str, str]:
    words, headers = await connection.read_head()
    exchange.status = int(words[1])
    exchange.reason = headers.get("x-rostra-reason", "")
    exchange.has_response.set()
    return headers


async def _handle(connection: Connection, exchange: Exchange, instance: str, headers: Mapping[str, str]) -> bool:
    """Run the handler once. Return whether the connection stays open."""
    script = exchange.script
    closes = script.server_closes or script.download_framing == "close"

    async def respond(*, is_cut: bool = False) -> None:
        framing = _framing_headers(script.download_framing, script.download_bytes)
        await connection.send(_response_head(script.status, *framing, *["Connection: close"] * closes))
        pause = script.pause("server writes")
        await connection.send_body(script.download_bytes, script.download_framing, pause, is_cut=is_cut)

    if script.ending == scripts.EARLY:
        with suppress(ConnectionError):
            await respond()
    body = await connection.read_body(headers, script.upload_bytes, script.pause("server reads"))
    exchange.runs.append(Run(instance, body))
    exchange.has_request.set()
    if body.end != "complete":
        return False
    if script.ending == scripts.EARLY:
        return not closes
    if script.ending == scripts.LEAVES_DOWNLOAD:
        await respond(is_cut=True)
    if script.ending in (scripts.LEAVES_WAITING, scripts.LEAVES_DOWNLOAD):
        await connection.wait_for_input()  # the exchange hangs unless the handler learns that the client has left
        return False
    await asyncio.sleep(script.pause("handler").total_s)
    if script.ending != scripts.CRASH:
        await respond(is_cut=script.ending == scripts.ABORT)
    if script.ending == scripts.ABORT:
        await exchange.has_response.wait()  # a reset could otherwise overtake the response's head
    if script.ending in (scripts.CRASH, scripts.ABORT):
        connection.close(resets=script.resets)
        return False
    return not closes


async def _call_tunnel(connection: Connection, exchange: Exchange) -> None:
    script = exchange.script
    headers = await _read_response_head(connection, exchange)
    if script.ending == scripts.CLIENT_ENDS_TUNNEL:
        headers.setdefault("content-length", str(script.download_bytes))
    else:
        await connection.send_body(script.upload_bytes, "length", script.pause("client writes"))
    exchange.body = await connection.read_body(headers, script.download_bytes, script.pause("client reads"))
    if script.ending == scripts.CLIENT_ENDS_TUNNEL:
        await connection.send_body(script.upload_bytes, "length", script.pause("client writes"))


async def _serve_tunnel(connection: Connection, exchange: Exchange, instance: str, _: Mapping[str, str]) -> bool:
    script = exchange.script
    await connection.send(_response_head(101, *UPGRADE))
    framing = {"content-length": str(script.upload_bytes)}
    if script.ending == scripts.CLIENT_ENDS_TUNNEL:
        framing = {}
        await connection.send_body(script.download_bytes, "length", script.pause("server writes"))
    body = await connection.read_body(framing, script.upload_bytes, script.pause("server reads"))
    exchange.runs.append(Run(instance, body))
    if script.ending == scripts.SERVER_ENDS_TUNNEL:
        await asyncio.sleep(script.pause("handler").total_s)
        await connection.send_body(script.download_bytes, "length", script.pause("server writes"))
    return False
