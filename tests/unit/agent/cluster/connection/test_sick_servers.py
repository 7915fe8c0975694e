"""An agent leaves a server that is not current, only for a better one, and returns to the one on its own host."""

import asyncio
import math
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.cluster.connection import server_link, sick_servers
from rostra.agent.cluster.connection.dialed import ServerAddress
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.cluster.connection.sick_servers import ServerFallback, SickServers
from rostra.wire.errors import NoLeader, Timeout
from rostra.wire.methods.backup import SNAPSHOT_RESTORE, SNAPSHOT_SAVE
from rostra.wire.methods.status import SERVER_METRICS, STATUS_LEADER
from rostra.wire.rpc import hello
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.frames import pack, unpack
from tests.support.waiting import eventually

HEALTHY = (True, 0, False, False)
BEHIND = (True, 5000, False, False)


class Server:
    """Answers pings with `ping` unless that is None, barriers unless `is_stuck`, and RPC methods with its name."""

    def __init__(self, name: str) -> None:
        self.name = name
        self.ping: tuple[object, ...] | None = HEALTHY
        self.is_stuck = False
        self.greets = True
        self.pings = 0
        self.connections = 0
        self.streams: list[tuple[FrameConnection, int]] = []
        self.uploaded: list[bytes] = []
        self.stuck: list[tuple[FrameConnection, int]] = []

    def sicken(self, ping: tuple[object, ...] | None) -> None:
        self.ping = ping
        self.is_stuck = True

    def recover(self) -> None:
        self.ping = HEALTHY
        self.is_stuck = False
        for connection, number in self.stuck:
            connection.send(pack((number, "ok", (1, b"", True, 0))))

    async def send_on_stream(self, *frame: object) -> None:
        await eventually(lambda: self.streams)
        connection, number = self.streams[-1]
        connection.send(pack((number, *frame)))

    def accept(self) -> FrameConnection:
        connection = FrameConnection()
        self.connections += 1

        def request(payload: bytes) -> None:
            number, verb, *rest = unpack(payload)
            self.pings += verb == "ping"
            if verb in ("credit", "cancel", "bytes"):
                self.uploaded += [data for data in rest if verb == "bytes"]
            elif verb == "stream":
                self.streams.append((connection, number))
            elif verb == "barrier" and self.is_stuck:
                self.stuck.append((connection, number))
            elif self.ping is not None:
                replies = {"ping": self.ping, "barrier": (1, b"", True, 0), "act": self.name}
                connection.send(pack((number, "ok", replies[verb])))

        def greeting(payload: bytes) -> None:
            connection.on_frame = request
            if self.greets:
                connection.send(hello("ok", name=self.name))

        connection.on_frame = greeting
        return connection


class Link(ServerLink):
    """Reaches the servers of other hosts through Unix sockets too."""

    def _dial(self, address: ServerAddress) -> Any:
        return super()._dial(ServerAddress(path=address.path or address.host))


class Site:
    """Three servers, and an agent that prefers the first."""

    def __init__(self, directory: Path) -> None:
        self.servers = [Server(name) for name in "abc"]
        self.addresses = [ServerAddress(host=str(directory / name), key_hash=name) for name in "abc"]
        self.tasks: list[asyncio.Task[Any]] = []

    def spawn(self, work: Any) -> asyncio.Task[Any]:
        self.tasks.append(asyncio.ensure_future(work))
        return self.tasks[-1]

    async def start_agent(self, *, is_server: bool = False, expected: str = "a") -> None:
        async def addresses(has_failed: bool) -> list[ServerAddress]:
            return self.fallback.addresses() if is_server else self.addresses

        unused: Any = None
        self.link = Link(addresses=addresses, context=unused, about=dict, key_of=unused, spawn=self.spawn)
        self.others = self.addresses[is_server:]
        self.fallback = ServerFallback(self.link, lambda: self.addresses[0].host, lambda: self.others)
        self.spawn(self.link.run())
        candidates = self.fallback.alternatives if is_server else lambda: self.others
        self.spawn(SickServers(self.link, candidates).keep_avoiding())
        self.spawn(self.fallback.keep_returning())
        await self.uses(expected)

    async def uses(self, name: str) -> None:
        await eventually(lambda: self.link.connected and self.link.server_hello["name"] == name)


@pytest.fixture
async def site(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Site]:
    monkeypatch.setattr(server_link, "PING_EVERY_S", 0.01)
    monkeypatch.setattr(server_link, "CURRENT_S", 0.1)
    monkeypatch.setattr(server_link, "TRANSFER_GRACE_S", 0.2)
    monkeypatch.setattr(sick_servers, "PROBE_S", 0.05)
    monkeypatch.setattr(sick_servers, "BETTER_S", 0.1)
    monkeypatch.setattr(sick_servers, "RETRY_MIN_S", 0.01)
    monkeypatch.setattr(sick_servers, "RETURN_EVERY_S", 0.01)
    monkeypatch.setattr(sick_servers, "RECOVERED_S", 0.1)
    site = Site(tmp_path)
    loop = asyncio.get_running_loop()
    listeners = [await loop.create_unix_server(one.accept, tmp_path / one.name) for one in site.servers]
    yield site
    for task in site.tasks:
        task.cancel()
    await asyncio.gather(*site.tasks, return_exceptions=True)
    for listener in listeners:
        listener.close()


@pytest.mark.parametrize(
    ("is_server", "ping", "symptom"),
    [
        (False, BEHIND, "behind"),
        (False, (True, 5000), "behind"),  # older servers
        (False, (True, 5000, False), "behind"),
        (False, (True, 5000, True, False), "behind"),  # a large write has stopped
        (False, (True, 5000, True, True), "behind"),  # a large write has used up its grace period
        (False, HEALTHY, "does not complete reads"),
        (True, BEHIND, "behind"),
        (True, (False, 5000, False, False), "no contact with a leader"),
        (True, None, "does not respond"),
    ],
)
async def test_waiting_read_succeeds_at_a_better_server(site: Site, is_server: bool, ping: Any, symptom: str) -> None:
    await site.start_agent(is_server=is_server)
    site.servers[0].sicken(ping)
    assert (await site.link.barrier("default")).known_leader
    assert site.link.server_hello["name"] == "b"
    assert site.link.sick_server().name == "a"
    assert symptom in site.link.sick_server().problem


async def test_agent_without_reads_moves_past_another_sick_server(site: Site) -> None:
    await site.start_agent()
    site.servers[0].sicken(BEHIND)
    site.servers[1].sicken(BEHIND)
    await site.uses("c")
    assert site.link.reconnects == 2


async def test_agent_stays_if_all_servers_are_slow(site: Site) -> None:
    await site.start_agent()
    for server in site.servers:
        server.sicken(BEHIND)
    await eventually(lambda: site.servers[2].connections >= 3)
    assert site.link.reconnects == 1


@pytest.mark.parametrize(
    ("ping", "is_stuck"),
    [((True, 3000, True, True), True), ((True, 3000, True), True), (BEHIND, False), ((True, 9000, True, True), False)],
    ids=["large write", "large write at an older server", "reads succeed", "reads succeed during a very large write"],
)
async def test_no_other_server_is_asked_without_need(site: Site, ping: Any, is_stuck: bool) -> None:
    await site.start_agent()
    site.servers[0].ping = ping
    site.servers[0].is_stuck = is_stuck
    site.spawn(site.link._barrier("default", float("inf")))
    await eventually(lambda: site.servers[0].pings > 40)
    assert site.servers[1].connections == 0


async def test_agent_stays_if_its_server_recovers_during_the_comparison(site: Site) -> None:
    await site.start_agent()
    own, other, _ = site.servers
    own.sicken(BEHIND)
    other.sicken(HEALTHY)
    await eventually(lambda: other.stuck)
    own.recover()
    other.recover()
    pings = own.pings
    await eventually(lambda: own.pings > pings + 20)
    assert site.link.reconnects == 1


async def test_agent_returns_to_its_own_server_and_waits_longer_after_a_relapse(site: Site) -> None:
    await site.start_agent(is_server=True)
    first_s = site.fallback.recovery_s()
    site.servers[0].sicken(BEHIND)
    await site.uses("b")
    assert await site.link.call(STATUS_LEADER, {}) == "b"
    assert await site.link.call(SERVER_METRICS, {}) == "a"
    site.servers[0].recover()
    await site.uses("a")
    assert site.link.sick_server() is None
    assert site.fallback.recovery_s() == 2 * first_s


async def test_agent_that_starts_beside_a_frozen_server_uses_another_and_returns(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_link, "HOLD_S", 0.1)
    site.servers[0].greets = False
    await site.start_agent(is_server=True, expected="b")
    assert "it does not respond" in str(site.link.sick_server())
    site.servers[0].greets = True
    await site.uses("a")


async def test_agent_that_starts_while_its_server_is_down_uses_another_and_returns(site: Site, tmp_path: Path) -> None:
    (tmp_path / "a").rename(tmp_path / "away")
    await site.start_agent(is_server=True, expected="b")
    assert site.link.sick_server() is None
    assert site.fallback.recovery_s() == 0
    (tmp_path / "away").rename(tmp_path / "a")
    await site.uses("a")


async def test_agent_of_a_removed_server_leaves_the_others(site: Site) -> None:
    await site.start_agent(is_server=True)
    site.servers[0].sicken(BEHIND)
    await site.uses("b")
    site.others = []
    await site.uses("a")


async def test_every_server_is_tried_before_one_that_the_agent_has_left(site: Site) -> None:
    await site.start_agent()
    for name in "bca":
        site.link.disconnect("test")
        await site.uses(name)


def download(site: Site) -> AsyncIterator[bytes]:
    return site.link.download(SNAPSHOT_SAVE, {"mode": "default"})


async def test_download_without_a_first_byte_is_repeated_at_a_better_server(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_link, "TRANSFER_GRACE_S", math.inf)
    await site.start_agent()
    first = site.spawn(anext(download(site)))
    site.servers[0].sicken(BEHIND)
    await site.servers[1].send_on_stream("bytes", b"from b")
    assert await first == b"from b"


async def test_transfer_is_cancelled_after_its_grace_period(site: Site) -> None:
    await site.start_agent()
    pieces = download(site)
    site.spawn(site.servers[0].send_on_stream("bytes", b"start"))
    assert await anext(pieces) == b"start"
    site.servers[0].sicken(BEHIND)
    await site.uses("b")
    with pytest.raises(NoLeader, match="the agent left a, which was not current"):
        await anext(pieces)


async def test_transfer_survives_a_sickness_within_its_grace_period(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_link, "TRANSFER_GRACE_S", 3600)
    await site.start_agent()
    own, other, _ = site.servers
    pieces = download(site)
    site.spawn(own.send_on_stream("bytes", b"start"))
    await anext(pieces)
    own.sicken(BEHIND)
    await eventually(lambda: other.connections)
    pings = own.pings
    await eventually(lambda: own.pings > pings + 20)
    own.recover()
    await own.send_on_stream("bytes", b"rest")
    assert await anext(pieces) == b"rest"


@pytest.mark.parametrize(("credit", "error"), [(1, NoLeader), (2, Timeout)], ids=["incomplete", "complete"])
async def test_cancelled_upload_may_have_been_applied_only_if_it_was_complete(
    site: Site, credit: int, error: type[Exception]
) -> None:
    async def body() -> AsyncIterator[bytes]:
        yield b"state"

    await site.start_agent()
    request: Any = {"level": 1}
    upload = site.spawn(site.link.upload(SNAPSHOT_RESTORE, request, body()))
    await site.servers[0].send_on_stream("credit", credit)
    await eventually(lambda: len(site.servers[0].uploaded) == credit)
    site.servers[0].sicken(BEHIND)
    await site.uses("b")
    with pytest.raises(error):
        await upload


async def test_agent_leaves_a_server_that_sends_only_other_data(site: Site, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_link, "PING_TIMEOUT_S", 0.3)
    await site.start_agent()
    own = site.servers[0]

    async def keep_sending() -> None:
        while True:
            await own.send_on_stream("bytes", b"piece")
            await asyncio.sleep(0.01)

    async def keep_reading() -> None:
        async for _ in download(site):
            own.sicken(None)

    site.spawn(keep_sending())
    site.spawn(keep_reading())
    await site.uses("b")


async def test_agent_returns_at_once_if_only_its_own_server_is_current(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sick_servers, "RECOVERED_S", math.inf)
    await site.start_agent(is_server=True)
    site.servers[0].sicken(BEHIND)
    await site.uses("b")
    site.servers[0].recover()
    for other in site.servers[1:]:
        other.sicken(BEHIND)
    await site.uses("a")


async def test_late_pings_do_not_send_the_agent_back_to_its_sick_server(
    site: Site, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(server_link, "PING_TIMEOUT_S", 0.05)
    monkeypatch.setattr(server_link, "LOCAL_PING_TIMEOUT_S", 3600)
    await site.start_agent(is_server=True)
    site.servers[0].sicken(BEHIND)
    await site.uses("b")
    site.servers[2].sicken(BEHIND)
    site.servers[1].sicken(None)
    await eventually(lambda: site.servers[2].connections >= 3)
    assert site.link.reconnects == 2
    site.servers[2].recover()
    await site.uses("c")
