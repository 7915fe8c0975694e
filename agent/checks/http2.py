"""Checks over HTTP/2: a ping (RFC 9113 §6.7), and gRPC's health protocol
(https://grpc.io/docs/guides/health-checking/).

The h2 library implements the protocol. This module does the IO, and limits how much is read.
"""

import asyncio
import importlib
import ssl
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from functools import lru_cache
from typing import TYPE_CHECKING, Any

from rostra.agent.checks.check import CRITICAL, PASSING, Result
from rostra.agent.checks.dial import Refused, describe_dial_error, dial, port_number, split_address
from rostra.agent.checks.spec import CheckSpec
from rostra.agent.checks.tls import check_context
from rostra.runtime.clients.client_tls import describe
from rostra.runtime.concurrency.essential_threads import in_essential_thread
from rostra.runtime.network.targets import ANYWHERE, Targets
from rostra.wire.http.http2_frames import Frames
from rostra.wire.transport.scheduler import get_scheduler

if TYPE_CHECKING:
    from h2.connection import H2Connection
    from h2.events import Event

_PING = b"rostra!?"
#: More than a server needs to send up to the end of its response.
_BYTES_MAX = 64 << 10
_HEADERS_BYTES_MAX = 4096
_PIECE_BYTES = 4096
#: `ServingStatus` of grpc.health.v1, by number.
_SERVING = {0: "UNKNOWN", 1: "SERVING", 2: "NOT_SERVING", 3: "SERVICE_UNKNOWN"}


class _Failed(Exception):
    """The check failed; the message becomes its output."""


async def ping(spec: CheckSpec, targets: Targets = ANYWHERE) -> Result:
    """Pass if the server acknowledges an HTTP/2 ping. Errors become a critical result."""

    async def asked(connection: H2Connection, events: AsyncGenerator[Event]) -> str:
        from h2.events import PingAckReceived

        connection.ping(_PING)
        async for event in events:
            if isinstance(event, PingAckReceived) and event.ping_data == _PING:
                return "HTTP2 ping was successful"
        raise _Failed("the connection closed before the response")

    return await _ask(spec, spec.h2ping, spec.h2ping_use_tls, targets, asked)


async def grpc(spec: CheckSpec, targets: Targets = ANYWHERE) -> Result:
    """Pass if the gRPC health service reports SERVING. `spec.grpc` is `host:port` or `host:port/service`."""
    address, _, service = spec.grpc.partition("/")

    async def asked(connection: H2Connection, events: AsyncGenerator[Event]) -> str:
        from h2.events import DataReceived, ResponseReceived, StreamEnded, StreamReset, TrailersReceived

        name = service.encode()
        message = b"\x0a" + _varint(len(name)) + name if name else b""  # HealthCheckRequest: 1 is the service
        head = [(":method", "POST"), (":scheme", "https" if spec.grpc_use_tls else "http"), (":authority", address)]
        head += [(":path", "/grpc.health.v1.Health/Check"), ("content-type", "application/grpc"), ("te", "trailers")]
        connection.send_headers(1, head)
        connection.send_data(1, b"\0" + len(message).to_bytes(4, "big") + message, end_stream=True)
        said: dict[object, Any] = {}
        body = b""
        async for event in events:
            if isinstance(event, ResponseReceived | TrailersReceived):
                said |= dict(event.headers or ())
            elif isinstance(event, DataReceived):
                body += event.data or b""
            elif isinstance(event, StreamEnded | StreamReset):
                break
        if said.get("grpc-status", "") != "0":
            reason = said.get("grpc-message") or f"status {said.get(':status', 'none')}, no gRPC"
            raise _Failed(f"rpc error: code = {said.get('grpc-status', 'none')} desc = {reason[:500]}")
        status = body[6] if len(body) > 6 and body[5] == 0x08 else 0  # HealthCheckResponse: 1 is the status
        if status != 1:
            raise _Failed(f"gRPC {spec.grpc} serving status: {_SERVING.get(status, status)}")
        return f"gRPC check {spec.grpc}: success"

    return await _ask(spec, address, spec.grpc_use_tls, targets, asked)


async def _ask(
    spec: CheckSpec,
    address: str,
    use_tls: bool,
    targets: Targets,
    asked: Callable[[H2Connection, AsyncGenerator[Event]], Awaitable[str]],
) -> Result:
    """Open an HTTP/2 connection to `address`, and run the callback `asked(connection, events)` on it.

    The text that the callback returns becomes the output of a passing result. An error becomes a critical result.
    """
    if not _load_h2.cache_info().currsize:
        await in_essential_thread(_load_h2)
    from h2.config import H2Configuration
    from h2.connection import H2Connection
    from h2.exceptions import ProtocolError

    host, port = "", 0
    try:
        host, name = split_address(address)
        port = port_number(name) or 0
        async with asyncio.timeout(spec.timeout_s):
            context = await check_context(spec, "h2") if use_tls else None
            reader, writer = await asyncio.open_connection(
                sock=await dial(host, port, targets),
                ssl=context,
                server_hostname=(spec.tls_server_name or host) if use_tls else None,
                limit=_PIECE_BYTES,
            )
            connection = H2Connection(H2Configuration(client_side=True, header_encoding="utf-8"))
            try:
                connection.initiate_connection()
                async with aclosing(_events(connection, reader, writer)) as events:
                    return Result(PASSING, await asked(connection, events))
            finally:
                writer.transport.abort()
                vars(connection).clear()  # h2 stores its own bound methods: a reference cycle
    except ssl.SSLError as error:
        return Result(CRITICAL, f"tls: {describe(error)}")
    except (OSError, TimeoutError) as error:
        return Result(CRITICAL, describe_dial_error(error, host, port))
    except ProtocolError as error:
        return Result(CRITICAL, f"{address} does not speak HTTP/2: {error}"[:500])
    except (_Failed, Refused, ValueError) as error:
        return Result(CRITICAL, str(error))


async def _events(
    connection: H2Connection, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
) -> AsyncGenerator[Event]:
    """Yield HTTP/2 events until the connection closes. Pending output is sent before each read."""
    left = _BYTES_MAX
    frames = Frames(_HEADERS_BYTES_MAX)
    while left > 0:
        writer.write(connection.data_to_send())
        await writer.drain()
        data = memoryview(await reader.read(_PIECE_BYTES))
        if not data:
            return
        left -= len(data)
        while data:
            await get_scheduler().wait_turn()  # `read` and `drain` return at once while the target keeps sending
            piece, data = frames.cut(data)
            for event in connection.receive_data(piece):
                yield event
    raise _Failed("the response is too large")


def _varint(number: int) -> bytes:
    """Encode a protobuf varint."""
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes((*out, number))


@lru_cache(maxsize=1)
def _load_h2() -> None:
    """Import h2. That takes about 20 ms, so call this on a thread."""
    importlib.import_module("h2.connection")
