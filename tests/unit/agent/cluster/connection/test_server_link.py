"""The outcome of a write whose server is lost in flight: done, refused, not done or unknown."""

import asyncio
import gc
import weakref
from collections.abc import AsyncIterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from rostra.agent.cluster.connection import server_link as servers
from rostra.agent.cluster.connection.dialed import ServerAddress
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.http.errors import error_response
from rostra.agent.http.errors import outcome as outcome_header
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability import conditions
from rostra.server.leader.failure_detector import MOVING_S
from rostra.server.state.discovery.catalog import ServiceNames
from rostra.server.state.key_value.kv import SetKey
from rostra.wire.caller import ANONYMOUS
from rostra.wire.codec import encode_value
from rostra.wire.conventions.jitter import FIRST_SPREAD_MAX_S, RESPITE_MAX_S, patience_s
from rostra.wire.errors import Conflict, Denied, NoLeader, Timeout
from rostra.wire.rpc import DONE as WHOLE
from rostra.wire.rpc import FULL, hello
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.frames import pack, unpack
from tests.support.waiting import eventually

LOSE = "lose"
GONE = "gone"
SILENT = "silent"
DONE = ("ok", True)
NO_LEADER = ("err", "no_leader", "No cluster leader")
UNKNOWN = ("err", "timeout", "it may or may not have been done")


class Server:
    """Answers each write as the script says. LOSE: by the end of the connection; GONE: and no other; SILENT: not."""

    def __init__(self, path: Path, *script: Any) -> None:
        self.path = path
        self.script = list(script)
        self.writes: list[tuple[Any, ...]] = []
        self.refuses_sessions = self.ignores_pings = False
        self.knows_leader = True
        #: It answers no ping, and sends other frames all the time.
        self.is_busy = False
        #: The most pings that one connection has brought meanwhile.
        self.pings_max = 0
        #: For each watch in turn: rows and then the end of the stream, or a refusal. And the indexes that they name.
        self.watched: list[str] = []
        self.awaited: list[int] = []

    async def start(self) -> None:
        loop = asyncio.get_running_loop()
        self._server = await loop.create_unix_server(self._made, str(self.path))

    def _made(self) -> FrameConnection:
        connection = FrameConnection()
        pings = []

        def send_more() -> None:
            if connection.open:
                connection.send(pack((0, "ok", None)))
                asyncio.get_running_loop().call_later(0.002, send_more)

        def request(payload: bytes) -> None:
            number, verb, *arguments = unpack(payload)
            if verb == "ping" and self.is_busy:
                pings.append(number)
                self.pings_max = max(self.pings_max, len(pings))
                if len(pings) == 1:
                    send_more()
            elif verb == "ping" and not self.ignores_pings:
                connection.send(pack((number, "ok", (self.knows_leader, 0))))
            elif verb == "barrier":
                connection.send(pack((number, "ok", (50, b"", True, 0))))
            elif verb == "watch":
                self.awaited.append(arguments[3])
                if self.watched.pop(0) == "rows":
                    connection.send(pack((number, "rows", FULL | WHOLE, 10, (), (), ())))
                    connection.send(pack((number, *NO_LEADER)))
                else:
                    connection.send(pack((number, "err", Denied.code, "ACL not found")))
            elif verb == "write":
                self.writes.append(arguments[0])
                answer = self.script.pop(0) if len(self.script) > 1 else self.script[0]
                if answer in (LOSE, GONE):
                    self.refuses_sessions = answer == GONE
                    connection.abort()
                elif answer != SILENT:
                    connection.send(pack((number, *answer)))

        def greeting(payload: bytes) -> None:
            if self.refuses_sessions:
                connection.abort()
                return
            connection.on_frame = request
            connection.send(hello("ok", name="s1"))

        connection.on_frame = greeting
        return connection

    async def stop(self) -> None:
        self._server.close()
        await self._server.wait_closed()


@pytest.fixture
async def start(tmp_path: Path) -> AsyncIterator[Any]:
    tasks: list[asyncio.Task[Any]] = []
    servers: list[Server] = []

    def spawn(work: Any) -> asyncio.Task[Any]:
        tasks.append(asyncio.ensure_future(work))
        return tasks[-1]

    async def start(*script: Any) -> tuple[ServerLink, Server]:
        server = Server(tmp_path / "sock", *script)
        await server.start()
        servers.append(server)

        async def addresses(has_failed: bool) -> list[ServerAddress]:
            return [ServerAddress(path=str(server.path))]

        session = ServerLink(
            addresses=addresses,
            context=lambda: None,  # type: ignore[arg-type,return-value]
            about=lambda: {"name": "a1"},
            key_of=lambda _: "",
            spawn=spawn,
            jitter=lambda low, high: low,
        )
        spawn(session.run())
        return session, server

    yield start
    for task in tasks:
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)
    for server in servers:
        await server.stop()


async def _write(session: ServerLink, timeout_s: float) -> Any:
    return await session.write(SetKey("k", b""), timeout_s=timeout_s)


async def _begin_write(session: ServerLink, timeout_s: float) -> Any:
    """Sent without a task. Where there is no session, nothing is begun."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(servers, "WRITE_S", timeout_s)
        outcome = asyncio.get_running_loop().create_future()
        kind, args = encode_value(SetKey("k", b""))
        async with asyncio.timeout(timeout_s + 30):
            while not session.begin_write(kind, args, ANONYMOUS, outcome):
                if session.last_error:
                    raise NoLeader
                await asyncio.sleep(0)
            return await outcome


@pytest.fixture(params=[_write, _begin_write], ids=["write", "begin_write"])
def write(request: pytest.FixtureRequest) -> Any:
    return request.param


@pytest.mark.parametrize("script", [(DONE,), (LOSE, DONE), (LOSE, LOSE, DONE)])
async def test_write_keeps_its_sequence_number_across_reconnects(start: Any, write: Any, script: Any) -> None:
    session, server = await start(*script)
    assert await write(session, 5) is True
    assert len(server.writes) == len(script)
    assert len(set(server.writes)) == 1


@pytest.mark.parametrize("script", [(("err", "conflict", "x"),), (LOSE, ("err", "conflict", "x"))])
async def test_refused_write_is_reported_as_refused(start: Any, write: Any, script: Any) -> None:
    session, _ = await start(*script)
    with pytest.raises(Conflict):
        await write(session, 5)


@pytest.mark.parametrize("second", [("err", "conflict", "x"), NO_LEADER, UNKNOWN])
async def test_error_of_a_retried_write_is_no_defect(start: Any, write: Any, second: Any) -> None:
    session, _ = await start(LOSE, second)
    owner = Tasks("agent")
    session._spawn = lambda work: owner.start("retry", work)
    defects = conditions.defects()

    with pytest.raises((Conflict, Timeout)):
        await write(session, 5)
    await owner.stop()

    assert conditions.defects() == defects


async def test_a_write_that_no_leader_took_is_not_done(start: Any, write: Any) -> None:
    session, _ = await start(NO_LEADER)
    with pytest.raises(NoLeader):
        await write(session, 5)


async def test_write_that_an_overloaded_leader_refused_gets_429(start: Any, write: Any) -> None:
    session, _ = await start(("err", "no_leader", "The server is overloaded: too many writes", "overloaded"))
    with pytest.raises(NoLeader) as raised:
        await write(session, 5)
    assert error_response(raised.value).status == 429
    assert outcome_header(raised.value) == "not-done"


@pytest.mark.parametrize(("knows_leader", "status"), [(True, 429), (False, 500)])
async def test_late_read_gets_429_only_if_there_is_a_leader(
    start: Any, monkeypatch: pytest.MonkeyPatch, knows_leader: bool, status: int
) -> None:
    session, server = await start()
    server.knows_leader = knows_leader
    await session.barrier("default")  # its response follows that of the first ping
    monkeypatch.setattr(servers, "HOLD_S", 0.1)
    with pytest.raises(NoLeader) as raised:
        await session.read(ServiceNames())
    assert error_response(raised.value).status == status


async def test_a_write_that_was_sent_to_no_server_is_not_done(start: Any, write: Any) -> None:
    session, server = await start(DONE)
    server.refuses_sessions = True
    with pytest.raises(NoLeader):
        await write(session, 0.2)
    assert server.writes == []


@pytest.mark.parametrize("script", [(UNKNOWN,), (LOSE, NO_LEADER), (LOSE, UNKNOWN), (SILENT,), (LOSE, SILENT)])
async def test_a_write_is_unknown_when_an_attempt_may_have_been_applied(start: Any, write: Any, script: Any) -> None:
    session, server = await start(*script)
    with pytest.raises(Timeout, match="may or may not have been done"):
        await write(session, 0.5)
    assert server.writes


async def test_a_write_is_unknown_when_its_server_was_lost_and_no_other_is_found(start: Any, write: Any) -> None:
    session, server = await start(GONE)
    with pytest.raises(Timeout, match="may or may not have been done"):
        await write(session, 0.3)
    assert len(server.writes) == 1


@pytest.mark.parametrize(("fleet", "most_s"), [(0, 0.05), (5000, 5.05), (1_000_000, 20.05)])
async def test_reconnects_spread_further_in_a_larger_fleet(fleet: int, most_s: float) -> None:
    drawn: list[float] = []

    async def nobody(has_failed: bool) -> list[ServerAddress]:
        return []

    def jitter(low: float, high: float) -> float:
        drawn.append(high)
        raise asyncio.CancelledError

    unused: Any = None
    session = ServerLink(addresses=nobody, context=unused, about=unused, key_of=unused, spawn=unused, jitter=jitter)
    session.contact.fleet = lambda: fleet
    with pytest.raises(asyncio.CancelledError):
        await session.run()
    assert drawn == [pytest.approx(most_s)]


async def test_a_starting_server_process_is_retried_without_backoff(tmp_path: Path) -> None:
    longest_delays: list[float] = []

    async def own_server(has_failed: bool) -> list[ServerAddress]:
        return [ServerAddress(path=str(tmp_path / "absent.sock"))]

    def jitter(low: float, high: float) -> float:
        longest_delays.append(high)
        if len(longest_delays) == 20:
            raise asyncio.CancelledError
        return 0.0

    unused: Any = None
    link = ServerLink(addresses=own_server, context=unused, about=unused, key_of=unused, spawn=unused, jitter=jitter)
    with pytest.raises(asyncio.CancelledError):
        await link.run()
    assert max(longest_delays) <= 0.1


async def test_server_is_kept_while_its_ping_reply_is_queued_behind_other_frames(
    start: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(servers, "LOCAL_PING_TIMEOUT_S", 0.2)
    _, server = await start(DONE)
    server.is_busy = True
    await eventually(lambda: server.pings_max >= 4)


async def test_server_is_kept_while_its_frames_wait_in_the_agents_own_queue(
    start: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(servers, "LOCAL_PING_TIMEOUT_S", 0.2)
    session, server = await start(DONE)
    await eventually(lambda: session.connected)
    session._connection.turns = SimpleNamespace(begin=lambda: False, queue=lambda resume: None)  # never any budget
    server.is_busy = True
    await eventually(lambda: server.pings_max >= 4)
    assert session.reconnects == 1


def test_larger_fleet_waits_longer_for_a_slow_server_but_not_until_nodes_fail() -> None:
    assert patience_s(5) < 0.01 < 1 < patience_s(2000) < patience_s(5000)
    unnoticed_s = servers.PING_EVERY_S + RESPITE_MAX_S + servers.PING_TIMEOUT_S + patience_s(1_000_000)
    assert unnoticed_s + FIRST_SPREAD_MAX_S < MOVING_S


async def test_local_server_process_gets_a_longer_timeout(start: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(servers, "PING_TIMEOUT_S", 0.05)
    session, server = await start(SILENT)
    server.ignores_pings = True
    with pytest.raises(Timeout):
        await _write(session, 0.3)
    assert session.reconnects == 1


async def test_request_during_a_lost_connections_last_frames_does_not_block_the_loop(
    start: Any,
) -> None:
    session, _ = await start(DONE)
    await eventually(lambda: session.connected)
    connection = session._connection
    connection._waits = True  # as when this turn of the loop had no room for them
    connection._transport.abort()
    await eventually(lambda: not connection.open)
    connection.turns.queue(connection._go_on)
    assert await session.write(SetKey("a", b"1"), timeout_s=60) is True


async def test_established_watch_accepts_a_refusal_only_from_a_caught_up_server(start: Any) -> None:
    session, server = await start(DONE)
    server.watched = ["rows", "refusal", "rows", "refusal", "refusal"]
    watch = session.watch(ServiceNames(), token="t")
    assert [(await anext(watch)).index for _ in range(2)] == [10, 10]
    with pytest.raises(Denied):
        await anext(watch)
    assert server.awaited == [0, 10, 50, 10, 50]


@pytest.mark.parametrize("answer", [SILENT, UNKNOWN])
async def test_failed_write_leaves_no_reference_cycles(start: Any, answer: Any) -> None:
    class Value(bytearray):
        """One that can be referred to weakly."""

    session, _ = await start(answer)
    await eventually(lambda: session.connected)
    value: Any = Value()
    kept = weakref.ref(value)
    gc.disable()
    try:
        with pytest.raises(Timeout):
            await session.write(SetKey("k", value), timeout_s=0.05)
        del value
        await eventually(lambda: kept() is None, 2)
    finally:
        gc.enable()
