"""Connections that end badly leave no reference cycles for the garbage collector.

A collection is one pause: it took 120 ms for what 4,000 malformed requests had left.
"""

import asyncio
import gc
import os
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress

import pytest
import uvloop

from rostra.agent.http.admission.permissions import anybody
from rostra.agent.http.routing import Route
from rostra.agent.http.server.connection import Connection
from rostra.agent.proxies.envoy.ads import _LimitedConnection
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.secret import Secret
from rostra.runtime.tls.transport import TlsLayer
from rostra.wire.errors import BadRequest
from tests.support.agent.tls_listeners import grpc, https
from tests.support.api.server import make_api
from tests.support.waiting import eventually

PUT = b"PUT /v1/kv/a HTTP/1.1\r\nHost: x\r\n"
#: Each is answered, so that the client knows when it has been read.
CONTINUED = PUT + b"Expect: 100-continue\r\n"
REQUESTS = {
    "lawful body": PUT + b"Content-Length: 1\r\n\r\nx",
    "malformed": b"GET\r\n\r\n",
    "long line": b"GET /" + b"a" * 70_000,
    "half a body": CONTINUED + b"Content-Length: 9\r\n\r\nx",
    "too large": PUT + b"Content-Length: 99999999\r\n\r\nx",
    "bad chunk": PUT + b"Transfer-Encoding: chunked\r\n\r\nzz\r\n",
    "bodies that wait": CONTINUED + b"Content-Length: 1\r\n\r\nx" + (PUT + b"Content-Length: 1\r\n\r\nx") * 9,
    "parked": b"GET /x HTTP/1.1\r\nHost: x\r\n\r\nGET /v1/kv/a?index=999&wait=200ms HTTP/1.1\r\nHost: x\r\n\r\n",
    "refused by a future": b"GET /v1/refused HTTP/1.1\r\nHost: x\r\n\r\n",
}


@pytest.fixture(autouse=True)
def _nothing_is_collected() -> Iterator[None]:
    gc.collect(0)
    gc.disable()
    yield
    gc.enable()


def left() -> int:
    """Return the connections made since the test began that are still referenced."""
    return sum(issubclass(type(one), Connection | _LimitedConnection | TlsLayer) for one in gc.get_objects(0))


def say(address: tuple[str, int], data: bytes) -> None:
    for linger in (0, 1):  # an end, and a reset
        with socket.create_connection(address, 60) as client, suppress(ConnectionError):
            client.sendall(data)
            client.recv(1 << 16)
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", linger, 0))


async def refused(request, agent):
    future = asyncio.get_running_loop().create_future()
    future.set_exception(BadRequest("no"))
    return await future


@pytest.mark.parametrize("kind", REQUESTS)
def test_a_connection_of_http_is_freed_when_it_ends(kind: str) -> None:
    async def run() -> None:
        api = await make_api([Route("GET", "/v1/refused", refused, anybody)])
        gc.collect(0)
        await asyncio.to_thread(say, (api.host, api.port), REQUESTS[kind])
        await eventually(lambda: not left())
        await api.server.close(1.0)
        await api.agent.results.close()

    uvloop.run(run())


def test_a_handler_that_knows_its_task_is_freed_when_its_client_disconnects() -> None:
    async def run() -> None:
        has_begun = asyncio.Event()

        async def interruptible(request, agent):
            waiting = {asyncio.current_task(): request}  # as a read does that an outage may interrupt
            has_begun.set()
            await asyncio.Event().wait()
            return waiting

        api = await make_api([Route("GET", "/v1/waits", interruptible, anybody)])
        gc.collect(0)
        with socket.create_connection((api.host, api.port), 60) as client:
            client.sendall(b"GET /v1/waits HTTP/1.1\r\nHost: x\r\n\r\n")
            await has_begun.wait()
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        await eventually(lambda: not left())
        await api.server.close(1.0)
        await api.agent.results.close()

    uvloop.run(run())


@pytest.mark.parametrize(("port", "is_tls"), [(https, True), (grpc, True), (grpc, False)])
def test_client_without_tls_or_http2_leaves_no_garbage(port, is_tls: bool, tmp_path) -> None:
    async def run() -> None:
        context = NodeIdentity.open(tmp_path, "a", [Secret(os.urandom(32))]).server_context() if is_tls else None
        async with port(context) as address:
            gc.collect(0)
            await asyncio.to_thread(say, address, b"neither this nor that, and longer than a preface")
            await eventually(lambda: not left())

    uvloop.run(run())
