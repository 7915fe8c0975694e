"""The built-in mesh gateway with real sockets, between a client and endpoints that only echo its ClientHello."""

import io
import random
import socket
import struct
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress

import pytest

from rostra.connect_proxy.gateway import connection, liveness, serve
from rostra.connect_proxy.gateway.hello import HELLO_BYTES_MAX, UNRECOGNIZED_NAME, BadHello, HelloReader
from rostra.connect_proxy.host_names import HostNames
from rostra.connect_proxy.log import Log
from rostra.connect_proxy.serve import Limits
from rostra.runtime.network import names
from rostra.wire.conventions.link_routing import LINK_REQUEST_NAME
from tests.support.mesh.builtin_gateway import FAR, HOST, LOCAL, PEER, Running, client_hello, endpoints
from tests.support.processes import eventually, free_port
from tests.support.resolver import fake_resolver


def in_records(message: bytes, size: int) -> bytes:
    parts = [message[at : at + size] for at in range(0, len(message), size)]
    return b"".join(b"\x16\x03\x01" + len(part).to_bytes(2) + part for part in parts)


@pytest.mark.parametrize("record_bytes", [1, 3, 100, 16000])
def test_hello_is_read_from_any_fragments(record_bytes: int) -> None:
    message = client_hello("Web.Example")[5:]
    reader = HelloReader()
    data = in_records(message[:12], record_bytes) + in_records(message[12:], max(100, record_bytes))
    *early, last = (reader.feed(data[at : at + 1]) for at in range(len(data)))
    assert not any(early)
    assert last.server_name == "web.example"
    assert reader.received == data


@pytest.mark.parametrize(
    ("data", "reason"),
    [
        (b"G", "not_tls"),
        (b"\x16\x03\x01\x00\x00", "not_tls"),
        (b"\x16\x03\x01\x00\x01\x02", "not_tls"),
        (b"\x16\x03\x01\xff\xff", "hello_too_large"),
        (in_records(b"\x01\xff\xff\xff" + bytes(HELLO_BYTES_MAX), 1)[:HELLO_BYTES_MAX], "hello_too_large"),
        (in_records(b"\x01\x00\x00\x02ab", 100), "malformed_hello"),
        (client_hello("a.b").replace(b"\x00\x03a.b", b"\x00\x03a\nb"), "malformed_hello"),
    ],
    ids=range(7),
)
def test_bad_hello_is_refused(data: bytes, reason: str) -> None:
    with pytest.raises(BadHello, match=reason):
        HelloReader().feed(data)


def test_hello_with_too_many_records_or_extensions_is_refused() -> None:
    extensions = b"\x00\x01\x00\x00" * 100
    body = bytes(38) + len(extensions).to_bytes(2) + extensions
    for data in (in_records(client_hello("a.b")[5:], 1), in_records(b"\x01" + len(body).to_bytes(3) + body, 1000)):
        with pytest.raises(BadHello, match="hello_too_large"):
            HelloReader().feed(data)


def test_mutated_hello_raises_only_bad_hello() -> None:
    chance = random.Random(1)
    valid = client_hello("web.example")
    refused = 0
    for _ in range(3000):
        data = bytearray(valid)
        data[chance.randrange(200)] = chance.choice((0, 1, 255, chance.randrange(256)))
        try:
            HelloReader().feed(bytes(data))
        except BadHello:
            refused += 1
    assert refused


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def running(stack: ExitStack) -> Iterator[Running]:
    yield (running := Running(stack, Limits()))
    assert "internal error" not in running.log.getvalue()


def test_each_kind_of_name_reaches_its_destination(running: Running) -> None:
    for name, greeting in ((f"db.{LOCAL}", b"db"), (f"web.{PEER}", b"web"), (f"x.default.dc2.internal.{FAR}", b"far")):
        running.open(name, greeting)
    numbers = running.numbers()
    assert [numbers[key]["open"] for key in ("inbound ", "inbound shop", "outbound far")] == [1, 1, 1]
    running.use(Routes=[{"Suffix": LOCAL, "Kind": "services", "Exported": ["*"]}])
    assert [key for key in running.numbers() if " " in key] == ["inbound "]  # counters end with their link


@pytest.mark.parametrize(
    ("name", "source", "reason"),
    [
        (f"nobody.{LOCAL}", HOST, "unknown_name"),
        ("web.default.dc1.internal.other.consul", HOST, "unknown_name"),
        ("web.newer.consul", HOST, "unknown_name"),
        (f"web.{LOCAL}.p0.port.consul", HOST, "unknown_name"),
        (None, HOST, "no_server_name"),
        (f"db.{PEER}", HOST, "not_exported"),
        (f"web.default.dc2.internal.{FAR}", "127.0.0.2", "client_not_local"),
    ],
)
def test_name_is_refused_and_counted(running: Running, name: str | None, source: str, reason: str) -> None:
    assert running.refusal(name, source) == UNRECOGNIZED_NAME
    assert running.numbers()["refused"] == {reason: 1}
    assert f"reason={reason}" in running.log.getvalue()
    assert not any(server.accepted for server in running.servers.values())


def test_destination_without_a_usable_endpoint_is_closed(running: Running) -> None:
    running.use(Targets=["10.0.0.0/8"])
    assert running.refusal(f"v2.web.{LOCAL}") == running.refusal(f"web.{LOCAL}") == b""
    assert running.numbers()["closed"] == {"no_endpoint": 1, "endpoints_failed": 1}
    assert "check_targets" in running.log.getvalue()


def test_endpoints_that_refuse_or_stay_silent_are_replaced(stack: ExitStack) -> None:
    running = Running(stack, Limits())
    silent = stack.enter_context(socket.create_server((HOST, 0)))
    last_resort = {"Address": HOST, "Port": running.servers["web"].port, "Weight": 0}
    running.use(web=[*endpoints(free_port(HOST), silent.getsockname()[1]), last_resort])
    silent.settimeout(30)
    with ThreadPoolExecutor() as pool:
        pool.submit(lambda: silent.accept()[0].close())
        running.open(f"web.{LOCAL}", b"web")
    assert running.numbers()["inbound "]["dials_failed"] == 2


def test_site_whose_gateway_is_our_own_makes_no_loop(running: Running) -> None:
    running.use(far=endpoints(running.port))
    assert running.refusal(f"web.{FAR}") == UNRECOGNIZED_NAME
    assert running.numbers()["refused"] == {"loop": 1}


def test_concurrent_bulk_transfers_arrive_intact_with_half_closes(running: Running) -> None:
    def transfer(seed: int) -> bool:
        client = running.open(f"web.{LOCAL}", b"web")
        data = random.Random(seed).randbytes(12 << 20)
        client.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 128 << 10)
        sent = pool.submit(lambda: (client.sendall(data), client.shutdown(socket.SHUT_WR)))
        with client.makefile("rb") as file:
            return file.read() == data and bool(sent.result())

    with ThreadPoolExecutor(6) as pool:
        assert all(pool.map(transfer, range(3)))
    eventually("all are closed", lambda: running.numbers()["closed"] == {"done": 3})
    assert running.gateway.buffers.held_bytes == 0


def test_only_the_end_of_an_export_or_a_link_closes_open_connections(running: Running) -> None:
    local = running.open(f"web.{LOCAL}", b"web")
    of_peer = running.open(f"web.{PEER}", b"web")
    running.use(exported=[], Destinations={})
    with pytest.raises(ConnectionResetError):
        of_peer.recv(1)
    local.sendall(b"x")
    assert local.recv(1) == b"x"
    running.use(Routes=[], Closed=True)
    with pytest.raises(ConnectionResetError):
        local.recv(1)


def test_slow_client_times_out(stack: ExitStack) -> None:
    running = Running(stack, Limits(handshake_timeout_s=0.05))
    with suppress(ConnectionResetError):
        assert running.connect().recv(1) == b""
    assert running.numbers()["refused"] == {"hello_timeout": 1}


def test_silent_client_makes_room_at_the_limit(stack: ExitStack) -> None:
    running = Running(stack, Limits(connections_max=1))
    silent = running.connect()
    running.open(f"web.{LOCAL}", b"web")
    assert silent.recv(1) == running.connect().recv(1) == b""
    assert running.numbers()["refused"] == {"too_many_handshakes": 1, "over_limit": 1}


def test_address_that_fills_the_gateway_yields_up_to_half_to_others(stack: ExitStack) -> None:
    running = Running(stack, Limits(connections_max=4))
    first = [running.open(f"web.{LOCAL}", b"web") for _ in range(4)]
    assert running.connect().recv(1) == b""
    others = [running.open(f"web.{LOCAL}", b"web", "127.0.0.2")]
    assert running.refusal("unknown.consul", "127.0.0.3") == UNRECOGNIZED_NAME
    assert running.numbers()["closed"] == {"over_share": 1}
    others.append(running.open(f"web.{LOCAL}", b"web", "127.0.0.3"))
    assert running.connect("127.0.0.4").recv(1) == running.connect().recv(1) == b""
    assert running.numbers()["closed"] == {"over_share": 2}
    for kept in first[:2] + others:
        kept.sendall(b"x")
        assert kept.recv(1) == b"x"


def test_silent_clients_evict_only_each_other_from_a_full_gateway(stack: ExitStack) -> None:
    running = Running(stack, Limits(connections_max=2))
    for _ in range(2):
        running.open(f"web.{LOCAL}", b"web")
    silent = [running.connect("127.0.0.2") for _ in range(serve.SPARE_CONNECTIONS + 1)]
    assert silent[0].recv(1) == b""
    assert running.numbers()["refused"] == {"too_many_handshakes": 1}
    assert running.numbers()["closed"] == {}


def test_dead_connection_is_reset(running: Running, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(connection, "CHECK_S", 0.01)
    client = running.open(f"web.{FAR}", b"far")
    assert not liveness.is_dead(client)
    monkeypatch.setattr(connection, "is_dead", lambda sock: True)
    with pytest.raises(ConnectionResetError):
        client.recv(1)
    assert running.numbers()["closed"] == {"dead": 1}


def test_connection_that_its_destination_has_closed_makes_room_at_the_limit(stack: ExitStack) -> None:
    running = Running(stack, Limits(connections_max=2))
    sidecar = stack.enter_context(socket.create_server((HOST, 0)))
    running.use(web=endpoints(sidecar.getsockname()[1]))
    sidecar.settimeout(30)
    working = running.open(f"db.{LOCAL}", b"db")
    lingering = running.connect()
    lingering.sendall(client_hello(f"web.{LOCAL}"))
    with sidecar.accept()[0] as accepted:
        accepted.recv(HELLO_BYTES_MAX)
        accepted.sendall(b"alert")
    with lingering.makefile("rb") as file:
        assert file.read() == b"alert"
    running.open(f"db.{LOCAL}", b"db")
    working.sendall(b"x")
    assert working.recv(1) == b"x"
    assert running.numbers()["closed"] == {"evicted": 1}


def test_client_that_resets_its_connection_does_not_fail_a_server(running: Running) -> None:
    running.use(Servers=endpoints(running.servers["db"].port))

    def send_and_reset() -> None:  # on the gateway's loop, so that it reads the ClientHello only after the reset
        with running.connect() as client:
            client.sendall(client_hello(LINK_REQUEST_NAME))
            client.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))

    running.gateway.loop.post(send_and_reset)
    assert eventually("it is closed", lambda: running.numbers()["closed"]) == {"client_left": 1}
    assert running.numbers()["link "]["dials_failed"] == 0


def test_host_name_does_not_wait_for_slow_lookups() -> None:
    with fake_resolver():
        hosts = HostNames(Log(stream=io.StringIO()), lambda *_: None)
        hosts.follow(("a.silent", "b.silent", "good.test"))
        eventually("it is resolved", lambda: hosts.addresses_of("good.test", 1) == ("127.0.0.1",))
        with pytest.raises(OSError, match="is not resolved"):
            hosts.addresses_of("a.silent", 1)


def test_each_address_of_a_host_name_is_tried(running: Running) -> None:
    with fake_resolver({"web.test": ["::1", HOST]}):
        names.resolve("web.test", 60)
        running.use([{"Address": "web.test", "Port": running.servers["web"].port}], HostNames=["web.test"])
        running.open(f"web.{LOCAL}", b"web")
