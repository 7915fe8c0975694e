"""Whatever takes a lock from its holder closes it, unless it is a release or a deletion."""

import random
from typing import Any

import pytest

from rostra.server.state.discovery.catalog import SERF_HEALTH, Deregister, Register
from rostra.server.state.engine.effects import LockClosed
from rostra.server.state.key_value.kv import DeleteKey, DeleteTree, SetKey
from rostra.server.state.key_value.lock import CloseAllLocks, OpenLocks
from rostra.server.state.key_value.session import CreateSession, DestroySession, ExpireSession
from rostra.server.state.key_value.txn import transact
from rostra.server.state.membership.cluster import BindNode, ForgetNode, RaiseLevel, SetMemberStatus
from rostra.server.state.membership.departure import RecordUsage, RemoveMember
from rostra.server.state.membership.failure import EndFailedSessions, FailNode, serf_health
from rostra.server.state.transfer.restore import ReplaceState
from rostra.wire.conventions.lock_timing import LOCK_DELAY_DEFAULT_MS, OVERRUN_S, WIND_DOWN_S, lease_s
from tests.support.state.log import Log
from tests.support.state.restore import dump, replace, stage

TIMEOUTS_MS = {"usual": 0, "patient": 60_000}
KEYS = ("job/a", "job/b")


def join(log: Log, node: str) -> None:
    log.apply(BindNode(node, node, "client", "10.0.0.2"))
    log.apply(RecordUsage(node, node, session_failure_timeout_ms=TIMEOUTS_MS[node]))
    log.apply(Register(node, "10.0.0.2", checks=(serf_health(True), {"id": "app", "status": "passing"})))


def holders(log: Log) -> dict[str, Any]:
    tables = log.store.tables
    return {key: tables.sessions.rows[row.session] for key, row in tables.kv.rows.items() if row.session}


def hold(log: Log, session: str, node: str = "usual") -> None:
    log.do(CreateSession(session, node))
    assert log.do(SetKey("job/a", b"", acquire=session))


def open_all(log: Log) -> None:
    log.do(OpenLocks(tuple((row.key, row.modify_index) for row in log.store.tables.closed_locks.rows.values())))


def draw_loss(rng: random.Random, log: Log, snapshots: list[list[bytes]]) -> Any:
    """Return a command that may take a lock, after applying what it needs."""
    node = rng.choice(sorted(TIMEOUTS_MS))
    session = rng.choice([one.id for one in holders(log).values()] or ["none"])
    match rng.randrange(6):
        case 0:
            chunks = rng.choice(snapshots)
            stage(log, chunks)
            return ReplaceState("u1", len(chunks))
        case 1:
            log.apply(FailNode(node))
            check = log.store.tables.checks.get((node, SERF_HEALTH))
            ids = tuple(log.store.tables.sessions_on.get(node, ()))
            return EndFailedSessions(node, check.modify_index if check else 0, ids)
        case 2:
            log.apply(SetMemberStatus(node, "failed"))
            return rng.choice((RemoveMember(node, node), ForgetNode(node), BindNode(node, "new", "client", "10.0.0.3")))
    return rng.choice(
        (
            DestroySession(session),
            ExpireSession(session, 1 << 40),
            Deregister(node),
            Deregister(node, check_id="app"),
            Register(node, "10.0.0.2", checks=({"id": "app", "status": "critical"},)),
            transact([Deregister(node)]),
            SetKey(rng.choice(KEYS), b"", release=session),
            DeleteKey(rng.choice(KEYS)),
            DeleteTree("job/"),
        )
    )


def acquire_some(rng: random.Random, log: Log, session: str) -> None:
    node = rng.choice(sorted(TIMEOUTS_MS))
    member = log.store.tables.members.get(node)
    if member is not None and member.key_hash != node:
        log.do(ForgetNode(node))
    join(log, node)
    delay_ms = rng.choice((0, 1000, 15_000, 15_000, 40_000))
    behavior = rng.choice(("release", "delete"))
    log.do(CreateSession(session, node, "", delay_ms, behavior, node_checks=(SERF_HEALTH, "app")))
    log.do(SetKey(rng.choice(KEYS), b"", acquire=session))


@pytest.mark.parametrize("seed", range(20))
def test_every_loss_closes_the_lock_until_its_holder_has_stopped(log: Log, seed: int) -> None:
    rng = random.Random(seed)
    snapshots = [dump(log.store)]
    losses = 0
    for step in range(50):
        acquire_some(rng, log, f"session-{step}")
        if rng.random() < 0.2:
            snapshots.append(dump(log.store))
        command = draw_loss(rng, log, snapshots)
        before = holders(log)
        closed_before = set(log.store.tables.closed_locks.rows)

        log.apply(command)

        after = holders(log)
        closed = log.store.tables.closed_locks.rows
        timers = {effect.key: effect.closed_ms for effect in sorted(log.effects(LockClosed), key=lambda e: e.closed_ms)}
        assert closed.keys() >= closed_before
        for key, holder in before.items():
            if (key in after and after[key].id == holder.id) or isinstance(command, SetKey | DeleteKey | DeleteTree):
                assert key not in timers
            elif holder.lock_delay_ms < LOCK_DELAY_DEFAULT_MS:
                assert timers.get(key, 0) >= holder.lock_delay_ms
            else:
                losses += 1
                timeout_s = TIMEOUTS_MS[holder.node] / 1000
                assert timers[key] / 1000 >= lease_s(timeout_s) + OVERRUN_S + WIND_DOWN_S, command
                assert closed[key].closed_ms >= timers[key]
                assert key not in after
        if rng.random() < 0.7:
            open_all(log)
    assert losses


@pytest.fixture
def joined(log: Log) -> Log:
    for node in TIMEOUTS_MS:
        join(log, node)
    log.do(CreateSession("next", "usual"))
    return log


def test_acquisition_that_follows_the_loss_in_the_raft_log_fails(joined: Log) -> None:
    hold(joined, "first")
    joined.do(DestroySession("first"))
    assert joined.do(SetKey("job/a", b"", acquire="next")) is False
    open_all(joined)
    assert joined.do(SetKey("job/a", b"", acquire="next")) is True


def test_late_opening_spares_a_lock_that_was_closed_again(joined: Log) -> None:
    hold(joined, "first")
    joined.do(DestroySession("first"))
    late = OpenLocks((("job/a", joined.store.index),))
    joined.do(late)
    hold(joined, "second")
    joined.do(DestroySession("second"))
    joined.do(late)
    assert joined.do(SetKey("job/a", b"", acquire="next")) is False


def test_closing_all_locks_spares_their_holders(joined: Log) -> None:
    hold(joined, "first")
    joined.do(CloseAllLocks(18_000))
    assert joined.do(SetKey("job/a", b"new", acquire="first")) is True
    assert joined.do(SetKey("job/b", b"", acquire="next")) is False


def test_restore_keeps_a_holder_that_is_still_the_same(joined: Log) -> None:
    hold(joined, "first")
    replace(joined, dump(joined.store))
    assert holders(joined)["job/a"].id == "first"
    assert not joined.store.tables.closed_locks.rows


def test_restore_gives_no_closed_lock_back_to_an_earlier_holder(joined: Log) -> None:
    hold(joined, "first")
    snapshot = dump(joined.store)
    joined.do(SetKey("job/a", b"", release="first"))
    hold(joined, "second")
    joined.do(DestroySession("second"))
    replace(joined, snapshot)
    assert holders(joined) == {}


def test_restore_keeps_the_sessions_of_a_failed_node(joined: Log) -> None:
    hold(joined, "first", "patient")
    snapshot = dump(joined.store)
    joined.do(FailNode("patient"))
    replace(joined, snapshot)
    assert holders(joined)["job/a"].id == "first"


def test_lower_feature_level_starts_the_same_timers_and_stores_nothing(early_log: Log) -> None:
    log = early_log
    log.do(RaiseLevel(10))
    join(log, "patient")
    snapshot = dump(log.store)
    hold(log, "first", "patient")
    replace(log, snapshot)
    assert log.effects(LockClosed) == [LockClosed("job/a", 75_000, "patient")]
    assert not log.store.tables.closed_locks.rows


def test_level_11_stores_the_same_rows_as_its_release_and_starts_the_longer_timer(early_log: Log) -> None:
    log = early_log
    log.do(RaiseLevel(11))
    join(log, "usual")
    hold(log, "first")
    snapshot = dump(log.store)
    log.do(DestroySession("first"))
    assert log.effects(LockClosed) == [LockClosed("job/a", 25_000, "usual")]
    assert log.store.tables.closed_locks.rows["job/a"].closed_ms == 18_000
    replace(log, snapshot)
    assert holders(log)["job/a"].id == "first"
