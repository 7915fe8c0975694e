"""Limits on what another site can do over a link. A mock site on loopback has valid credentials and misbehaves."""

import ssl
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock

import pytest

from rostra.runtime.tls.link_ca import create_link_ca, issue_link_certificate, link_context, server_name
from rostra.server.federation.imports.importer import LinkImporter
from rostra.server.federation.link import link_client, live_link
from rostra.server.federation.link.channel import CONTROL_FRAMES_MAX, RESPONSE_BYTES_MAX
from rostra.server.federation.link.link_client import OPEN_MAX, QUEUED_CHUNKS_MAX
from rostra.server.federation.link.site_card import link_fields
from rostra.server.state.federation.link import SetLink
from rostra.server.state.key_value.kv import SetKey
from rostra.server.wiring.server import Server
from rostra.wire.errors import BadRequest, NoLeader, TooLarge
from rostra.wire.feature_level import LEVEL, OLDEST_LEVEL
from rostra.wire.rpc import Served, check_hello, hello
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.frames import pack
from tests.support.sites import Sites, connections
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


class MockSite:
    """A site that has a link CA and announces no servers, so that it is never dialled."""

    def __init__(self, server: Server, name: str) -> None:
        self.server = server
        self.name = name
        self.ca = create_link_ca()
        self.lineage = (self.ca[0],)
        self.opened: list[FrameConnection] = []
        self.reasons: list[str] = []  # why the server's end of each connection was lost

    def card(self, **changed: object) -> dict[str, object]:
        identity = {"cluster_id": f"id-of-{self.name}", "datacenter": self.name, "ca_pems": self.lineage}
        return {**identity, "level": LEVEL, "servers": (), "primary": "", "federation_id": "", "epoch": 0, **changed}

    async def link(self) -> MockSite:
        await connections(self.server).card()
        await self.server.node.own_write(SetLink(self.name, link_fields(self.card())))
        await eventually(lambda: self.name in connections(self.server)._links)
        return self

    def context(self) -> ssl.SSLContext:
        pinned = self.server.node.tables.link_ca.rows[""].lineage[:1]
        return link_context(issue_link_certificate(self.lineage, self.ca[1]), pinned, is_server=False)

    async def greet(
        self, protocol: str = "link", *, context: ssl.SSLContext | None = None, sni: str | None = None, **more: object
    ) -> tuple[FrameConnection, dict[str, object]]:
        connection = FrameConnection()
        self.opened.append(connection)
        first = connection.first_frame()
        sni = server_name(self.name, f"id-of-{self.name}") if sni is None else sni
        await connection.dial("127.0.0.1", self.server.rpc_port, context or self.context(), sni)
        about = {"name": "s1", "to": self.server.node.cluster_id, "cluster_level": LEVEL, **more}
        connection.send(hello(protocol, **about))
        return connection, check_hello(await first)

    async def connect(self, *, reverse: bool = False, **card: object) -> FrameConnection:
        connection, answer = await self.greet(reverse=reverse)
        assert answer["protocol"] == "ok"
        connection.send(pack((0, "beat", 1, True, pack(self.card(**card)))))
        return connection

    async def is_dropped(self, connection: FrameConnection, reason: str) -> None:
        link = connections(self.server)._links[self.name]
        await eventually(lambda: not connection.open and not link.channels, what=reason)
        assert reason in self.reasons[-1]


@pytest.fixture
async def mock(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[MockSite]:
    lost = live_link.LiveLink.channel_lost

    def note(link: live_link.LiveLink, channel: Any, reason: str) -> None:
        site.reasons.append(reason)
        lost(link, channel, reason)

    monkeypatch.setattr(live_link.LiveLink, "channel_lost", note)
    async with Sites(tmp_path, {"dc1": 1}) as sites:
        server = await sites["dc1"].leading()
        site = await MockSite(server, "dc2").link()
        yield site
        for connection in site.opened:
            connection.abort()
        assert await server.node.own_write(SetKey("still", b"works"))


async def test_certificate_opens_only_its_own_link(mock: MockSite) -> None:
    server = mock.server
    third = await MockSite(server, "dc3").link()
    node_context = server.host.identity.client_context()
    link_credentials = link_context(issue_link_certificate(mock.lineage, mock.ca[1]), (), is_server=False)
    link_credentials.verify_mode = ssl.CERT_NONE
    with pytest.raises(OSError):
        await mock.greet(context=third.context())  # dc3 poses as dc2
    for protocol in ("rpc", "peer", "raft", "bootstrap"):
        with pytest.raises(BadRequest, match="can only be used for a link"):
            await mock.greet(protocol)
        with pytest.raises(OSError):
            await mock.greet(protocol, context=link_credentials, sni="")
    with pytest.raises(BadRequest, match="unknown protocol 'link'"):
        await mock.greet(context=node_context, sni="")
    node_credentials = link_context(
        server.host.identity.key_path.read_text() + server.host.identity.cert_path.read_text(),
        server.node.tables.link_ca.rows[""].lineage,
        is_server=False,
    )
    with pytest.raises(OSError):
        await mock.greet(context=node_credentials)
    _, answer = await mock.greet(sni=server_name("dc4", "x"), datacenter="dc2", cluster="id-of-dc2")
    assert answer["protocol"] == "refused"
    await mock.is_dropped(await mock.connect(datacenter="dc3", cluster_id="id-of-dc3"), "describes another cluster")


async def test_previous_ca_is_not_trusted_once_the_new_one_is_pinned(mock: MockSite) -> None:
    previous = mock.context()
    links = mock.server.node.tables.links
    of_previous = await mock.connect(reverse=True)
    mock.ca = create_link_ca(mock.ca)
    mock.lineage = (mock.ca[0], *mock.lineage)
    of_previous.send(pack((0, "beat", 2, True, pack(mock.card()))))
    of_previous.send(pack((0, "echo", 1)))
    await mock.is_dropped(of_previous, "new link CA")
    assert links.rows["dc2"].ca_pems == mock.lineage[:1]
    with pytest.raises(OSError):
        await mock.greet(context=previous)


async def test_feature_levels_may_be_one_apart(mock: MockSite) -> None:
    _, answer = await mock.greet(cluster_level=LEVEL + 2)
    assert answer["refusal"] == "level"
    await mock.is_dropped(await mock.connect(level=LEVEL + 2), "only 1 apart: upgrade this datacenter")
    newer = await mock.connect(reverse=True, level=LEVEL + 1, new_key=1)
    newer.send(pack((0, "new kind", 1)))
    newer.send(pack((0, "echo", 1, "new field")))
    await eventually(lambda: mock.server.node.tables.links.rows["dc2"].level == LEVEL + 1)
    assert newer.open


async def test_site_below_the_oldest_level_is_refused_by_its_hello_or_its_card(mock: MockSite) -> None:
    link = connections(mock.server)._links["dc2"]
    _, answer = await mock.greet(level=OLDEST_LEVEL - 1, version="0.6.0", cluster_level=6)
    assert answer["refusal"] == "level"
    assert link.problem.startswith("a server of dc2 runs 0.6.0, at feature level 10, but")
    held = await mock.connect(level=6, feature_level=OLDEST_LEVEL - 1)
    await mock.is_dropped(held, "at feature level 10, but feature level 11 is the oldest")

    supported, answer = await mock.greet(level=OLDEST_LEVEL, version="0.7.0", cluster_level=6)
    assert answer["protocol"] == "ok"
    supported.send(pack((0, "beat", 1, True, pack(mock.card(level=6, feature_level=OLDEST_LEVEL)))))
    await eventually(lambda: link.fields.get("level") == OLDEST_LEVEL)
    assert supported.open


async def test_misbehaving_client_is_disconnected(mock: MockSite) -> None:
    connections(mock.server).verbs["hold"] = lambda served, request_id, arguments: None
    cases: list[tuple[str, list[bytes]]] = [
        ("malformed request", [b"\xc1\xc1"]),
        ("malformed request", [b"\xdc\x3e\x00" * 5400]),
        ("frame of", [bytes(2 << 20)]),
        ("malformed credit", [pack((1, "credit", 5))]),
        ("malformed heartbeat", [pack((0, "beat", "x"))]),
        ("an echo of nothing", [pack((0, "echo", 99))]),
        ("malformed site card", [pack((0, "beat", 2, True, pack(mock.card(servers=[["a", "b c", 1, ""]]))))]),
        ("too many heartbeats", [pack((0, "beat", 2, True, None))] * (20 * CONTROL_FRAMES_MAX)),
        ("too many pings", [pack((n + 1, "ping")) for n in range(2000)]),
        ("too many open requests", [pack((n + 1, "hold")) for n in range(OPEN_MAX + 1)]),
    ]
    for reason, frames in cases:
        connection = await mock.connect()
        for frame in frames:
            connection.send(frame)
        await mock.is_dropped(connection, reason)
    connection, _ = await mock.greet()
    connection.send(pack((1, "ping")))
    await mock.is_dropped(connection, "before the site card")


async def test_misbehaving_server_is_disconnected(mock: MockSite, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(LinkImporter, "_import", AsyncMock(side_effect=NoLeader))  # its stream would take the ID 1
    monkeypatch.setattr(link_client, "QUEUED_ROW_BYTES_MAX", 100 << 10)
    chunk = pack((1, "rows", 0, 1, (), (), ()))
    cases: list[tuple[str, str, list[bytes]]] = [
        ("call", "not a msgpack message", [b"\xc1\xc1"]),
        ("call", "not a msgpack message", [b"\xdd\x00\x01\x00\x00" * 1000]),
        ("call", "not a msgpack message", [pack((1, "ok", [[]] * 100_000))]),
        ("call", "not an array with a request ID", [pack({"a": 1})]),
        ("call", "invalid fields", [pack((1, "err", {}, 2))]),
        ("call", "unknown kind", [pack((1, "what", 2))]),
        ("call", "no open request", [pack((7, "ok", 2))]),
        ("call", "does not fit", [chunk]),
        ("call", "frame of", [bytes(RESPONSE_BYTES_MAX + 1)]),
        ("stream", "invalid fields", [pack((1, "rows", "x"))]),
        ("stream", "does not fit", [pack((1, "bytes", b"x"))]),
        ("stream", "flow control", [chunk] * 200),
        ("byte_stream", "flow control", [pack((1, "bytes", b"x"))] * (QUEUED_CHUNKS_MAX + 1)),
        ("byte_stream", "invalid fields", [pack((1, "credit", "x"))]),
    ]
    for how, reason, frames in cases:
        connection = await mock.connect(reverse=True)
        client = await eventually(lambda: connections(mock.server).client("dc2"))
        request = getattr(client, how)("anything")
        for frame in frames:
            connection.send(frame)
        await mock.is_dropped(connection, reason)
        assert isinstance(request.exception() if how == "call" else request.error, NoLeader)


async def test_request_flood_is_throttled_while_local_writes_go_on(mock: MockSite) -> None:
    served: list[int] = []

    def count(connection: Served, request_id: int, arguments: object) -> None:
        served.append(request_id)
        connection.reply(request_id, ())

    connections(mock.server).verbs["count"] = count
    connection = await mock.connect()
    flood = 200_000
    for n in range(flood):
        connection.send(pack((n + 1, "count")))
    await eventually(lambda: served)
    for n in range(3):
        assert await mock.server.node.own_write(SetKey(f"k{n}", b""))
    assert len(served) < flood


async def test_connections_and_open_requests_are_limited(mock: MockSite, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(live_link, "ACCEPTED_MAX", 2)
    oldest, _, _ = [await mock.connect(reverse=True) for _ in range(3)]
    await eventually(lambda: not oldest.open)
    assert "too many connections" in mock.reasons[-1]
    client = await eventually(lambda: connections(mock.server).client("dc2"))
    for _ in range(OPEN_MAX):
        client.stream("watch")
    with pytest.raises(TooLarge, match="open requests and watches"):
        await client.call("ping")


@pytest.mark.parametrize(
    "changed",
    [
        {"datacenter": "DC 2"},
        {"cluster_id": ""},
        {"ca_pems": ()},
        {"ca_pems": ("no certificate",)},
        {"level": True},
        {"epoch": -1},
        {"primary": None},
        {"servers": (("s1", "host", 0, ""),)},
        {"servers": (("s1", "host\n", 1, ""),)},
        {"servers": (("s1", "host", 1, ""),) * 32},
    ],
)
def test_invalid_card_is_refused(changed: dict[str, object]) -> None:
    with pytest.raises(BadRequest, match=next(iter(changed))):
        link_fields(MockSite(None, "dc2").card(**changed))
