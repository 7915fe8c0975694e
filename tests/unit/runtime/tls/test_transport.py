"""Connections that share their buffers: each gets its own bytes, however they are cut and whatever the others send."""

import asyncio
import contextlib
import os
import random
import socket
import ssl

import pytest
import uvloop

from rostra.runtime.tls.handshakes import Handshakes
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.secret import Secret
from rostra.runtime.tls.transport import Buffers, TlsLayer
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.frames import frame
from rostra.wire.transport.scheduler import CLUSTER, get_scheduler
from tests.support.shares import before, counted_work
from tests.support.waiting import eventually


class Link(asyncio.Protocol):
    """A peer, the plain transport to it, and the protocol above the layer."""

    def __init__(self, identity, buffers):
        self.incoming = ssl.MemoryBIO()
        self.outgoing = ssl.MemoryBIO()
        self.peer = identity.client_context().wrap_bio(self.incoming, self.outgoing)
        self.shaken = asyncio.get_running_loop().create_future()
        self.layer = TlsLayer(identity.server_context(), buffers, lambda: self, self.shaken)
        self.layer.connection_made(self)  # type: ignore[arg-type]
        self.write = self.incoming.write
        self.got = b""
        self.ended = ""
        self.reads = True

    async def handshake(self):
        with contextlib.suppress(ssl.SSLWantReadError):
            self.peer.do_handshake()
        self.layer.data_received(self.outgoing.read())
        await self.is_read()

    async def is_read(self):
        await eventually(lambda: self.reads or self.ended)

    def read(self):
        data = b""
        while self.incoming.pending:
            data += self.peer.read(1 << 20)
        return data

    def data_received(self, data):
        self.got += data
        self.layer.write(data)

    def is_closing(self):
        return self.ended == "aborted"

    def abort(self):
        self.ended = "aborted"

    def write_eof(self):
        self.ended = "closed"

    def pause_reading(self):
        self.reads = False

    def resume_reading(self):
        self.reads = True


@pytest.fixture
def identity(tmp_path):
    return NodeIdentity.open(tmp_path, "a", [Secret(os.urandom(32))])


async def links(identity, buffers, count):
    made = [Link(identity, buffers) for _ in range(count)]
    for link in made * 2:
        await link.handshake()
    assert all(link.shaken.done() for link in made)
    return made


async def test_each_gets_its_own_bytes_while_others_send_garbage_or_end(identity):
    chance = random.Random(1)
    buffers = Buffers()
    *good, garbling, ending = await links(identity, buffers, 6)
    sent = {link: b"" for link in good}
    for link in good * 5:
        data = chance.randbytes(chance.choice((1, 100, 16_384, 40_000)))
        link.peer.write(data)
        sent[link] += data
    ending.peer.write(b"last words")
    with contextlib.suppress(ssl.SSLWantReadError):
        ending.peer.unwrap()
    ending.outgoing.write(b"behind its end" * 100)
    garbling.outgoing.write(b"\x17\x03\x03\x00\x20" + chance.randbytes(50_000))

    while left := [link for link in (*good, garbling, ending) if link.outgoing.pending]:
        link = chance.choice(left)
        link.layer.data_received(link.outgoing.read(chance.choice((1, 3, 500, 20_000))))
        assert buffers.incoming.pending == 0
        assert buffers.outgoing.pending == 0
        await link.is_read()

    assert len(good) == 4
    for link in good:
        assert link.got == sent[link]
        assert link.read() == sent[link]
    assert garbling.got == b""
    assert garbling.ended == "aborted"
    assert ending.got == b"last words"
    assert ending.ended == "closed"


async def test_untrusted_peer_gets_an_alert_and_reaches_no_protocol(identity, tmp_path):
    link = Link(identity, Buffers())
    untrusted = NodeIdentity.open(tmp_path / "b", "b", [Secret(os.urandom(32))])
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.load_cert_chain(untrusted.cert_path, untrusted.key_path)
    link.peer = context.wrap_bio(link.incoming, link.outgoing)
    await link.handshake()
    link.peer.do_handshake()
    link.peer.write(b"with the end of the handshake")

    await link.handshake()
    link.layer.connection_lost(None)

    assert link.got == b""
    assert link.ended == "aborted"
    assert isinstance(link.shaken.exception(), ssl.SSLCertVerificationError)
    with pytest.raises(ssl.SSLError, match="ALERT"):
        link.read()


async def test_input_after_close_is_discarded_with_pauses(identity):
    (link,) = await links(identity, Buffers(), 1)
    link.layer.close()
    link.layer.data_received(bytes(100_000))
    assert not link.reads
    await eventually(lambda: link.reads)
    assert link.got == b""


class Flood(asyncio.Protocol):
    """It sends more than a socket holds."""

    def __init__(self):
        self.is_lost = False

    def connection_made(self, transport):
        transport.write(bytes(4 << 20))

    def connection_lost(self, exc):
        self.is_lost = True


@pytest.mark.parametrize("loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"])
def test_a_peer_that_ends_its_side_and_takes_nothing_is_cut_off(identity, loop, monkeypatch):
    monkeypatch.setattr("rostra.runtime.tls.transport.CLOSING_S", 0.05)

    async def main():
        ours, theirs = socket.socketpair()
        above = Flood()
        shaking = Handshakes(identity.server_context, timeout_s=600).handshake(ours, lambda: above)
        _, peer = await asyncio.gather(shaking, asyncio.to_thread(identity.client_context().wrap_socket, theirs))
        with peer:
            peer.shutdown(socket.SHUT_WR)
            await eventually(lambda: above.is_lost)

    with asyncio.Runner(loop_factory=loop) as runner:
        runner.run(main())


@pytest.mark.parametrize("is_paused", [False, True])
async def test_records_of_one_byte_are_decrypted_over_many_turns_and_nothing_more_is_read_meanwhile(
    identity, is_paused
):
    [link] = await links(identity, Buffers(), 1)
    sent = os.urandom(11_000)  # as many as one read brings
    for byte in sent:
        link.peer.write(bytes([byte]))

    link.layer.data_received(link.outgoing.read())
    link.layer.pause_reading()
    if not is_paused:
        link.layer.resume_reading()

    assert 0 < len(link.got) < len(sent) // 2
    assert not link.reads
    await eventually(lambda: link.got == sent)
    assert link.reads is not is_paused


def flood(link, records):
    for _ in range(records):
        link.peer.write(b"x")
    link.layer.data_received(link.outgoing.read())


async def test_many_that_send_tiny_records_share_one_part_of_each_turn(identity, monkeypatch):
    flooders = await links(identity, Buffers(), 40)
    with counted_work() as work:
        before(monkeypatch, TlsLayer, "_decrypt", lambda _: work.did(5))
        for link in flooders:
            flood(link, 300)
        await eventually(lambda: all(len(link.got) == 300 for link in flooders))
    assert work.most <= work.units // 4


async def test_cluster_frame_does_not_wait_behind_a_flood(identity, monkeypatch):
    *flooders, server = await links(identity, Buffers(), 21)
    connection = FrameConnection()
    heard_after = []
    server.layer._above = connection
    connection.connection_made(server.layer)
    connection.is_of_the_cluster()
    get_scheduler(CLUSTER)._clock = lambda: 0.0  # a stall of this process ends no turn
    server.peer.write(frame(bytes(200_000)))
    with counted_work() as work:
        before(monkeypatch, TlsLayer, "_decrypt", lambda _: work.did(5))
        for link in flooders:
            flood(link, 700)
        connection.on_frame = lambda _: heard_after.append(sum(bool(link.got) for link in flooders))
        server.layer.data_received(server.outgoing.read())
        assert heard_after
        await eventually(lambda: all(len(link.got) == 700 for link in flooders))
    assert heard_after[0] < len(flooders) // 2
