"""A closed lock or slot gains no holder: not by a write, a restore, a recovery or a rollback."""

import json
import random

import pytest

from rostra.server.state.discovery.catalog import Register
from rostra.server.state.key_value.kv import DeleteKey, SetKey
from rostra.server.state.key_value.lock import CloseAllLocks, OpenLocks, is_semaphore_in_use
from rostra.server.state.key_value.semaphore import parse_semaphore
from rostra.server.state.key_value.session import CreateSession, DestroySession, TakeAllLocks
from rostra.server.state.key_value.txn import transact
from rostra.wire.conventions.semaphore import SEMAPHORE_FLAGS
from tests.support.state.log import Log
from tests.support.state.restore import dump, replace

LOCK = "job"
SEMAPHORE = "pool/.lock"
LIMIT = 2
SESSIONS = ("a", "b", "c", "d")


@pytest.fixture
def log(log: Log) -> Log:
    log.do(Register("n1", "10.0.0.1"))
    for session in SESSIONS:
        contend(log, session)
    return log


def contend(log: Log, session: str) -> None:
    log.apply(CreateSession(session, "n1", behavior="delete" if session < "c" else "release", node_checks=()))
    log.do(SetKey(f"pool/{session}", b"", SEMAPHORE_FLAGS, acquire=session))


def holder_of(log: Log, key: str) -> str:
    row = log.store.tables.kv.get(key)
    return row.session if row else ""


def listed(log: Log) -> set[str]:
    row = log.store.tables.kv.get(SEMAPHORE)
    return set(json.loads(row.value)["Holders"]) if row else set()


def slot_holders(log: Log) -> set[str]:
    return {session for session in listed(log) if holder_of(log, f"pool/{session}") == session}


def holders_write(log: Log, holders: set[str]) -> SetKey:
    row = log.store.tables.kv.get(SEMAPHORE)
    value = json.dumps({"Limit": LIMIT, "Holders": dict.fromkeys(sorted(holders), True)}).encode()
    return SetKey(SEMAPHORE, value, SEMAPHORE_FLAGS, cas=row.modify_index if row else 0)


def take_slot(log: Log, session: str) -> bool:
    """Try once, as Consul's client does."""
    holders = slot_holders(log)
    return len(holders) < LIMIT and log.do(holders_write(log, holders | {session}))


def open_all(log: Log) -> None:
    log.do(OpenLocks(tuple((row.key, row.modify_index) for row in log.store.tables.closed_locks.rows.values())))


def recover(log: Log, lost_entries: int = 0) -> None:
    del log.entries[len(log.entries) - lost_entries :]
    log.store = log.replayed()
    log.do(CloseAllLocks(25_000))
    log.do(TakeAllLocks())


def act(rng: random.Random, log: Log, snapshots: list[list[bytes]]) -> str:
    """Do something as a client or an operator. Return "lock", "slot" or "all" if such programs have stopped."""
    session = rng.choice(SESSIONS)
    contend(log, session)
    match rng.choice(("lock", "slot", "slot", "release", "leave", "destroy", "save", "restore", "recover", "wait")):
        case "lock":
            log.do(SetKey(LOCK, b"", acquire=session))
        case "slot":
            take_slot(log, session)
        case "release":
            log.apply(SetKey(LOCK, b"", release=holder_of(log, LOCK)))
            return "lock"
        case "leave":
            assert log.do(holders_write(log, listed(log) - {session}))
            return "slot"
        case "destroy":
            log.do(DestroySession(session))
        case "save":
            snapshots.append(dump(log.store))
        case "restore":
            replace(log, rng.choice(snapshots))
        case "recover" if rng.random() < 0.3:
            recover(log, rng.randrange(len(log.entries) // 2))
        case "wait":
            open_all(log)
            return "all"
    return ""


@pytest.mark.parametrize("seed", range(12))
def test_no_more_programs_run_than_a_lock_or_semaphore_admits(log: Log, seed: int) -> None:
    rng = random.Random(seed)
    snapshots = [dump(log.store)]
    stopping: dict[str, set[str]] = {"lock": set(), "slot": set()}
    before: dict[str, set[str]] = {"lock": set(), "slot": set()}
    for _ in range(120):
        stopped = act(rng, log, snapshots)

        after = {"lock": {holder_of(log, LOCK)} - {""}, "slot": slot_holders(log)}
        for kind, limit in (("lock", 1), ("slot", LIMIT)):
            if stopped == "all":
                stopping[kind].clear()
            elif stopped != kind:
                stopping[kind] |= before[kind] - after[kind]
            assert len(after[kind] | stopping[kind]) <= limit or after[kind] <= before[kind]
        before = after


@pytest.mark.parametrize("restores", range(1, 5))
def test_repeated_restores_give_a_closed_lock_to_nobody(log: Log, restores: int) -> None:
    log.do(SetKey(LOCK, b"", acquire="c"))
    snapshot = dump(log.store)
    log.do(SetKey(LOCK, b"", release="c"))
    log.do(SetKey(LOCK, b"", acquire="d"))
    for _ in range(restores):
        replace(log, snapshot)
    assert not holder_of(log, LOCK)


def test_restore_gives_no_lock_back_while_all_are_closed(log: Log) -> None:
    log.do(SetKey(LOCK, b"", acquire="c"))
    snapshot = dump(log.store)
    recover(log)
    log.do(OpenLocks(((LOCK, log.store.index),)))
    replace(log, snapshot)
    assert not holder_of(log, LOCK)


def test_restore_gives_no_lock_back_during_a_short_lock_delay(log: Log) -> None:
    log.do(SetKey(LOCK, b"", acquire="c"))
    snapshot = dump(log.store)
    log.do(SetKey(LOCK, b"", release="c"))
    log.do(CreateSession("brief", "n1", lock_delay_ms=5000, node_checks=()))
    log.do(SetKey(LOCK, b"", acquire="brief"))
    replace(log, snapshot)
    assert not holder_of(log, LOCK)


def test_restore_gives_an_open_lock_and_slot_back(log: Log) -> None:
    log.do(SetKey(LOCK, b"", acquire="c"))
    take_slot(log, "a")
    snapshot = dump(log.store)
    log.do(SetKey(LOCK, b"", release="c"))
    log.do(holders_write(log, set()))
    replace(log, snapshot)
    assert holder_of(log, LOCK) == "c"
    assert slot_holders(log) == {"a"}


def test_restore_ends_only_the_sessions_that_lose_a_lock(log: Log) -> None:
    log.do(SetKey("unchanged", b"", acquire="c"))
    snapshot = dump(log.store)
    log.do(SetKey(LOCK, b"", acquire="d"))
    take_slot(log, "a")
    replace(log, snapshot)
    assert log.store.tables.sessions.rows.keys() == {"b", "c"}
    assert holder_of(log, "unchanged") == "c"


@pytest.mark.parametrize("seed", range(12))
def test_session_of_a_lost_lock_does_not_exist_until_its_holder_has_stopped(log: Log, seed: int) -> None:
    """A holder that watches only its session may miss a short absence of it."""
    rng = random.Random(seed)
    snapshots = [dump(log.store)]
    stopping: set[str] = set()
    running = ""
    for step in range(150):
        session = rng.choice(sorted(log.store.tables.sessions.rows) or ["none"])
        match rng.choice(("create", "lock", "lock", "destroy", "save", "restore", "restore", "recover", "wait")):
            case "create":
                log.do(CreateSession(f"s{step}", "n1", node_checks=()))
            case "lock":
                log.apply(SetKey(LOCK, b"", release=running or "none"))
                log.apply(SetKey(LOCK, b"", acquire=session))
                running = ""
            case "destroy":
                log.do(DestroySession(running or session))
            case "save":
                snapshots.append(dump(log.store))
            case "restore":
                replace(log, rng.choice(snapshots[-4:]))
            case "recover" if rng.random() < 0.2:
                recover(log, rng.randrange(3))
            case "wait":
                open_all(log)
                stopping.clear()
        stopping |= {running} - {holder_of(log, LOCK)}
        running = holder_of(log, LOCK)
        assert stopping.isdisjoint(log.store.tables.sessions.rows)


def test_repeated_restores_do_not_bring_back_the_session_of_a_closed_lock(log: Log) -> None:
    log.do(SetKey(LOCK, b"", acquire="c"))
    snapshot = dump(log.store)
    log.do(SetKey(LOCK, b"", release="c"))
    log.do(SetKey(LOCK, b"", acquire="d"))
    log.do(DestroySession("d"))
    for _ in range(3):
        replace(log, snapshot)
        assert log.store.tables.sessions.rows.keys() == {"a", "b"}


def test_recovery_ends_all_sessions_and_keeps_values(log: Log) -> None:
    log.do(SetKey(LOCK, b"kept", acquire="c"))
    take_slot(log, "a")
    log.do(SetKey("lost", b"", acquire="d"))
    recover(log, lost_entries=1)
    assert not log.store.tables.sessions.rows
    assert log.store.tables.kv.rows[LOCK].value == b"kept"
    log.do(CreateSession("c", "n1", node_checks=()))
    contend(log, "e")
    assert log.do(SetKey(LOCK, b"", acquire="c")) is False
    assert not take_slot(log, "e")
    open_all(log)
    assert log.do(SetKey(LOCK, b"", acquire="c")) is True
    assert take_slot(log, "e")
    assert slot_holders(log) == {"e"}


def test_lost_slot_stays_closed_although_its_semaphore_is_deleted(log: Log) -> None:
    take_slot(log, "a")
    log.do(DestroySession("a"))
    log.do(DeleteKey(SEMAPHORE))
    assert is_semaphore_in_use(log.store.tables, SEMAPHORE)
    assert take_slot(log, "b")
    assert not take_slot(log, "c")
    assert log.do(transact([holders_write(log, {"b", "c"})]))[0]
    open_all(log)
    assert take_slot(log, "c")


def test_orderly_release_and_lost_contender_close_no_slot(log: Log) -> None:
    take_slot(log, "a")
    take_slot(log, "b")
    log.do(holders_write(log, {"b"}))
    log.do(DestroySession("a"))
    log.do(DestroySession("d"))
    assert take_slot(log, "c")


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (b'{"Limit": 2, "Holders": ["a"]}', (2, {"a"})),
        (b'{"Limit": 2, "Holders": null}', (2, set())),
        (b'{"Limit": "2", "Holders": {}}', None),
        (b'{"Limit": 2, "Holders": {"\xff": true}}', None),
        (b'{"Limit": 2, "Holders": {}, "x": ' + b"[" * 5000, None),
        (b"", None),
    ],
    ids=["list", "null", "wrong type", "not text", "deep", "empty"],
)
def test_value_of_a_semaphore_is_recognized(value: bytes, expected: object) -> None:
    assert parse_semaphore(value) == expected
