"""Real sockets on free ports, and real `dig`."""

import asyncio
import errno
import shutil
import socket
import struct
from typing import Any

import dnslib
import pytest
import uvloop

from rostra.dns import serve
from rostra.dns.answer import DnsConfig
from rostra.dns.load_shedding import OVERFLOWS, WINDOW_S
from rostra.dns.serve import DnsServer, bind_error_hint
from rostra.dns.source import Instance
from rostra.wire.errors import Conflict, NoLeader
from rostra.wire.transport.scheduler import SLICE_S, TURN_BUDGET_S, Scheduler
from tests.support.agent.dns_server import UdpClient, question, serving
from tests.support.waiting import eventually

both_loops = pytest.mark.parametrize(
    "new_loop", [asyncio.new_event_loop, uvloop.new_event_loop], ids=["asyncio", "uvloop"]
)
QTYPES = ("A", "AAAA", "SRV", "ANY", "TXT", "SOA", "NS")
needs_dig = pytest.mark.skipif(shutil.which("dig") is None, reason="dig is not installed")


async def dig(server: DnsServer, *arguments: str) -> list[str]:
    command = ["dig", "@127.0.0.1", "-p", str(server.port), "+tries=1", "+time=30", *arguments]
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
    out, _ = await process.communicate()
    assert process.returncode == 0, out.decode()
    return out.decode().splitlines()


def framed(packet: bytes) -> bytes:
    return struct.pack(">H", len(packet)) + packet


async def read_raw(reader: asyncio.StreamReader) -> bytes:
    async with asyncio.timeout(30):
        return await reader.readexactly(int.from_bytes(await reader.readexactly(2), "big"))


async def read_framed(reader: asyncio.StreamReader) -> dnslib.DNSRecord:
    return dnslib.DNSRecord.parse(await read_raw(reader))


async def assert_closed(reader: asyncio.StreamReader) -> None:
    async with asyncio.timeout(30):
        try:
            assert await reader.read() == b""
        except ConnectionResetError:
            pass


@needs_dig
async def test_dig_finds_a_service_over_udp_and_tcp(web: Any) -> None:
    async with serving(web) as server:
        assert sorted(await dig(server, "+short", "web.service.consul")) == ["10.0.0.1", "10.1.1.2"]
        assert sorted(await dig(server, "+short", "+tcp", "web.service.consul")) == ["10.0.0.1", "10.1.1.2"]
        srv = await dig(server, "+short", "_web._tcp.service.consul", "SRV")
        assert sorted(srv) == [
            "1 1 83 fd000000000000000000000000000004.addr.dc1.consul.",
            "1 2 81 0a010102.addr.dc1.consul.",
            "1 5 80 n1.node.dc1.consul.",
        ]


@needs_dig
async def test_dig_finds_nothing_to_complain_about(web: Any) -> None:
    web.set("big", [Instance(f"m{i}", "dc1", f"10.0.0.{i}", port=i) for i in range(1, 101)])
    async with serving(web) as server:
        names = ("web.service.consul", "big.service.consul", "n1.node.consul", "consul", "none.consul")
        for transport in ("+tcp", "+ignore", "+noedns"):
            questions = [word for name in names for qtype in QTYPES for word in (name, qtype)]
            out = "\n".join(await dig(server, transport, "+norec", *questions))
            assert out.count("Got answer") == len(names) * len(QTYPES)
            assert "warning" not in out.lower(), out
            assert "malformed" not in out, out


@needs_dig
async def test_dig_retries_over_tcp_after_truncation(catalog: Any) -> None:
    catalog.set("big", [Instance(f"m{i}", "dc1", f"10.0.0.{i}", port=i) for i in range(1, 201)])
    async with serving(catalog) as server:
        assert len(await dig(server, "+short", "+bufsize=1232", "big.service.consul")) == 200


async def test_a_flood_of_one_query_is_answered_with_every_id(web: Any) -> None:
    async with serving(web) as server:
        client = await UdpClient.connect(server)
        packet = question("web.service.consul")
        for n in range(300):
            client.send(struct.pack(">H", n) + packet[2:])
        assert {(await client.next()).header.id for _ in range(300)} == set(range(300))
        client.close()


async def test_garbage_changes_nothing_for_the_next_query(web: Any) -> None:
    async with serving(web) as server:
        client = await UdpClient.connect(server)
        for junk in (b"", b"x", b"\0" * 11, b"\xff" * 600, b"\0\1" + question("web.service.consul")[2:-3]):
            client.send(junk)
        client.send(b"\x12\x34" + question("web.service.consul")[2:])
        while (reply := await client.next()).header.id != 0x1234:
            assert reply.header.rcode == 1
        assert len(reply.rr) == 2
        client.close()


async def test_queries_that_came_before_the_instances_are_all_answered_when_these_arrive(web: Any) -> None:
    view = web.services["web"]
    view.is_ready = False
    async with serving(web) as server:
        client = await UdpClient.connect(server)
        for n in range(250):
            client.send(struct.pack(">H", n) + question("web.service.consul")[2:])
        client.send(question("none.service.consul"))
        assert (await client.next()).header.rcode == 3  # those behind do not wait
        view.is_ready = True
        view.arrived.set()
        assert {(await client.next()).header.id for _ in range(250)} == set(range(250))
        client.close()


async def test_a_query_whose_instances_never_arrive_is_servfail(web: Any, monkeypatch: Any, capsys: Any) -> None:
    monkeypatch.setattr(serve, "READY_TIMEOUT_S", 0.05)
    web.services["web"].is_ready = False
    async with serving(web) as server:
        client = await UdpClient.connect(server)
        client.send(question("web.service.consul"))
        assert (await client.next()).header.rcode == 2
        client.close()
    assert serve.NOT_LOADED in capsys.readouterr().err


async def test_parked_queries_are_bounded_and_the_rest_fail_at_once(web: Any, monkeypatch: Any, capsys: Any) -> None:
    monkeypatch.setattr(serve, "PARKED_MAX", 3)
    web.services["web"].is_ready = False
    async with serving(web) as server:
        client = await UdpClient.connect(server)
        for _ in range(5):
            client.send(question("web.service.consul"))
        assert [(await client.next()).header.rcode for _ in range(2)] == [2, 2]
        client.close()
    assert capsys.readouterr().err.count(serve.TOO_MANY_PARKED) == 1


async def test_tcp_answers_pipelined_queries(web: Any) -> None:
    async with serving(web) as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        packets = [struct.pack(">H", n) + question("web.service.consul")[2:] for n in range(100)]
        writer.write(b"".join(map(framed, packets)))
        assert {(await read_framed(reader)).header.id for _ in packets} == set(range(100))
        writer.close()


async def test_tcp_reads_a_query_that_comes_byte_by_byte(web: Any) -> None:
    async with serving(web) as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        for byte in framed(question("web.service.consul")):
            writer.write(bytes([byte]))
            await writer.drain()
        assert len((await read_framed(reader)).rr) == 2
        writer.close()


async def test_tcp_answers_all_before_it_closes_when_the_client_half_closes(web: Any) -> None:
    web.set("big", [Instance(f"m{i}", "dc1", f"10.0.0.{i}", port=i) for i in range(1, 201)])
    async with serving(web) as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(framed(question("big.service.consul", "SRV")) * 300)
        writer.write_eof()
        for _ in range(300):
            assert (await read_raw(reader))[6:8] == struct.pack(">H", 200)
        await assert_closed(reader)
        writer.close()


async def test_tcp_closes_on_an_invalid_length(web: Any) -> None:
    async with serving(web) as server:
        for junk in (b"\0\x05hello", b"\xff\xff" + b"x" * 100, b"GET / HTTP/1.1\r\n\r\n"):
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
            writer.write(junk)
            await assert_closed(reader)
            writer.close()
        assert not server.connections


async def test_tcp_closes_a_connection_that_asks_nothing(web: Any) -> None:
    async with serving(web, tcp_idle_s=0.1) as server:
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(b"\0")
        await assert_closed(reader)
        writer.close()


async def test_connection_limit_evicts_the_longest_idle(web: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serve, "TCP_CONNECTIONS_MAX", 2)
    async with serving(web) as server:
        streams = []
        for _ in range(3):
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
            streams.append((reader, writer))
            if len(streams) < 3:
                writer.write(framed(question("web.service.consul")))
                await read_framed(reader)
        await assert_closed(streams[0][0])
        streams[2][1].write(framed(question("web.service.consul")))
        assert len((await read_framed(streams[2][0])).rr) == 2
        for _, writer in streams:
            writer.close()


async def test_a_client_that_does_not_read_is_not_answered_further(web: Any) -> None:
    web.set("big", [Instance(f"m{i}", "dc1", f"10.0.{i >> 8}.{i & 255}", port=i) for i in range(1000)])
    async with serving(web) as server:
        _, writer = await asyncio.open_connection("127.0.0.1", server.port)
        for _ in range(300):
            writer.write(framed(question("big.service.consul", "SRV")))
        client = await UdpClient.connect(server)
        client.send(question("web.service.consul"))
        await client.next()
        (connection,) = server.connections
        assert connection._transport.get_write_buffer_size() < serve.TCP_UNREAD_BYTES_MAX + 2 * 65536
        client.close()
        writer.close()


# -- a reader's share of the loop ---------------------------------------------------------------------------------


UNIT_S = SLICE_S / 4  # what a query costs by the clock of these tests
TURN_UNITS = TURN_BUDGET_S / UNIT_S + 1


class Shares:
    """Counts what a server answers in each turn of the loop, by a clock that grows with each query."""

    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 0.0
        self.turn = 0
        self.answered: list[tuple[int, bytes]] = []  # (turn of the loop, packet)
        loop = asyncio.get_running_loop()
        shared = Scheduler(loop.call_soon, lambda: self.now)
        monkeypatch.setattr(serve, "get_scheduler", lambda: shared)
        answer = DnsServer.answer

        def counted(server: DnsServer, packet: bytes, reply: Any, **how: Any) -> None:
            self.now += UNIT_S
            self.answered.append((self.turn, packet))
            answer(server, packet, reply, **how)

        monkeypatch.setattr(DnsServer, "answer", counted)
        self.counter = asyncio.create_task(self._count())

    async def _count(self) -> None:
        while True:
            await asyncio.sleep(0)
            self.turn += 1

    def of_turns(self) -> list[int]:
        counts: dict[int, int] = {}
        for turn, _ in self.answered:
            counts[turn] = counts.get(turn, 0) + 1
        return list(counts.values())


def numbered(name: str, count: int, qtype: str = "A") -> list[bytes]:
    packet = question(name, qtype)[2:]
    return [struct.pack(">H", n) + packet for n in range(count)]


@both_loops
def test_pipelined_queries_are_throttled_and_answered_in_order(
    new_loop: Any, web: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body() -> None:
        shares = Shares(monkeypatch)
        async with serving(web) as server:
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
            writer.write(b"".join(map(framed, numbered("web.service.consul", 3000))))
            writer.write_eof()
            assert [int.from_bytes((await read_raw(reader))[:2], "big") for _ in range(3000)] == list(range(3000))
            await assert_closed(reader)
            assert max(shares.of_turns()) <= TURN_UNITS
            writer.close()
        shares.counter.cancel()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(body())


@both_loops
def test_a_second_connection_is_answered_while_the_first_one_still_waits(
    new_loop: Any, web: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body() -> None:
        shares = Shares(monkeypatch)
        async with serving(web) as server:
            _, first = await asyncio.open_connection("127.0.0.1", server.port)
            reader, second = await asyncio.open_connection("127.0.0.1", server.port)
            first.write(b"".join(map(framed, numbered("web.service.consul", 4000))))
            while not shares.answered:
                await asyncio.sleep(0)
            second.write(framed(question("n1.node.consul")))
            assert len((await read_framed(reader)).rr) == 1
            assert len(shares.answered) < 1000
            first.close()
            second.close()
        shares.counter.cancel()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(body())


@both_loops
def test_a_client_that_reads_late_does_not_get_all_its_answers_in_one_turn(
    new_loop: Any, web: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body() -> None:
        web.set("big", [Instance(f"m{i}", "dc1", f"10.0.{i >> 8}.{i & 255}", port=i) for i in range(600)])
        shares = Shares(monkeypatch)
        async with serving(web) as server:
            reader, writer = await asyncio.open_connection("127.0.0.1", server.port, limit=1 << 10)
            writer.write(b"".join(map(framed, numbered("big.service.consul", 300, "SRV"))))
            (connection,) = server.connections
            async with asyncio.timeout(60):
                while not connection._paused:
                    await asyncio.sleep(0)
            for n in range(300):
                assert (await read_raw(reader))[:2] == struct.pack(">H", n)
            assert max(shares.of_turns()) <= TURN_UNITS
            writer.close()
        shares.counter.cancel()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(body())


@both_loops
def test_datagrams_over_the_budget_are_queued_and_answered(
    new_loop: Any, web: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def body() -> None:
        shares = Shares(monkeypatch)
        async with serving(web) as server:
            client = await UdpClient.connect(server)
            for packet in numbered("none.service.consul", 500):
                client.send(packet)
            assert {(await client.next()).header.id for _ in range(500)} == set(range(500))
            assert max(shares.of_turns()) <= TURN_UNITS
            assert not server._queue
            assert not server._queue_bytes
            client.close()
        shares.counter.cancel()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(body())


@pytest.mark.slow
@both_loops
@pytest.mark.parametrize("trusted", ["127.0.0.0/8", "10.0.0.0/8"])
def test_only_the_flooding_sender_loses_datagrams(
    new_loop: Any, trusted: str, web: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(serve, "UDP_BUFFER_BYTES", 200_000)
    now = [0.0]
    monkeypatch.setattr(serve, "perf_counter", lambda: now[0])  # a window for each burst, however slow this machine is

    async def body() -> None:
        async with serving(web, trusted_networks=(trusted,), rate_limit=0) as server:
            assert server._ticker is not None
            server._ticker.cancel()  # it takes the count away
            flooder = await UdpClient.connect(server)
            other = await UdpClient.connect(server)
            packet = question("web.service.consul")
            udp = server._udp[0].get_extra_info("socket")
            for bursts in range(2 * OVERFLOWS):
                assert bursts > OVERFLOWS or not server.resolver.dropped
                now[0] += 2 * WINDOW_S
                for _ in range(1500):
                    flooder.send(packet)
                await eventually(lambda: not serve._waiting_and_lost(udp)[0] and not server._queue)
            dropped = server.resolver.dropped
            assert dropped > 0
            for client in (flooder, flooder, other):
                client.send(packet)
            assert (await other.next()).rr
            assert server.resolver.dropped == dropped + 2
            flooder.close()
            other.close()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(body())


async def test_datagram_queue_is_limited_and_drops_are_counted(web: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serve, "LINE_BYTES_MAX", 3000)
    shares = Shares(monkeypatch)
    async with serving(web) as server:
        answered: list[bytes] = []
        for packet in numbered("none.service.consul", 100):
            server.receive(packet, answered.append)  # one turn of the loop, as many datagrams as the kernel had
        assert server._queue_bytes <= 3000
        while server._queue:
            await asyncio.sleep(0)
        assert len(answered) + server.resolver.dropped == 100
        assert server.resolver.dropped > 0
    shares.counter.cancel()


async def test_queries_that_waited_for_a_view_are_answered_turn_by_turn(
    web: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    shares = Shares(monkeypatch)
    view = web.services["web"]
    view.is_ready = False
    async with serving(web) as server:
        replies: list[bytes] = []
        for packet in numbered("web.service.consul", 200):
            server.answer(packet, replies.append, tcp=False)
        shares.answered.clear()
        view.is_ready = True
        view.arrived.set()
        async with asyncio.timeout(60):
            while len(replies) < 200:
                await asyncio.sleep(0)
        assert max(shares.of_turns()) <= TURN_UNITS * 2  # a task's turn may end in the next one
        assert server._parked_count == 0
    shares.counter.cancel()


@pytest.mark.parametrize("kind", [socket.SOCK_DGRAM, socket.SOCK_STREAM])
async def test_port_in_use_error_has_a_hint(catalog: Any, kind: Any) -> None:
    with socket.socket(socket.AF_INET, kind) as taken:
        taken.bind(("127.0.0.1", 0))
        if kind == socket.SOCK_STREAM:
            taken.listen()
        port = taken.getsockname()[1]
        server = DnsServer(DnsConfig(), catalog, port=port)
        with pytest.raises(Conflict, match=rf"127\.0\.0\.1:{port}/(udp|tcp): Address already in use.*-dns-port") as e:
            await server.start()
        assert "ports.dns" in e.value.message


def test_port_53_error_names_its_owner_or_the_capability() -> None:
    resolved = "  sl  local_address rem_address\n 1234: 3500007F:0035 00000000:0000 07\n"
    assert "systemd-resolved has 127.0.0.53:53" in bind_error_hint(errno.EADDRINUSE, 53, resolved)
    assert "-dns-port" in bind_error_hint(errno.EADDRINUSE, 8600, resolved)
    assert "-dns-port" in bind_error_hint(errno.EADDRINUSE, 53, " 1234: 0100007F:0035 3500007F:0035 01\n")
    assert "CAP_NET_BIND_SERVICE" in bind_error_hint(errno.EACCES, 53, resolved)


async def test_untrusted_client_is_sent_to_tcp_above_size_or_rate(web: Any) -> None:
    web.set("big", [Instance(f"n{n}", "dc1", f"10.0.0.{n}") for n in range(20)])
    async with serving(web, trusted_networks=("10.0.0.0/8",), rate_limit=2, udp_answer_limit=0) as server:
        server.untrusted.tick = lambda: None  # type: ignore[method-assign]  # it is one second, however long it takes
        client = await UdpClient.connect(server)
        replies = []
        for name, qtype in (("web", "A"), ("big", "SRV"), ("web", "A")):
            client.send(question(f"{name}.service.consul", qtype))
            replies.append(await client.next())
        assert [(len(reply.rr), reply.header.tc) for reply in replies] == [(2, 0), (0, 1), (0, 1)]
        assert server.limited == 2
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(framed(question("big.service.consul", "SRV")))
        assert len((await read_framed(reader)).rr) == 20
        writer.close()
        client.close()


@pytest.mark.parametrize(("trusted", "expected"), [("127.0.0.0/8", (120, 0)), ("10.0.0.0/8", (0, 1))])
@pytest.mark.parametrize("padding", [0, 1000])
async def test_only_trusted_clients_get_large_datagrams(web: Any, trusted: str, expected: Any, padding: int) -> None:
    web.set("big", [Instance(f"n{n}", "dc1", f"10.0.0.{n}") for n in range(120)])
    query = dnslib.DNSRecord.question("big.service.consul", "SRV")
    query.add_ar(dnslib.EDNS0(udp_len=8192, opts=[dnslib.EDNSOption(12, bytes(padding))]))
    async with serving(web, trusted_networks=(trusted,)) as server:
        client = await UdpClient.connect(server)
        client.send(query.pack())
        reply = await client.next()
        client.close()
    assert (len(reply.rr), reply.header.tc) == expected


async def test_explanations_are_limited_and_fail_with_servfail(web: Any) -> None:
    may_end = asyncio.Event()

    async def explain(name: bytes) -> list[str]:
        await may_end.wait()
        if name.startswith(b"\x04lost"):
            raise NoLeader
        return [f"{n:0100}" for n in range(10)]

    server = DnsServer(DnsConfig(), web, port=0, explain=explain)
    await server.start()
    client = await UdpClient.connect(server)
    for name in ("lost", *serve.EXPLAINING_MAX * ["web"]):
        client.send(question(f"_explain.{name}.service.consul", "TXT"))
    assert (await client.next()).header.rcode == 2
    may_end.set()
    replies = [await client.next() for _ in range(serve.EXPLAINING_MAX)]
    assert sorted((r.header.rcode, r.header.tc, len(r.rr)) for r in replies) == [*3 * [(0, 1, 4)], (2, 0, 0)]
    client.close()
    await server.stop()


async def test_one_port_serves_several_addresses(web: Any) -> None:
    server = DnsServer(DnsConfig(), web, hosts=["127.0.0.1", "127.0.0.2"], port=0)
    await server.start()
    for host in ("127.0.0.1", "127.0.0.2"):
        reader, writer = await asyncio.open_connection(host, server.port)
        writer.write(framed(question("web.service.consul")))
        assert len((await read_framed(reader)).rr) == 2
        writer.close()
    await server.stop()


async def test_stopping_leaves_the_port_free_and_no_task(web: Any) -> None:
    web.services["web"].is_ready = False
    server = DnsServer(DnsConfig(), web, port=0)
    await server.start()
    client = await UdpClient.connect(server)
    client.send(question("web.service.consul"))
    client.send(question("none.service.consul"))
    await client.next()
    await server.stop()
    assert asyncio.all_tasks() == {asyncio.current_task()}
    again = DnsServer(DnsConfig(), web, port=server.port)
    await again.start()
    await again.stop()
    client.close()


async def test_recursors_are_asked_in_order_over_udp_and_tcp(web: Any, catalog: Any) -> None:
    catalog.add("www", "n1", "10.0.0.80")
    async with serving(catalog, domain="example") as other, serving(web, recursors=_recursors(other)) as server:
        client = await UdpClient.connect(server)
        client.send(question("www.service.example"))
        assert [str(rr.rdata) for rr in (await client.next()).rr] == ["10.0.0.80"]
        reader, writer = await asyncio.open_connection("127.0.0.1", server.port)
        writer.write(framed(question("www.service.example")))
        assert [str(rr.rdata) for rr in (await read_framed(reader)).rr] == ["10.0.0.80"]
        writer.close()
        client.close()


#: No socket gets this port by chance.
DEAD = "127.0.0.1:1"


def _recursors(other: DnsServer) -> tuple[str, ...]:
    return (DEAD, f"127.0.0.1:{other.port}")


async def test_recursors_that_are_all_dead_give_servfail(web: Any, capsys: Any) -> None:
    async with serving(web, recursors=(DEAD,)) as server:
        client = await UdpClient.connect(server)
        client.send(question("www.example.com"))
        assert (await client.next()).header.rcode == 2
        client.close()
    assert serve.RECURSORS_SILENT in capsys.readouterr().err


async def test_servfail_of_a_recursor_is_relayed_and_logged(web: Any, capsys: Any) -> None:
    unloaded = type(web)()
    unloaded.is_ready = False
    async with serving(unloaded, domain="example") as other, serving(web, recursors=_recursors(other)) as server:
        client = await UdpClient.connect(server)
        client.send(question("www.service.example"))
        assert (await client.next()).header.rcode == 2
        client.close()
    assert serve.RECURSORS_FAILED in capsys.readouterr().err


async def test_an_alias_of_another_zone_is_answered_with_the_recursors_address(web: Any, catalog: Any) -> None:
    other_zone = type(catalog)()
    other_zone.add("www", "n1", "10.0.0.80")
    web.add("alias", "n1", "10.0.0.1", address="www.service.example", port=80)
    async with serving(other_zone, domain="example") as other, serving(web, recursors=_recursors(other)) as server:
        client = await UdpClient.connect(server)
        client.send(question("alias.service.consul"))
        assert [str(rr.rdata) for rr in (await client.next()).rr] == ["www.service.example.", "10.0.0.80"]
        client.send(question("alias.service.consul", "SRV"))
        assert [str(rr.rdata) for rr in (await client.next()).ar] == ["10.0.0.80"]
        client.close()


async def test_unresolvable_cname_is_answered_alone_in_time(web: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(serve, "LOOK_TIMEOUT_S", 0.1)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        async with serving(web, recursors=(f"127.0.0.1:{silent.getsockname()[1]}",)) as server:
            client = await UdpClient.connect(server)
            for qtype, count in (("A", 1), ("SRV", 1)):
                client.send(question("ext.service.consul", qtype))
                reply = await client.next()
                assert reply.header.rcode == 0
                assert len(reply.rr) == count
                assert len(reply.ar) == 0
            client.close()


async def test_queries_waiting_for_recursors_are_limited(web: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rostra.dns.recurse.IN_FLIGHT_MAX", 3)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as silent:
        silent.bind(("127.0.0.1", 0))
        async with serving(web, recursors=(f"127.0.0.1:{silent.getsockname()[1]}",)) as server:
            client = await UdpClient.connect(server)
            for n in range(20):
                client.send(struct.pack(">H", n) + question("ext.service.consul")[2:])
            replies = [await client.next() for _ in range(12)]
            assert all(len(reply.rr) == 1 for reply in replies)
            client.close()


@both_loops
@pytest.mark.parametrize("trusted", ["127.0.0.0/8", "10.0.0.0/8"])
def test_wildcard_listener_replies_from_the_address_that_was_asked(new_loop: Any, trusted: str, web: Any) -> None:
    async def body() -> None:
        view = web.services["web"]
        view.is_ready = False
        async with (
            serving(web, domain="example") as recursor,
            serving(
                web, host="0.0.0.0", trusted_networks=(trusted,), recursors=(f"127.0.0.1:{recursor.port}",)
            ) as server,
        ):
            clients = [await UdpClient.connect(server, host) for host in ("127.0.0.2", "127.0.0.3")]
            for client in clients:
                client.send(question("web.service.consul"))  # parked
                for name in ("n1.node.example", *["n1.node.consul"] * 3):  # recursed, resolved and cached
                    client.send(question(name))
                    assert len((await client.next()).rr) == 1
            view.is_ready = True
            view.arrived.set()
            for client in clients:
                assert len((await client.next()).rr) == 2
                client.close()

    with asyncio.Runner(loop_factory=new_loop) as runner:
        runner.run(body())


async def test_query_that_waited_in_a_stored_wildcard_socket_is_answered(web: Any, monkeypatch: Any) -> None:
    udp, tcp = serve.bind_pairs(["0.0.0.0"], 0)[0]
    monkeypatch.setattr(serve.stored_sockets, "claim", lambda what, *_: udp if what == "dns/udp" else tcp)
    server = DnsServer(DnsConfig(), web, hosts=["0.0.0.0"], port=udp.getsockname()[1])
    client = await UdpClient.connect(server, "127.0.0.2")
    client.send(question("n1.node.consul"))
    await server.start()
    assert (await client.next()).rr
    client.close()
    await server.stop()
