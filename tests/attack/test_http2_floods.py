"""Check targets and xDS clients that send HTTP/2 frames which are cheap to send and expensive to parse."""

import asyncio
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import ExitStack, asynccontextmanager, contextmanager, suppress
from typing import Any

import pytest
from h2.connection import H2Connection
from hpack import Decoder, Encoder

from rostra.agent.checks import http2
from rostra.agent.checks.check import Result
from rostra.agent.checks.spec import CheckSpec
from rostra.agent.proxies.envoy.ads import DATA_FRAMES_MAX, Ads
from tests.support.shares import UNITS_OF_A_TURN, Work, before, counted_work
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


def frame(kind: int, flags: int = 0, stream: int = 0, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3, "big") + bytes((kind, flags)) + stream.to_bytes(4, "big") + payload


PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
SETTINGS = frame(4)
#: One block in many frames. Each byte sets the size of the table, and so counts against no limit of the headers.
LONG_HEADERS = frame(1, 0, 1, b" " * 1000) + frame(9, 0, 1, b" " * 1000) * 30 + frame(9, 4, 1)
#: The counter's turn begins elsewhere than the readers', and a task may finish the piece that it has begun.
FRAMES_OF_A_TURN_MAX = 3 * UNITS_OF_A_TURN


@contextmanager
def counted_frames() -> Iterator[Work]:
    with counted_work() as work, pytest.MonkeyPatch.context() as patch:
        before(patch, H2Connection, "_receive_frame", lambda _: work.did())
        yield work


@pytest.fixture
def decoded(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """The size of each block of headers that was decoded."""
    sizes = list[int]()
    before(monkeypatch, Decoder, "decode", lambda block: sizes.append(len(block)))
    return sizes


async def checked(kind: str, sent: bytes, at_once: int = 1) -> list[Result]:
    """Return the results of checks against a target that sends only these bytes."""

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            writer.write(sent)
            writer.write_eof()
            await reader.read()
        writer.close()

    async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
        at = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        spec = CheckSpec(id="c", name="c", type=kind, timeout_s=120.0, grpc=at, h2ping=at, h2ping_use_tls=False)
        return await asyncio.gather(*((http2.grpc if kind == "grpc" else http2.ping)(spec) for _ in range(at_once)))


@pytest.mark.parametrize("kind", ["grpc", "h2ping"])
async def test_empty_frames_from_targets_share_one_budget(kind: str) -> None:
    with counted_frames() as work:
        results = await checked(kind, SETTINGS * 500, at_once=4)
    assert {result.status for result in results} == {"critical"}
    assert work.units == 2000
    assert work.most <= FRAMES_OF_A_TURN_MAX


async def test_a_check_decodes_no_long_block_of_headers(decoded: list[int]) -> None:
    (result,) = await checked("grpc", SETTINGS + LONG_HEADERS)
    assert decoded == []
    assert result.status == "critical"
    assert "headers or settings of more than" in result.output


FIRST_CHECK = """
import asyncio, sys, threading
from rostra.agent.checks import http2, spec
sys.addaudithook(lambda what, of: what == "import" and of[0] == "hpack" and print(threading.current_thread().name))
asyncio.run(http2.ping(spec.CheckSpec(id="c", name="c", type="h2ping", h2ping="no address")))
"""


def test_first_check_imports_its_library_in_a_thread() -> None:
    threads = subprocess.check_output([sys.executable, "-P", "-c", FIRST_CHECK], text=True).split()
    assert threads
    assert "MainThread" not in threads


@asynccontextmanager
async def callers(sent: bytes, how_many: int = 1, *, is_own: bool = False) -> AsyncIterator[list[Any]]:
    """The agent's transports of so many callers of xDS. Their bytes arrive in one turn."""
    nobody: Any = None
    ads = Ads(nobody, is_own)
    loop = asyncio.get_running_loop()
    transports = []
    with ExitStack() as stack:
        pairs = [socket.socketpair() for _ in range(how_many)]
        for ours, theirs in pairs:
            stack.enter_context(theirs)
            transports.append((await loop.connect_accepted_socket(ads.protocol, ours))[0])
        stack.callback(ads.hang_up)
        for _, theirs in pairs:
            theirs.sendall(PREFACE + sent)
        yield transports


@pytest.fixture
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rostra.agent.proxies.envoy.ads.HELLO_S", 600.0)


@pytest.mark.usefixtures("patient")
async def test_untrusted_xds_clients_share_one_budget() -> None:
    with counted_frames() as work:
        async with callers(SETTINGS * 50, 64):
            await eventually(lambda: work.units == 50 * 64)
    assert work.most <= FRAMES_OF_A_TURN_MAX


@pytest.mark.usefixtures("patient")
async def test_own_envoy_does_not_wait_behind_untrusted_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    heard_at = list[int]()
    with counted_frames() as work:
        before(monkeypatch, H2Connection, "_receive_ping_frame", lambda _: heard_at.append(work.units))
        async with callers(SETTINGS * 200, 64), callers(SETTINGS + frame(6, 0, 0, bytes(8)) * 60, is_own=True):
            await eventually(lambda: len(heard_at) == 60)
    assert heard_at[-1] - heard_at[0] < 600, "in line with 64 untrusted clients, 60 frames wait for thousands"


@pytest.mark.usefixtures("patient")
async def test_long_header_block_closes_the_xds_connection(decoded: list[int]) -> None:
    async with callers(SETTINGS + LONG_HEADERS) as (transport,):
        await eventually(lambda: decoded or transport.is_closing())
    assert decoded == []


@pytest.mark.usefixtures("patient")
async def test_first_message_in_tiny_frames_closes_the_xds_connection() -> None:
    path = "/envoy.service.discovery.v3.AggregatedDiscoveryService/DeltaAggregatedResources"
    headers = {":method": "POST", ":scheme": "http", ":authority": "a", ":path": path}
    block = Encoder().encode(headers | {"content-type": "application/grpc", "te": "trailers"})
    message = frame(0, 0, 1, b"\0\0\1\0\0") + frame(0, 0, 1, b"a") * DATA_FRAMES_MAX
    with counted_frames() as work:
        async with callers(SETTINGS + frame(1, 4, 1, block) + message) as (transport,):
            await eventually(transport.is_closing)
    assert work.units > DATA_FRAMES_MAX
