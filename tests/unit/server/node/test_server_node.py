"""`ServerNode` with a fake Raft log: write outcomes, forwarding, snapshot installation and clocks."""

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from rostra.acl.authorizer import EVERYTHING
from rostra.server.node.server_node import ServerNode
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.engine.entry import UnknownEntry
from rostra.server.state.key_value.kv import NEVER, DeleteKey, GetKey, ListKeys, SetKey
from rostra.server.state.key_value.session import CreateSession, DestroySession, TakeAllLocks
from rostra.server.state.membership.cluster import Bootstrap, RaiseLevel
from rostra.wire.caller import ANONYMOUS, Caller
from rostra.wire.codec import encode_value
from rostra.wire.errors import (
    BadRequest,
    Conflict,
    Denied,
    NoLeader,
    RostraError,
    Timeout,
    TooLarge,
    overloaded,
)
from rostra.wire.feature_level import FIRST_LEVEL, LEVEL, OLDEST_LEVEL
from rostra.wire.outcome import Outcome
from rostra.wire.reasons import Reason
from rostra.wire.rpc import DONE, END, FULL, RpcClient, ServedStream
from rostra.wire.transport.connection import FrameConnection
from rostra.wire.transport.frames import pack, unpack
from tests.support.authorizers import Only
from tests.support.entries import encode_entry
from tests.support.waiting import eventually

CLUSTER = "c1"
ORIGIN = ("client", 7, 7)
#: Applied a second time, it would answer False.
ONCE = SetKey("k", b"1", cas=0)

#: The log's handling of a proposal: apply it and report, fail with the given error, or apply it and fail.
Step = Callable[["Log", Outcome, bytes], None]


def applies(log: Log, outcome: Outcome, entry: bytes) -> None:
    (result,) = log.node.apply([entry])
    outcome.set_result(result)


def fails(error: RostraError) -> Step:
    return lambda log, outcome, entry: outcome.set_exception(error)


def applies_and_fails(error: RostraError) -> Step:
    def step(log: Log, outcome: Outcome, entry: bytes) -> None:
        log.node.apply([entry])
        outcome.set_exception(error)

    return step


class Log:
    """A fake of the Raft log for `ServerNode`. It follows `steps` in order and repeats the last one."""

    def __init__(self, node: ServerNode, *steps: Step) -> None:
        self.node = node
        self.steps = list(steps) or [applies]
        self.is_leader = self.is_established = True
        self.leader_id: str | None = "me"
        self.members = ()
        self.proposed: list[bytes] = []

    def propose_for(self, outcome: Outcome, entry: bytes) -> None:
        self.proposed.append(entry)
        step = self.steps.pop(0) if len(self.steps) > 1 else self.steps[0]
        step(self, outcome, entry)

    async def wait_applied(self, index: int, timeout_s: float) -> None:
        self.awaited_index = index


class Time:
    def __init__(self) -> None:
        self.now = 1000.0

    def __call__(self) -> float:
        return self.now


def server(
    *steps: Step,
    clock: Callable[[], float] | None = None,
    wall: Callable[[], float] = lambda: 1_700_000_000.5,
    level: int = LEVEL,
    **options: Any,
) -> ServerNode:
    node = ServerNode(
        node_id="me",
        name="s1",
        datacenter="dc1",
        spawn=asyncio.ensure_future,
        clock=clock or asyncio.get_running_loop().time,
        wall=wall,
        client_id="server-1",
        **options,
    )
    node.cluster_id = CLUSTER
    node.raft = Log(node, *steps)  # type: ignore[assignment]
    node.apply([encode_entry(Bootstrap(CLUSTER, (), "dc1", "", ""), cluster_id=CLUSTER)])
    node.apply([encode_entry(RaiseLevel(level), cluster_id=CLUSTER)])
    return node


def log_of(node: ServerNode) -> Log:
    return node.raft  # type: ignore[return-value]


async def write(node: ServerNode, command: Any = ONCE, *, hold_s: float = 0.25, **how: Any) -> Any:
    kind, args = encode_value(command)
    return await node.write(ORIGIN, kind, args, hold_s=hold_s, **how)


def value_of(node: ServerNode, key: str) -> bytes | None:
    row = node.store.tables.kv.get(key)
    return row.value if row is not None else None


# -- what becomes of a write ------------------------------------------------------------------------------------------


async def test_applied_write_succeeds() -> None:
    node = server()
    assert await write(node) is True
    assert value_of(node, "k") == b"1"


async def test_state_machine_refusal_is_returned() -> None:
    with pytest.raises(BadRequest, match="Missing key name"):
        await write(server(), SetKey("", b""))


@pytest.mark.parametrize("has_log", [True, False])
async def test_write_without_a_leader_definitely_fails(has_log: bool) -> None:
    node = server(fails(NoLeader()))
    if not has_log:
        node.raft = None
    with pytest.raises(NoLeader):
        await write(node)
    assert value_of(node, "k") is None


async def test_leaders_reason_for_refusing_writes_is_returned() -> None:
    with pytest.raises(NoLeader, match="waiting for the disk"):
        await write(server(fails(NoLeader("too many writes are waiting for the disk"))), hold_s=0)


async def test_write_that_times_out_between_retries_reports_the_overload() -> None:
    clock = Time()
    node = server(fails(overloaded("too many writes")), clock=clock)
    writing = asyncio.ensure_future(write(node, hold_s=7))
    await eventually(lambda: log_of(node).proposed)
    clock.now += 8
    with pytest.raises(NoLeader, check=lambda error: error.reason is Reason.OVERLOADED):
        await writing


async def test_unknown_outcome_survives_a_failed_retry() -> None:
    node = server(fails(Timeout("lost")), fails(NoLeader()))
    with pytest.raises(Timeout, match="may or may not have been done"):
        await write(node)
    assert len(log_of(node).proposed) > 1


@pytest.mark.parametrize("first", [fails(Timeout("lost")), applies_and_fails(Timeout("lost"))])
async def test_retried_write_is_deduplicated(first: Step) -> None:
    node = server(first, applies)
    assert await write(node) is True  # a second application would answer False: the key is there then
    assert len(log_of(node).proposed) == 2


async def test_state_machine_refusal_settles_an_unknown_outcome() -> None:
    node = server(applies_and_fails(Timeout("lost")), applies)
    with pytest.raises(BadRequest, match="Missing key name"):
        await write(node, SetKey("", b""))


async def test_refusal_before_the_log_leaves_the_outcome_unknown() -> None:
    with pytest.raises(TooLarge):
        await write(server(fails(TooLarge("a log entry of 3 MB"))))
    with pytest.raises(Timeout, match="may or may not have been done"):
        await write(server(fails(Timeout("lost")), fails(TooLarge("a log entry of 3 MB"))))


async def test_own_writes_get_distinct_sequence_numbers() -> None:
    node = server(fails(Timeout("lost")), applies)
    assert await node.own_write(SetKey("k", b"1", cas=0), hold_s=1) is True
    assert await node.own_write(SetKey("k", b"2", cas=0), hold_s=1) is False
    assert list(node.store.clients.rows) == ["server-1"]


# -- through a follower -----------------------------------------------------------------------------------------------


class Leader:
    """A fake remote leader that answers proposals as configured, or not at all."""

    def __init__(self, *answers: tuple[Any, ...] | None) -> None:
        self.answers = list(answers)
        self.asked: list[tuple[Any, ...]] = []
        self._connection = FrameConnection()
        self._connection.connection_made(self)  # type: ignore[arg-type]
        self.client = RpcClient(self._connection)
        self._connection.on_frame = self.client.on_frame
        self._connection.on_lost = self.client.on_lost

    # what the connection writes to

    def write(self, data: bytes) -> None:
        while data:
            end = 4 + int.from_bytes(data[:4], "big")
            self.asked.append(unpack(data[4:end]))
            data = data[end:]
            answer = self.answers.pop(0) if len(self.answers) > 1 else self.answers[0]
            if answer is not None:
                payload = pack((self.asked[-1][0], *answer))
                asyncio.get_running_loop().call_soon(self._connection.data_received, _frame(payload))

    def get_write_buffer_size(self) -> int:
        return 0

    def abort(self) -> None:
        pass

    def lose(self) -> None:
        self._connection.connection_lost(None)


def _frame(payload: bytes) -> bytes:
    return len(payload).to_bytes(4, "big") + payload


def follower(leader: Leader) -> ServerNode:
    node = server()
    log_of(node).is_leader = False
    log_of(node).leader_id = "other"
    node.peer = {"other": leader.client}.get
    return node


async def asked(leader: Leader) -> None:
    async with asyncio.timeout(30):
        while not leader.asked:
            await asyncio.sleep(0)


async def test_the_leaders_result_is_passed_on() -> None:
    assert await write(follower(Leader(("ok", ("ok", False))))) is False
    with pytest.raises(Conflict, match="another one"):
        await write(follower(Leader(("ok", ("err", "conflict", "another one")))))


async def test_leaders_definite_failure_is_passed_on() -> None:
    leader = Leader(("err", "no_leader", "No cluster leader"))
    with pytest.raises(NoLeader):
        await write(follower(leader))
    assert len({request[2] for request in leader.asked}) == 1


async def test_leaders_unknown_outcome_is_passed_on() -> None:
    with pytest.raises(Timeout, match="may or may not have been done"):
        await write(follower(Leader(("err", "timeout", "lost"), ("err", "no_leader", "No cluster leader"))))


async def test_connection_lost_after_sending_is_unknown() -> None:
    leader = Leader(None)
    node = follower(leader)
    waiting = asyncio.ensure_future(write(node))
    await asked(leader)
    leader.lose()
    with pytest.raises(Timeout, match="may or may not have been done"):
        await waiting


async def test_connection_lost_before_sending_definitely_fails() -> None:
    leader = Leader(None)
    node = follower(leader)
    leader.lose()
    node.peer = lambda _: _Opened(leader.client)  # the connection is lost between the check and the call
    with pytest.raises(NoLeader):
        await write(node)
    assert leader.asked == []


class _Opened:
    open = True

    def __init__(self, client: RpcClient) -> None:
        self.call = client.call
        self.level = client.level


async def test_leader_change_before_the_response_is_unknown() -> None:
    leader = Leader(None)
    node = follower(leader)
    waiting = asyncio.ensure_future(write(node))
    await asked(leader)
    log_of(node).leader_id = None
    node.role_changed(False, None, 2)
    with pytest.raises(Timeout, match="may or may not have been done"):
        await waiting


async def test_forwarding_timeout_is_unknown() -> None:
    with pytest.raises(Timeout, match="may or may not have been done"):
        await write(follower(Leader(None)))


async def test_forwarded_write_continues_locally_after_election() -> None:
    leader = Leader(None)
    node = follower(leader)
    waiting = asyncio.ensure_future(write(node, hold_s=5))
    await asked(leader)
    log_of(node).is_leader = True
    log_of(node).leader_id = "me"
    node.role_changed(True, "me", 2)
    assert await waiting is True


async def test_read_barrier_asks_the_new_leader_without_waiting_for_the_old_one() -> None:
    silent = Leader(None)
    elected = Leader(("ok", 42))
    node = follower(silent)
    waiting = asyncio.ensure_future(node.barrier("default"))
    await asked(silent)
    node.peer = {"third": elected.client}.get
    log_of(node).leader_id = "third"
    node.role_changed(False, "third", 2)
    await waiting
    assert log_of(node).awaited_index == 42


async def test_read_barrier_fails_if_the_leader_does_not_respond(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rostra.server.node.forwarding.HOLD_S", 0.05)
    with pytest.raises(NoLeader):
        await follower(Leader(None)).barrier("default")


async def test_malformed_write_is_refused_before_waiting_for_a_leader() -> None:
    """If it were queued, retrying it with the other waiting writes would crash the server."""
    node = follower(Leader(None))
    log_of(node).leader_id = None
    with pytest.raises(BadRequest, match="must be a map"):
        await node.write(ORIGIN, "event.fire", "text")  # type: ignore[arg-type]


# -- what the leader decides before the log ---------------------------------------------------------------------------


async def _locked_and_lost(clock: Time, level: int = LEVEL) -> ServerNode:
    """A lock whose session has just ended, so that nobody may take it for a while."""
    node = server(clock=clock, level=level)
    for command in (
        Register("n1", "10.0.0.1"),
        CreateSession("gone", "n1", lock_delay_ms=15_000, node_checks=()),
        SetKey("lock", b"", acquire="gone"),
        DestroySession("gone"),
        CreateSession("next", "n1", node_checks=()),
    ):
        node.apply([encode_entry(command, cluster_id=CLUSTER, at_ms=node.wall_ms())])
    return node


async def test_lock_delay_blocks_acquisition() -> None:
    clock = Time()
    node = await _locked_and_lost(clock)
    assert await write(node, SetKey("lock", b"mine", acquire="next")) is False
    assert value_of(node, "lock") == b""
    clock.now += 25.1
    kind, args = encode_value(SetKey("lock", b"mine", acquire="next"))
    assert await node.write(("client", 8, 8), kind, args) is True


async def test_new_leader_grants_no_lock_until_it_knows_the_delays() -> None:
    node = await _locked_and_lost(Time())
    node.lock_timers.open("lock")  # the end of the session is in its log, and not applied yet
    log_of(node).is_established = False
    taking = asyncio.ensure_future(write(node, SetKey("lock", b"mine", acquire="next"), hold_s=5))
    await eventually(lambda: node.forwarder._waiting)
    assert not taking.done()
    node.lock_timers.close("lock", 18)
    log_of(node).is_established = True
    assert await taking is False


async def test_late_retry_cannot_undo_a_lock_delay_refusal() -> None:
    clock = Time()
    node = await _locked_and_lost(clock)
    acquire = SetKey("lock", b"mine", acquire="next")
    assert await write(node, acquire) is False
    clock.now += 15.1
    assert await write(node, acquire) is False, "the same write, once more: its answer holds"
    assert value_of(node, "lock") == b""


async def test_leader_accepts_only_bootstrap_until_bootstrapped() -> None:
    node = ServerNode(node_id="me", name="s1", datacenter="dc1", spawn=asyncio.ensure_future)
    node.cluster_id = CLUSTER
    node.raft = Log(node)  # type: ignore[assignment]
    with pytest.raises(NoLeader):
        await write(node)
    await node.own_write(Bootstrap(CLUSTER, (), "dc1", "", ""))
    assert await write(node) is True


async def test_unauthorized_command_is_refused_before_the_log() -> None:
    node = server(authorize=lambda caller: Only("b") if caller.token == "secret" else EVERYTHING)
    with pytest.raises(Denied, match=r"^Permission denied: provided token lacks permission 'key:write' on \"a\""):
        await write(node, SetKey("a", b"1"), caller=Caller("secret"))
    assert log_of(node).proposed == []
    assert await write(node, SetKey("a", b"1"), caller=ANONYMOUS) is True
    assert await node.own_write(SetKey("a", b"2")) is True


async def test_session_destroy_is_authorized_by_the_sessions_node() -> None:
    node = server(authorize=lambda caller: Only("b"))
    for name in ("a1", "b1"):
        await node.own_write(Register(name, "127.0.0.1"))
        await node.own_write(CreateSession(f"of-{name}", name, node_checks=()))
    with pytest.raises(Denied):
        await write(node, DestroySession("of-a1"), caller=ANONYMOUS)
    assert await write(node, DestroySession("of-b1"), caller=ANONYMOUS) is True
    assert list(node.store.tables.sessions.rows) == ["of-a1"]


async def test_forwarded_write_names_its_caller() -> None:
    leader = Leader(("ok", ("ok", True)))
    node = follower(leader)
    await write(node, caller=Caller("secret", "00-1-2-01"))
    await node.own_write(ONCE)
    told = [request[7:] for request in leader.asked]
    assert told == [({"token": "secret", "trace": "00-1-2-01"},), (None,)]


async def test_unknown_log_entry_stops_the_server_with_one_message(
    capsys: pytest.CaptureFixture[str],
) -> None:
    node = server()
    ended: list[bool] = []
    node.on_outdated = lambda: ended.append(True)
    with pytest.raises(UnknownEntry):
        node.apply([encode_entry(RaiseLevel(LEVEL + 1), cluster_id=CLUSTER)])
    (line,) = capsys.readouterr().err.splitlines()
    assert "this version is too old for its Raft log" in line
    assert f"the cluster is at level {LEVEL + 1}, this version knows {LEVEL}" in line
    assert ended == [True]


@pytest.mark.parametrize("level", range(FIRST_LEVEL, OLDEST_LEVEL))
async def test_writes_wait_until_the_leader_has_raised_an_old_level_once(level: int) -> None:
    held: list[tuple[Outcome, bytes]] = []
    node = server(lambda log, outcome, entry: held.append((outcome, entry)), applies, level=level)
    writes = asyncio.gather(write(node, hold_s=30), node.own_write(SetKey("own", b"1"), hold_s=30))
    await eventually(lambda: len(node.forwarder._waiting) == 2)
    assert len(log_of(node).proposed) == 1

    applies(log_of(node), *held[0])
    assert node.tables.level == OLDEST_LEVEL
    assert await writes == [True, True]
    assert len(log_of(node).proposed) == 3


async def test_leader_repeats_a_first_raise_that_was_lost() -> None:
    node = server(fails(Timeout("lost")), applies, level=OLDEST_LEVEL - 1)
    assert await write(node, hold_s=30) is True
    assert node.tables.level == OLDEST_LEVEL


async def test_command_above_the_feature_level_is_refused_before_the_log() -> None:
    node = server(level=OLDEST_LEVEL)
    with pytest.raises(Conflict, match=r"^lock\.take-all needs level 12, this cluster is at 11: "):
        await write(node, TakeAllLocks())
    assert log_of(node).proposed == []
    node.apply([encode_entry(RaiseLevel(12), cluster_id=CLUSTER)])
    await write(node, TakeAllLocks())
    assert len(log_of(node).proposed) == 1


async def test_command_is_not_forwarded_to_a_leader_that_lacks_it() -> None:
    leader = Leader(("ok", ("ok", True)))
    node = follower(leader)
    leader.client.level = OLDEST_LEVEL
    with pytest.raises(Conflict, match=r"^lock\.take-all needs level 12"):
        await write(node, TakeAllLocks())
    assert leader.asked == []


def test_no_row_can_have_the_version_that_means_never() -> None:
    assert pack(NEVER)
    assert NEVER > 1 << 62


# -- snapshots --------------------------------------------------------------------------------------------------------


class Watcher:
    """A fake stream to an agent, which assembles the rows as the agent would."""

    def __init__(self) -> None:
        self.connection = self
        self.chunks_untaken = 0
        self.streams: dict[int, ServedStream] = {}
        self.view: dict[Any, Any] = {}
        self.chunks: list[tuple[int, int]] = []  # flags and index
        self.stream = ServedStream(self, 1)  # type: ignore[arg-type]

    def send(self, payload: bytes) -> None:
        _, _, flags, index, _, rows, removed = unpack(payload)
        self.stream.credit = 8
        self.chunks.append((flags, index))
        if flags & FULL:
            self.view.clear()
        self.view.update(rows)
        for key in removed:
            self.view.pop(key, None)

    async def has(self, chunks: int) -> None:
        async with asyncio.timeout(30):
            while len(self.chunks) < chunks or not self.chunks[-1][0] & (DONE | END):
                await asyncio.sleep(0)


def install(source: ServerNode, target: ServerNode) -> None:
    loader = target.loader()
    for chunk in source.capture():
        if chunk is not None:
            loader.feed(chunk)
    loader.finish()()


async def test_installed_snapshot_sends_watches_the_difference() -> None:
    ahead = server()
    behind = server()
    for command in (SetKey("k/a", b"1"), SetKey("k/b", b"1"), SetKey("k/c", b"1")):
        for node in (ahead, behind):
            node.apply([encode_entry(command, cluster_id=CLUSTER)])
    changed = Watcher()
    same = Watcher()
    fresh = Watcher()
    behind.watches.subscribe(ListKeys("k/"), changed.stream, EVERYTHING)
    behind.watches.subscribe(GetKey("k/c"), same.stream, EVERYTHING)
    await changed.has(1)
    await same.has(1)
    later: tuple[Any, ...] = (SetKey("k/a", b"2"), DeleteKey("k/b"), SetKey("k/d", b"4"), SetKey("other", b""))
    for each in later:
        ahead.apply([encode_entry(each, cluster_id=CLUSTER)])
    install(ahead, behind)
    await changed.has(2)
    truth = ahead.store.evaluate(ListKeys("k/"))
    assert {key: row[1] for key, row in changed.view.items()} == {"k/a": b"2", "k/c": b"1", "k/d": b"4"}
    assert changed.chunks[-1] == (DONE, truth.index)
    assert len(same.chunks) == 1, "nothing of it has changed"
    behind.watches.subscribe(ListKeys("k/"), fresh.stream, EVERYTHING)
    await fresh.has(1)
    assert fresh.chunks[-1][1] == truth.index
    assert fresh.view == changed.view
    behind.apply([encode_entry(SetKey("k/c", b"5"), cluster_id=CLUSTER)])
    ahead.apply([encode_entry(SetKey("k/c", b"5"), cluster_id=CLUSTER)])
    await same.has(2)
    assert same.chunks[-1] == (DONE, ahead.store.evaluate(GetKey("k/c")).index)


async def test_snapshot_during_a_first_result_yields_the_new_state() -> None:
    ahead = server()
    behind = server()
    for i in range(500):
        behind.apply([encode_entry(SetKey(f"k/{i:03}", b"old"), cluster_id=CLUSTER)])
    for i in range(700):
        ahead.apply([encode_entry(SetKey(f"k/{i * 2:03}", b"new"), cluster_id=CLUSTER)])
    watcher = Watcher()
    behind.watches.subscribe(ListKeys("k/"), watcher.stream, EVERYTHING)
    for _ in range(2):
        await asyncio.sleep(0)
    install(ahead, behind)
    async with asyncio.timeout(30):
        while {row[1] for row in watcher.view.values()} != {b"new"} or len(watcher.view) != 700:
            await asyncio.sleep(0)


async def test_snapshot_restarts_closed_locks_in_full_whatever_the_wall_clock_says() -> None:
    clock = Time()
    ahead = await _locked_and_lost(clock)
    behind = server(clock=clock, wall=lambda: 1_800_000_000.0)
    clock.now += 3
    install(ahead, behind)
    assert behind.lock_timers.running() == {"lock": 25}


async def test_snapshot_restarts_session_ttls_and_estimates_lock_delays_without_a_row() -> None:
    clock = Time()
    ahead = await _locked_and_lost(clock, level=10)
    behind = server(clock=clock, wall=lambda: 1_700_000_003.5)
    behind.lock_timers.close("another", 15)
    behind.session_seen["nobody"] = 1.0
    store = behind.store
    barrier = behind.store.invalidated_since(behind.store.index)
    clock.now += 3
    install(ahead, behind)
    assert behind.session_seen == {"next": clock.now}
    assert behind.lock_timers.running() == {"lock": 12}
    assert behind.store is store
    assert store.hash() == ahead.store.hash()
    assert store.cluster_id == CLUSTER
    assert barrier == frozenset()
    assert store.invalidated_since(store.index - 1) is None
    assert store.invalidated_since(store.index) == frozenset()


async def test_deduplication_survives_a_snapshot() -> None:
    ahead = server()
    behind = server()
    assert await write(ahead) is True
    install(ahead, behind)
    assert await write(behind) is True  # as the first time; applied again, compare-and-set would answer False
    assert log_of(behind).proposed


async def test_entries_use_the_injected_clock() -> None:
    node = server()
    await write(node)
    (entry,) = log_of(node).proposed
    assert unpack(entry)[3] == 1_700_000_000_500


# -- waiting for an index ---------------------------------------------------------------------------------------------


async def test_index_waiters_wake_only_at_their_index() -> None:
    node = server()
    index = node.store.index
    waiting = [asyncio.ensure_future(node.at_least(index + ahead)) for ahead in (1, 2, 2, 1_000_000)]
    await asyncio.sleep(0)
    apply_one(node, SetKey("a", b"1"))
    await asyncio.wait(waiting, return_when=asyncio.FIRST_COMPLETED)
    assert [w.done() for w in waiting] == [True, False, False, False]
    apply_one(node, SetKey("a", b"2"))
    await asyncio.wait(waiting[:3])
    waiting[3].cancel()
    await asyncio.wait(waiting)
    assert not node._ahead
    with pytest.raises(Timeout, match="this server is at index"):
        await node.at_least(index + 100, timeout_s=0.01)
    assert not node._ahead


def apply_one(node: ServerNode, command: Any) -> None:
    node.apply([encode_entry(command, cluster_id=CLUSTER)])
