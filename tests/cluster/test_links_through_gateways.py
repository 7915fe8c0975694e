"""The servers' side of links through mesh gateways. A small relay stands in for the gateway."""

import asyncio
import socket
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from rostra.runtime.tls.handshakes import Handshakes
from rostra.runtime.tls.link_token import parse_link_token
from rostra.server.federation.link import dialer, handshake
from rostra.server.federation.link.site_card import link_fields
from rostra.server.state.discovery.catalog import Deregister, Register
from rostra.server.state.mesh.config_entry import ChangeEntries
from rostra.wire.conventions.link_routing import (
    LINK_REQUEST_NAME,
    may_have_link_name,
    parse_proxy_header,
    proxy_header,
)
from rostra.wire.errors import BadRequest, Conflict, Denied
from rostra.wire.rpc import check_hello, hello
from rostra.wire.transport.connection import FrameConnection
from tests.support.federation.operator import Operator, operating
from tests.support.mesh_entries import entry
from tests.support.sites import connections
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

#: The simulated network refuses this address, so that only a gateway leads to such a site's server.
HIDDEN = {"advertise_wan": "192.0.2.1"}
OUTSIDER = "198.51.100.7"


@asynccontextmanager
async def relay(server: Any, source: str = OUTSIDER) -> AsyncIterator[int]:
    """Pass connections to `server` as coming from `source`, and yield the port. With "", send no PROXY header."""
    writers: list[asyncio.StreamWriter] = []

    async def copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while data := await reader.read(1 << 16):
                writer.write(data)
        writer.close()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        far_reader, far_writer = await asyncio.open_connection("127.0.0.1", server.rpc_port)
        writers.extend((writer, far_writer))
        far_writer.write(proxy_header((source, 1), ("127.0.0.1", 2)) if source else b"")
        await asyncio.gather(copy(reader, far_writer), copy(far_reader, writer))

    listener = await asyncio.start_server(serve, "127.0.0.1", 0)
    try:
        yield listener.sockets[0].getsockname()[1]
    finally:
        listener.close()
        for writer in writers:
            writer.transport.abort()


async def register(at: Operator, site: str, port: int, name: str = "gw", **meta: str) -> None:
    wan = {"wan": {"address": "127.0.0.1", "port": port}}
    service = {"id": name, "name": "gw", "kind": "mesh-gateway", "port": 1, "tagged_addresses": wan, "meta": meta}
    await at.server(site).node.own_write(Register("edge", "127.0.0.1", service=service))


@pytest.mark.smoke
async def test_link_is_made_through_a_gateway_and_follows_its_address(tmp_path: Path) -> None:
    async with operating(tmp_path, dc1=HIDDEN | {"links_through_gateways": True}, dc2={}) as at:
        at.sites.block("dc1", "dc2")
        await register(at, "dc1", 1, "outbound", **{"dial-out": "true"})
        with pytest.raises(Conflict, match="dc1 has no mesh gateway that other sites can reach"):
            await at.token("dc1", "dc2")
        own = connections(at.server("dc2"))
        async with relay(at.server("dc1")) as second:
            async with relay(at.server("dc1")) as first:
                await register(at, "dc1", first)
                token = await at.token("dc1", "dc2")
                assert parse_link_token(token).addresses == (("127.0.0.1", first),)
                await at.call("dc2", "link.establish", token=token)
                await at.sites.connected("dc1", "dc2")
                await eventually(lambda: at.sites.row("dc2", "dc1").gateways_only)
                await register(at, "dc1", second)
                await eventually(lambda: at.sites.row("dc2", "dc1").gateways[0] == ("127.0.0.1", second))
                await at.server("dc1").node.own_write(Deregister("edge"))
                await eventually(lambda: not at.sites.row("dc2", "dc1").gateways_only)
                before = own.client("dc1")
            await eventually(lambda: own.client("dc1") not in (None, before), what="a withdrawn gateway is still tried")


async def test_gateway_is_tried_while_the_server_does_not_respond(tmp_path: Path, monkeypatch: Any) -> None:
    monkeypatch.setattr(handshake, "DIAL_S", 600.0)
    monkeypatch.setattr(dialer, "HEAD_START_S", 0.05)
    async with operating(tmp_path, dc1={}, dc2={}) as at, relay(at.server("dc1")) as port:
        at.sites.block("dc1", "dc2")
        with socket.create_server(("127.0.0.1", 0)) as silent:
            servers = (("s1", *silent.getsockname(), ""),)
            await at.sites.introduce("dc1", "dc2")
            await at.sites.introduce("dc2", "dc1", servers=servers, gateways=(("127.0.0.1", port),))
            await at.sites.connected("dc1", "dc2")
            assert len(connections(at.server("dc2"))._links["dc1"].channels) == 2


async def test_peering_token_names_only_gateways_if_the_mesh_entry_says_so(tmp_path: Path) -> None:
    async with operating(tmp_path, dc1={}) as at:
        server = at.server("dc1")
        await register(at, "dc1", 443)

        async def ports(*, is_peer: bool) -> list[int]:
            token = await server.parts.federation.linking.new_token("x", 60_000, (), is_peer=is_peer)
            return [port for _, port in token.addresses]

        assert await ports(is_peer=True) == [server.rpc_port, 443]
        await server.node.own_write(ChangeEntries((entry("mesh", "mesh", Peering={"PeerThroughMeshGateways": True}),)))
        assert await ports(is_peer=True) == [443]
        assert await ports(is_peer=False) == [server.rpc_port, 443]


@pytest.mark.parametrize(
    ("networks", "is_registered", "is_linked"),
    [(OUTSIDER, True, True), ("127.0.0.1", True, False), (OUTSIDER, False, False)],
)
async def test_wan_networks_apply_to_the_source_that_a_registered_gateway_reports(
    tmp_path: Path, networks: str, is_registered: bool, is_linked: bool
) -> None:
    async with operating(tmp_path, dc1=HIDDEN | {"wan_networks": (networks,)}, dc2={}) as at:
        at.sites.block("dc1", "dc2")
        async with relay(at.server("dc1")) as port:
            if is_registered:
                await register(at, "dc1", port)
            await at.sites.introduce("dc1", "dc2")
            await at.sites.introduce("dc2", "dc1", gateways=(("127.0.0.1", port),))
            if is_linked:
                await at.sites.connected("dc1", "dc2")
            else:
                await eventually(lambda: at.server("dc1").endpoint.rejected >= 2)
            assert (connections(at.server("dc2")).client("dc1") is not None) == is_linked


async def test_node_with_a_valid_certificate_cannot_pass_a_gateway(tmp_path: Path) -> None:
    async with operating(tmp_path, dc1={}) as at:
        server = at.server("dc1")

        async def knock(port: int, server_name: str) -> None:
            connection = FrameConnection(frame_bytes_max=1 << 16)
            first = connection.first_frame()
            try:
                await connection.dial("127.0.0.1", port, server.host.identity.client_context(), server_name)
                connection.send(hello("knock", name="s1"))
                check_hello(await first)
            finally:
                connection.abort("done")

        await knock(server.rpc_port, "")
        for source, server_name in (("", LINK_REQUEST_NAME), ("", "x.LINK.rostra"), (OUTSIDER, "")):
            async with relay(server, source) as port:
                with pytest.raises(Denied, match="only links between datacenters may pass"):
                    await knock(port, server_name)


def test_client_hello_in_several_records_may_hide_a_link_name() -> None:
    assert not may_have_link_name(b"\x16\x03\x01\x00\x06\x01\x00\x00\x02ab")
    assert may_have_link_name(b"\x16\x03\x01\x00\x06\x01\x00\x01\x02ab")
    assert may_have_link_name(b"\x16\x03\x01\x00\x01\x01")


def test_proxy_header_is_parsed_strictly() -> None:
    header = proxy_header(("::ffff:10.0.0.1", 1), ("::1", 2))
    assert parse_proxy_header(header + b"\x16") == ("10.0.0.1", len(header))
    for wrong in (header[:-1], b"PROXY UNKNOWN\r\n", b"PROXY TCP4 host 10.0.0.1 1 2\r\n", b"GET / HTTP/1.1\r\n"):
        assert parse_proxy_header(wrong) is None


async def test_card_with_invalid_gateways_is_refused(tmp_path: Path) -> None:
    async with operating(tmp_path, dc1={}) as at:
        card = await connections(at.server("dc1")).card()
    for gateways in (None, [("a b", 1)], [("a", 0)], [("a",)], [7], [("a", 1)] * 9):
        with pytest.raises(BadRequest, match="invalid gateways"):
            link_fields(card | {"gateways": gateways})


async def test_clients_of_a_gateway_do_not_share_a_handshake_queue_with_its_host(
    tmp_path: Path, monkeypatch: Any
) -> None:
    queues: list[tuple[Handshakes, object]] = []

    async def record(self: Handshakes, accepted: socket.socket, protocol: Any, group: Any = None, **_: Any) -> None:
        queues.append((self, group))
        raise ConnectionResetError

    async with operating(tmp_path, dc1={}) as at:
        await register(at, "dc1", 1)
        monkeypatch.setattr(Handshakes, "handshake", record)
        for first_bytes in (b"\x16\x03\x01", proxy_header((OUTSIDER, 1), ("127.0.0.1", 2))):
            with socket.create_connection(("127.0.0.1", at.server("dc1").rpc_port)) as client:
                client.sendall(first_bytes)
                count = len(queues)
                await eventually(lambda count=count: len(queues) > count)
    (of_node, its_group), (of_outsider, _) = queues
    assert of_node is not of_outsider
    assert its_group is None
