"""Admission of TLS handshakes from untrusted clients: limits, timeouts and eviction."""

import asyncio
import contextlib
import math
import os
import socket
import ssl
import struct
import time

import pytest
import uvloop

from rostra.runtime.tls.handshakes import OF_AGENTS, ClosedWithoutData, Handshakes, NotTls
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.secret import Secret
from rostra.wire.transport.scheduler import get_scheduler
from tests.support.agent.tls_listeners import hello_of
from tests.support.waiting import eventually

SECRET = Secret(os.urandom(32))


class Listener:
    """A listener whose connections all go through one `Handshakes`."""

    def __init__(self, identity: NodeIdentity, **limits) -> None:
        self.handshakes = Handshakes(identity.server_context, **limits)
        self.listener = socket.create_server(("127.0.0.1", 0), backlog=512)
        self.listener.setblocking(False)
        self.address = self.listener.getsockname()
        self.errors: list[BaseException] = []
        self.through = 0
        self._tasks: set[asyncio.Task] = set()

    async def __aenter__(self):
        self._accepting = asyncio.create_task(self._accept())
        return self

    async def __aexit__(self, *_):
        self._accepting.cancel()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(self._accepting, *self._tasks, return_exceptions=True)
        self.listener.close()

    async def _accept(self):
        while True:
            accepted, _ = await asyncio.get_running_loop().sock_accept(self.listener)
            task = asyncio.create_task(self._shake(accepted))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _shake(self, accepted):
        try:
            await self.handshakes.handshake(accepted, asyncio.Protocol)
        except (OSError, ssl.SSLError) as e:
            self.errors.append(e)
        else:
            self.through += 1


def nodes(tmp_path):
    return [NodeIdentity.open(tmp_path / name, name, [SECRET]) for name in "ab"]


async def knock(listening, identity):
    """The seconds that a node needs to get in."""
    began = time.perf_counter()
    async with asyncio.timeout(30):
        _, writer = await asyncio.open_connection(*listening.address, ssl=identity.client_context(), server_hostname="")
    took = time.perf_counter() - began
    writer.close()
    return took


def open_files() -> int:
    return len(os.listdir("/proc/self/fd"))


async def stalling(listening, data):
    """A hundred connections that say `data` and no more."""
    held = [await asyncio.open_connection(*listening.address) for _ in range(100)]
    for _, writer in held:
        writer.write(data)
    return held


HALVES = {
    "nothing": lambda hello: b"",
    "one byte": lambda hello: hello[:1],
    "a header": lambda hello: hello[:5],
    "half a greeting": lambda hello: hello[: len(hello) // 2],
    "a greeting and no more": lambda hello: hello,
}


@pytest.mark.slow
@pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
@pytest.mark.parametrize("part", HALVES)
def test_stalled_handshakes_block_no_others_and_time_out(tmp_path, part, loop):
    async def main():
        a, b = nodes(tmp_path)
        before = open_files()
        data = HALVES[part](hello_of(b))
        async with Listener(a, timeout_s=300.0) as listening:
            held = await stalling(listening, data)
            await eventually(lambda: listening.handshakes.pending == 100)
            await knock(listening, b)
            assert listening.handshakes.pending >= 100  # it waited for none of them
            for _, writer in held:
                writer.close()
        async with Listener(a, timeout_s=0.3) as listening:
            held = await stalling(listening, data)
            await asyncio.wait_for(asyncio.gather(*(reader.read() for reader, _ in held), return_exceptions=True), 30)
            await eventually(lambda: listening.handshakes.pending == 0)
            assert len(listening.errors) == 100
            for _, writer in held:
                writer.close()
        await eventually(lambda: open_files() <= before + 4)

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(main())


@pytest.mark.parametrize(
    "garbage", [b"GET / HTTP/1.1\r\n\r\n", b"\x80\x02cos\nsystem\n", b"\x16\x03\x01\xff\xff", b"\x17"]
)
async def test_non_tls_connection_is_closed_at_once(tmp_path, garbage):
    a, _ = nodes(tmp_path)
    async with Listener(a, timeout_s=600) as listening:
        reader, writer = await asyncio.open_connection(*listening.address)
        writer.write(garbage.ljust(5, b"\0"))
        with contextlib.suppress(ConnectionResetError):
            assert await asyncio.wait_for(reader.read(), 60) == b""
        await eventually(lambda: listening.errors)
        assert isinstance(listening.errors[0], NotTls)
        writer.close()


@pytest.mark.parametrize("linger", [b"", struct.pack("ii", 1, 0)], ids=["closed", "reset"])
async def test_connection_closed_without_data_is_recognized(tmp_path, linger):
    a, _ = nodes(tmp_path)
    async with Listener(a, timeout_s=600) as listening:
        with socket.create_connection(listening.address) as visitor:
            if linger:
                visitor.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, linger)
            await eventually(lambda: listening.handshakes.pending)
        await eventually(lambda: listening.errors)
        assert isinstance(listening.errors[0], ClosedWithoutData)


async def test_oldest_pending_connection_is_evicted_at_the_limit(tmp_path):
    a, b = nodes(tmp_path)
    async with Listener(a, pending_max=3, timeout_s=600) as listening:
        held = [await asyncio.open_connection(*listening.address) for _ in range(5)]
        for reader, _ in held[:2]:
            assert await asyncio.wait_for(reader.read(), 60) == b""
        assert listening.handshakes.pending == 3
        await knock(listening, b)
        for _, writer in held:
            writer.close()


async def test_a_handshake_waits_for_connected_peers_and_loses_none_of_its_time_by_that(tmp_path, monkeypatch):
    monkeypatch.setattr("rostra.runtime.tls.handshakes.GIVE_WAY_S", 600)
    a, b = nodes(tmp_path)
    waiting = 0
    waiting_then = []

    def context() -> ssl.SSLContext:
        waiting_then.append(waiting)
        return a.server_context()

    def answer_a_ping() -> None:
        nonlocal waiting
        waiting -= 1
        while get_scheduler().has_budget():  # its whole slice
            pass

    ours, theirs = socket.socketpair()
    with ours, theirs:
        handshakes = Handshakes(context, timeout_s=600)
        shaking = asyncio.create_task(handshakes.handshake(ours, asyncio.Protocol))
        await eventually(lambda: handshakes.pending)
        due = handshakes._pending[ours].when() or math.inf
        for waiting in range(1, 201):  # noqa: B007 - `answer_a_ping` counts it down
            get_scheduler().queue(answer_a_ping, of_many=True)
        theirs.sendall(hello_of(b))
        await eventually(lambda: waiting_then)
        assert (handshakes._pending[ours].when() or 0) > due
        shaking.cancel()
        await asyncio.gather(shaking, return_exceptions=True)
    assert waiting_then == [0]


async def test_agent_is_not_admitted_while_connected_agents_wait_beyond_the_usual_limit(tmp_path, monkeypatch):
    monkeypatch.setattr("rostra.runtime.tls.handshakes.GIVE_WAY_S", 1e-6)
    a, b = nodes(tmp_path)
    waiting = [None] * 200
    waiting_then = []

    def context() -> ssl.SSLContext:
        waiting_then.append(len(waiting))
        return a.server_context()

    def open_a_watch() -> None:
        waiting.pop()
        while get_scheduler().has_budget():  # its whole slice
            pass

    ours, theirs = socket.socketpair()
    with ours, theirs:
        handshakes = Handshakes(context, pace=OF_AGENTS, timeout_s=600)
        for _ in waiting:
            get_scheduler().queue(open_a_watch, of_many=True)
        theirs.sendall(hello_of(b))
        shaking = asyncio.create_task(handshakes.handshake(ours, asyncio.Protocol))
        await eventually(lambda: waiting_then)
        shaking.cancel()
        await asyncio.gather(shaking, return_exceptions=True)
    assert waiting_then == [0]


async def test_handshake_that_has_a_slot_does_not_time_out_while_it_yields(tmp_path, monkeypatch):
    a, b = nodes(tmp_path)
    loop = asyncio.get_running_loop()
    started = []

    async def yield_until_the_queue_timeout_has_passed(_within_s):
        await eventually(lambda: loop.time() > due + 0.05)

    def context() -> ssl.SSLContext:
        started.append(True)
        return a.server_context()

    monkeypatch.setattr("rostra.runtime.tls.handshakes.yield_to_established", yield_until_the_queue_timeout_has_passed)
    ours, theirs = socket.socketpair()
    with ours, theirs:
        theirs.sendall(hello_of(b))
        handshakes = Handshakes(context, pace=OF_AGENTS, timeout_s=1)
        due = loop.time() + 1
        shaking = asyncio.create_task(handshakes.handshake(ours, asyncio.Protocol))
        await eventually(lambda: started or shaking.done())
        shaking.cancel()
        await asyncio.gather(shaking, return_exceptions=True)
    assert started


async def test_a_greeting_that_comes_byte_by_byte_is_understood(tmp_path):
    a, b = nodes(tmp_path)
    async with Listener(a) as listening:
        reader, writer = await asyncio.open_connection(*listening.address)
        for byte in hello_of(b):
            writer.write(bytes([byte]))
            await asyncio.sleep(0)
        assert (await asyncio.wait_for(reader.read(1), 60)) == b"\x16"  # the server's part of the handshake
        writer.close()
