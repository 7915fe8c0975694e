"""Tunnels between two built-in mesh gateways, and links through one. Each gateway runs in a thread."""

import io
import socket
import ssl
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import Any

import pytest
from msgspec.structs import replace

from rostra.agent.telemetry.envoy_names import Page
from rostra.connect_proxy.gateway.serve import Gateway
from rostra.connect_proxy.gateway.snapshot import SERVICES, SITE, GatewaySnapshot, Route
from rostra.connect_proxy.log import Log
from rostra.connect_proxy.serve import Limits
from rostra.connect_proxy.snapshot import Address, Endpoint, Leaf
from rostra.connect_proxy.tunnel import dial_out, pools
from rostra.connect_proxy.tunnel.protocol import CONTROL_SUFFIX, POOL_MAX, idle_preamble
from rostra.connect_proxy.tunnel.sites import TunnelConfig, TunnelSite
from rostra.wire.conventions.link_routing import LINK_REQUEST_NAME, parse_proxy_header
from tests.support.mesh_certs import MeshCA, service_uri
from tests.support.processes import eventually
from tests.support.site_certs import OURS as HUB
from tests.support.site_certs import PEER as HIDDEN
from tests.support.site_certs import THIRD

API = f"api.default.dc1.internal.{HIDDEN.trust_domain}"


def leaf(ca: MeshCA, service: str = "gw", posing_as: MeshCA | None = None) -> Leaf:
    pair = ca.leaf(service, uris=[service_uri(service, (posing_as or ca).trust_domain)])
    return Leaf(pair.cert_pem, pair.key_pem)


def site(name: str, ca: MeshCA, *endpoints: Endpoint) -> TunnelSite:
    return TunnelSite(name, ca.trust_domain, (ca.cert_pem,), (service_uri("gw", ca.trust_domain),), endpoints)


def client_hello(server_name: str) -> bytes:
    outgoing = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(ssl.MemoryBIO(), outgoing, False, server_name).do_handshake()
    return outgoing.read()


class World:
    """The gateway of a hub, and a backend that sends back the first bytes that it gets."""

    def __init__(self, stack: ExitStack) -> None:
        self._stack = stack
        self.output = io.StringIO()
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=512))
        stack.callback(listener.shutdown, socket.SHUT_RDWR)
        threading.Thread(target=self._reflect, args=(listener,), daemon=True).start()
        self.backend = Endpoint(*listener.getsockname())
        tunnels = TunnelConfig(leaf(HUB), HUB.trust_domain, (site("hidden", HIDDEN), site("third", THIRD)))
        self.hub = self.start(
            routes=(Route(HIDDEN.trust_domain, SITE, "hidden"),), tunnels=tunnels, servers=(self.backend,)
        )
        self.at = Endpoint("127.0.0.1", int(str(self.hub.stats()["listeners"][0]).rpartition(":")[2]))

    def _reflect(self, listener: socket.socket) -> None:
        with suppress(OSError):
            while True:
                with listener.accept()[0] as connection:
                    connection.sendall(connection.recv(1 << 16))

    def start(self, **fields: Any) -> Gateway:
        gateway = Gateway(Log(stream=self.output), Limits())
        thread = threading.Thread(target=gateway.run)
        thread.start()
        self._stack.callback(thread.join)
        self._stack.callback(gateway.stop)
        gateway.use(GatewaySnapshot("gw", (Address("127.0.0.1", 0),), local_sources=("127.0.0.1",), **fields))
        return gateway

    def dial_out(self, own: Leaf, trusted: TunnelSite | None = None) -> Gateway:
        routes = (
            Route(API.removeprefix("api."), SERVICES, exported=("*",)),
            Route(f"onward.{HIDDEN.trust_domain}", SITE, "third", (self.backend,)),
        )
        api = {"Service": "api", "Endpoints": [{"Address": self.backend.address, "Port": self.backend.port}]}
        tunnels = TunnelConfig(own, HIDDEN.trust_domain, dialled=(trusted or site("hub", HUB, self.at),))
        return self.start(routes=routes, destinations={"api": api}, tunnels=tunnels)

    def connect(self, data: bytes) -> socket.socket:
        connection = self._stack.enter_context(socket.create_connection((self.at.address, self.at.port), 20))
        connection.sendall(data)
        return connection

    def reaches(self, server_name: str = API) -> bool:
        hello = client_hello(server_name)
        with self.connect(hello) as connection:
            return connection.makefile("rb").read() == hello

    def count(self, name: str, of_site: str = "hidden") -> int:
        return self.hub.numbers().get(f"accepted {of_site}", {}).get(name, 0)


@pytest.fixture
def world() -> Iterator[World]:
    with ExitStack() as stack:
        world = World(stack)
        yield world
    assert "internal error" not in world.output.getvalue()


def test_pool_grows_in_a_burst_up_to_its_limit(world: World) -> None:
    world.dial_out(leaf(HIDDEN))
    eventually("the pool is full", lambda: world.count("idle") == pools.POOL_MIN)
    hello = client_hello(API)
    hellos = [hello[:11] + number.to_bytes(2) + hello[13:] for number in range(2 * POOL_MAX)]
    connections = [world.connect(one[:-1]) for one in hellos]
    for connection, one in zip(connections, hellos, strict=True):
        connection.sendall(one[-1:])
    assert [connection.makefile("rb").read() for connection in connections] == hellos
    eventually("the pool has grown", lambda: pools.POOL_MIN < world.count("idle") <= POOL_MAX)


def test_metrics_show_the_tunnels_of_each_site(world: World) -> None:
    world.dial_out(leaf(HIDDEN))
    assert world.reaches()
    page = Page()
    page.add_gateway(world.hub.snapshot, [world.hub.obey({"Numbers": True})["Numbers"]])
    lines = [line for line in page.text().decode().splitlines() if 'role="accepted",site="hidden"' in line]
    assert any(line.startswith("rostra_gateway_tunnels{") and line.endswith(" 1") for line in lines)
    assert any(line.endswith('event="paired"} 1') for line in lines)
    assert b'direction="accepted"' not in page.text()


def test_tunnel_leads_only_to_local_services(world: World) -> None:
    hidden = world.dial_out(leaf(HIDDEN))
    assert world.reaches()
    assert not world.reaches(f"api.onward.{HIDDEN.trust_domain}")
    eventually("it is counted", lambda: hidden.numbers()["refused"] == {"not_a_local_service": 1})


@pytest.mark.parametrize(
    "own",
    [leaf(HIDDEN, "web"), leaf(THIRD), leaf(THIRD, posing_as=HIDDEN), leaf(HUB, posing_as=HIDDEN)],
    ids=["another service", "another site", "forged by another site", "forged by this site"],
)
def test_only_the_gateway_of_the_site_gets_its_traffic(world: World, own: Leaf, monkeypatch: Any) -> None:
    monkeypatch.setattr(pools, "FIRST_CONTACT_S", -1.0)
    world.dial_out(own)
    eventually("it is refused", lambda: world.count("not_authenticated", ""))
    assert not world.reaches()
    assert world.count("tunnels") == 0
    assert world.count("tunnels", "third") == 0
    assert world.count("no_tunnel") == 1


def test_dialling_gateway_verifies_the_other_one(world: World) -> None:
    expected = replace(site("hub", HUB, world.at), identities=(service_uri("other", HUB.trust_domain),))
    hidden = world.dial_out(leaf(HIDDEN), expected)
    eventually("it gives up", lambda: hidden.numbers()["dialled hub"].get("dial_failed"))
    assert hidden.numbers()["dialled hub"]["idle"] == 0


def test_ticket_must_be_issued_and_works_once(world: World, monkeypatch: Any) -> None:
    assert world.connect(idle_preamble(bytes(16))).recv(1) == b""
    monkeypatch.setattr(dial_out, "POOL_MAX", 0)  # so that the dialling gateway leaves its tickets unused
    world.dial_out(leaf(HIDDEN))
    ticket = bytes.fromhex(eventually("a ticket", lambda: next(iter(list(world.hub.tunnels.pools.tickets)), "")))
    world.connect(idle_preamble(ticket))
    eventually("it is used", lambda: ticket.hex() not in world.hub.tunnels.pools.tickets)
    assert world.connect(idle_preamble(ticket)).recv(1) == b""
    assert world.count("unknown_ticket", "") == 2


def test_caller_is_retried_if_an_idle_connection_is_dead(world: World, monkeypatch: Any) -> None:
    monkeypatch.setattr(pools, "ACKNOWLEDGE_S", 0.2)
    hidden = world.dial_out(leaf(HIDDEN))
    eventually("the pool is full", lambda: world.count("idle") == pools.POOL_MIN)

    def forget_idle_connections() -> None:
        for dialer in hidden.tunnels._dial_out._dialers.values():
            for idle in dialer.idle:
                hidden.loop.remove(idle._sock.fileno())

    hidden._on_loop(forget_idle_connections)
    assert world.reaches()
    assert world.count("retried") >= 1


def test_new_leaf_replaces_the_tunnel_and_the_end_of_the_link_closes_it(world: World) -> None:
    hidden = world.dial_out(leaf(HIDDEN))
    reached = [world.reaches()]
    hidden.use(replace(hidden.snapshot, tunnels=replace(hidden.snapshot.tunnels, leaf=leaf(HIDDEN))))
    eventually("the old tunnel is closed", lambda: reached.append(world.reaches()) or world.count("lost"))
    assert all(reached)
    assert world.reaches()
    world.hub.use(replace(world.hub.snapshot, tunnels=None))
    eventually("the tunnel is closed", lambda: hidden.numbers()["dialled hub"]["idle"] == 0)
    assert not world.reaches()
    assert world.count("paired")
    world.hub.use(replace(world.hub.snapshot, routes=()))
    assert not world.count("paired")


@pytest.mark.parametrize("server_name", [LINK_REQUEST_NAME, "0123.link.rostra"])
def test_link_goes_to_a_server_with_its_source(world: World, server_name: str) -> None:
    hello = client_hello(server_name)
    got = world.connect(hello).makefile("rb").read()
    assert parse_proxy_header(got) == ("127.0.0.1", len(got) - len(hello))
    assert got.endswith(hello)


@pytest.mark.parametrize("server_name", ["server.dc1.consul", "link.rostra", f"{LINK_REQUEST_NAME}.example"])
def test_no_other_name_reaches_a_server(world: World, server_name: str) -> None:
    assert len(world.connect(client_hello(server_name)).makefile("rb").read()) == 7  # a TLS alert


def offer_handshakes(world: World, hosts: list[str]) -> list[bool]:
    """Begin a control connection from each host in one turn of the hub's loop. Return which ones stay open."""
    name = HIDDEN.trust_domain + CONTROL_SUFFIX

    def offer() -> list[bool]:
        pairs = [socket.socketpair(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK) for _ in hosts]
        for host, (ours, _) in zip(hosts, pairs, strict=True):
            world.hub.tunnels.pools.accept(ours, host, name, b"")
        for _, theirs in pairs:
            theirs.close()
        return [ours.fileno() >= 0 for ours, _ in pairs]

    return world.hub._on_loop(offer)


def test_flood_from_one_host_does_not_evict_the_handshake_of_another(world: World, monkeypatch: Any) -> None:
    monkeypatch.setattr(pools, "HANDSHAKES_MAX", 3)
    assert offer_handshakes(world, ["gateway", *["flood"] * 4]) == [True, False, False, True, True]


def test_handshakes_are_refused_while_the_loop_is_behind(world: World, monkeypatch: Any) -> None:
    monkeypatch.setattr(pools, "HANDSHAKES_MAX", 2)
    monkeypatch.setattr(pools, "BACKLOG_MAX", 4, raising=False)
    assert offer_handshakes(world, list("abcdef")) == [False, False, True, True, False, False]
    assert world.count("too_many_handshakes", "") == 2
