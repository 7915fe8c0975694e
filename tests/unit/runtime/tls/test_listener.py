"""The HTTPS and gRPC TLS listeners limit the cost of untrusted handshakes, and still admit other clients."""

import asyncio
import contextlib
import os
import select
import socket
import ssl
from collections import Counter
from typing import Any

import pytest
import uvloop

from rostra.agent.config import Config
from rostra.runtime.tls import listener as tls_port
from rostra.runtime.tls.https import own_https_context
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.secret import Secret
from rostra.wire.transport.scheduler import get_scheduler
from tests.support.agent.tls_listeners import grpc, hello_of, https
from tests.support.api.server import make_api
from tests.support.waiting import eventually

UNTRUSTED = 24


class Port:
    """Notes in which turn of the loop each greeting is handled."""

    def __init__(self, node, is_http):
        self.node = node
        self.is_http = is_http
        self.turn = 0
        handing: Any = own_https_context(node, verify=True, oldest=ssl.TLSVersion.TLSv1_2)
        self.context = handing._newest()
        self.context.set_alpn_protocols(["h2"])
        self.greetings: Counter[int] = Counter()
        self.context.sni_callback = lambda *_: self.greetings.update([self.turn])
        self._count()

    def _count(self):
        self.turn += 1
        self.counting = asyncio.get_running_loop().call_soon(self._count)

    async def let_in(self, address):
        """A client with a certificate, until it has an answer."""
        ours = self.node.client_context()._newest()
        ours.set_alpn_protocols(["h2"])
        reader, writer = await asyncio.open_connection(*address, ssl=ours, server_hostname="")
        writer.write(b"GET /v1/kv/x HTTP/1.1\r\nHost: x\r\n\r\n" if self.is_http else b"")
        assert await reader.read(1)
        assert writer.get_extra_info("ssl_object").selected_alpn_protocol() == "h2"
        writer.transport.abort()


@pytest.fixture(params=[asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def new_loop(request):
    return request.param


@pytest.fixture(params=[https, grpc])
def run(request, new_loop, tmp_path, monkeypatch):
    """Run `test(port, address, untrusted_clients)`. These clients are connected and have sent nothing."""
    monkeypatch.setattr("rostra.runtime.tls.listener.HANDSHAKE_S", 600.0)

    async def main(test):
        port = Port(NodeIdentity.open(tmp_path / "a", "a", [Secret(os.urandom(32))]), request.param is https)
        async with asyncio.timeout(120), request.param(port.context) as address:
            with contextlib.ExitStack() as stack:
                stack.callback(lambda: port.counting.cancel())
                untrusted_clients = [stack.enter_context(socket.create_connection(address)) for _ in range(UNTRUSTED)]
                port.counting.cancel()  # a loop that spins would starve the thread that imports
                await port.let_in(address)  # it was accepted after them
                port.greetings.clear()
                port._count()
                await test(port, address, untrusted_clients)

    with asyncio.Runner(loop_factory=new_loop) as runner:
        yield lambda test: runner.run(main(test))


def is_closed(untrusted):
    try:
        return not untrusted.recv(1 << 16, socket.MSG_DONTWAIT)
    except BlockingIOError:
        return False
    except ConnectionResetError:
        return True


def test_greetings_that_come_at_once_are_handled_in_turns(run):
    async def test(port, address, untrusted_clients):
        hello = hello_of(port.node)
        for untrusted in untrusted_clients:
            untrusted.sendall(hello)
        await eventually(lambda: port.greetings.total() == UNTRUSTED)
        assert max(port.greetings.values()) <= 2

    run(test)


def test_stalled_handshakes_that_go_on_at_once_are_handled_in_turns(run):
    async def test(port, address, untrusted_clients):
        hello = hello_of(port.node)
        halves = [hello[:3] + len(half).to_bytes(2, "big") + half for half in (hello[5:50], hello[50:])]
        for untrusted in untrusted_clients:
            untrusted.sendall(halves[0])
        await port.let_in(address)  # it stood in line behind them
        port.greetings.clear()
        for untrusted in untrusted_clients:
            untrusted.sendall(halves[1])
        await eventually(lambda: port.greetings.total() == UNTRUSTED)
        assert max(port.greetings.values()) <= UNTRUSTED // 2

    run(test)


def test_the_oldest_stalled_handshakes_make_room_for_a_client(run, monkeypatch):
    monkeypatch.setattr("rostra.runtime.tls.handshakes.STALLED_MAX", 4)

    async def test(port, address, untrusted_clients):
        hello = hello_of(port.node)
        for untrusted in untrusted_clients:
            untrusted.sendall(hello)
        await eventually(lambda: sum(map(is_closed, untrusted_clients)) == UNTRUSTED - 4)
        await port.let_in(address)

    run(test)


def test_stalled_handshakes_of_one_address_end_none_of_another(run, monkeypatch):
    monkeypatch.setattr("rostra.runtime.tls.handshakes.STALLED_MAX", 4)

    async def test(port, address, untrusted_clients):
        hello = hello_of(port.node)
        with socket.create_connection(address, source_address=("127.0.0.2", 0)) as slow:
            slow.sendall(hello)
            await eventually(lambda: port.greetings.total() == 1)
            for untrusted in untrusted_clients:
                untrusted.sendall(hello)
            await eventually(lambda: sum(map(is_closed, untrusted_clients)) == UNTRUSTED - 3)
            assert not any(is_closed(slow) for _ in range(3))

    run(test)


def test_a_handshake_does_not_wait_for_all_readers_of_a_busy_agent(run, monkeypatch):
    monkeypatch.setattr("rostra.runtime.tls.handshakes.GIVE_WAY_S", 600)

    async def test(port, address, untrusted_clients):
        waiting = 5000

        def read():
            nonlocal waiting
            waiting -= 1
            while not port.greetings and get_scheduler().has_budget():  # its whole slice
                pass

        for _ in range(waiting):
            get_scheduler().queue(read, of_many=True)
        port.context.sni_callback = lambda *_: port.greetings.update([waiting])
        untrusted_clients[0].sendall(hello_of(port.node))
        await eventually(lambda: port.greetings)
        assert min(port.greetings) > 0

    run(test)


def test_a_client_does_not_wait_for_all_greetings_of_another_address(run):
    async def test(port, address, untrusted_clients):
        hello = hello_of(port.node)
        with socket.create_connection(address, source_address=("127.0.0.2", 0)) as other:
            await port.let_in(address)  # so that one was accepted, too
            poll = select.poll()
            poll.register(other, select.POLLIN)
            answered = []  # for each greeting that is handled: whether the client has its answer by then
            port.context.sni_callback = lambda *_: answered.append(bool(poll.poll(0)))
            for one in (*untrusted_clients, other):
                one.sendall(hello)
            await eventually(lambda: len(answered) == UNTRUSTED + 1)
            assert answered.count(False) <= UNTRUSTED // 2

    run(test)


async def test_a_client_that_has_too_many_connections_cannot_keep_those_that_are_refused(tmp_path, monkeypatch):
    monkeypatch.setattr("rostra.runtime.tls.listener.CLOSING_S", 600.0)
    node = NodeIdentity.open(tmp_path, "a", [Secret(os.urandom(32))])
    api = await make_api(config=Config(http_max_conns_per_client=1))
    address = await api.server.listen_tcp("127.0.0.1", 0, tls=node.server_context())
    with socket.create_connection((api.host, api.port)) as busy:
        busy.sendall(b"GET /")
        await eventually(lambda: api.server.connections.all)
        with await asyncio.to_thread(node.client_context().wrap_socket, socket.create_connection(address, 60)) as more:
            assert await asyncio.to_thread(more.recv, 12) == b"HTTP/1.1 429"
            await eventually(lambda: not takes_more(more))
    await api.server.close(1.0)
    await api.agent.results.close()


def takes_more(client):
    with contextlib.suppress(OSError):
        return client.send(b"x")


class Large(asyncio.Protocol):
    """It writes more than a socket holds, and closes."""

    def __init__(self):
        self.told = []

    def connection_made(self, transport):
        self.is_tls = transport.get_extra_info("sslcontext") is not None
        transport.writelines([bytes(8 << 20), b"end"])
        transport.close()

    def pause_writing(self):
        self.told.append("pause")

    def resume_writing(self):
        self.told.append("resume")


def test_a_slow_reader_holds_the_writer_back_and_gets_all_that_was_written(new_loop, tmp_path, monkeypatch):
    monkeypatch.setattr("rostra.runtime.tls.transport.CLOSING_S", 0.0)
    node = NodeIdentity.open(tmp_path, "a", [Secret(os.urandom(32))])
    large = Large()

    async def main():
        with socket.create_server(("127.0.0.1", 0)) as listener:
            serving = asyncio.create_task(tls_port.serve(listener, node.server_context(), lambda: large))
            plain = socket.create_connection(listener.getsockname(), 60)
            with await asyncio.to_thread(node.client_context().wrap_socket, plain) as client:
                await eventually(lambda: large.told)
                assert large.is_tls is True
                assert large.told == ["pause"]
                got = await asyncio.to_thread(lambda: b"".join(iter(lambda: client.recv(1 << 16), b"")))
            assert len(got) == (8 << 20) + 3
            assert got[-3:] == b"end"
            assert large.told == ["pause", "resume"]
            serving.cancel()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(main())
