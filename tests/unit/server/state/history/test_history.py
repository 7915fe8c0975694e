"""The history against a model that keeps every state, through snapshots, restores, pruning and retries."""

import random
from collections import Counter
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from rostra.server.state.access.acl import BeginAcls, SetPolicy
from rostra.server.state.history import commands, rollback
from rostra.server.state.history.commands import (
    BeginHistory,
    DisableHistory,
    EnableHistory,
    PruneHistory,
    PurgeVersions,
    SetHistoryLimits,
)
from rostra.server.state.history.modify_indexes import rewritten_versions
from rostra.server.state.history.points import Point, check_gaps, check_reach
from rostra.server.state.history.queries import Reach, TreeAt, Versions
from rostra.server.state.history.restoring import GAPS_MAX
from rostra.server.state.history.rollback import RollbackKey, RollbackTree
from rostra.server.state.history.versions import KV, POLICY, ROW_BYTES
from rostra.server.state.key_value.kv import ListKeys, SetKey
from rostra.server.state.key_value.session import CreateSession, DestroySession
from rostra.server.state.key_value.txn import transact
from rostra.server.state.mesh.intention import DeleteIntention, SetIntention
from rostra.server.state.mesh.peer_intention import DeletePeerIntention, SetPeerIntention
from rostra.server.state.transfer.restore import RaiseIndex
from rostra.wire.errors import BadRequest, Conflict
from tests.support.state.history import KEYS, restore, saved, some_write
from tests.support.state.log import Log, loaded

SESSION = "aaaaaaaa-0000-4000-8000-000000000001"
Tree = dict[str, tuple[bytes, int]]


@pytest.fixture(autouse=True)
def small_parts(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(commands, "PART_ROWS", 2)
    monkeypatch.setattr(rollback, "PART_ROWS", 2)
    monkeypatch.setattr(rollback, "_PART_KEYS", 2)


def tree(log: Log, prefix: str = "app/") -> Tree:
    return {key: (row.value, row.flags) for key, row in log.ask(ListKeys(prefix)).items()}


def tree_at(log: Log, point: Point) -> Tree | None:
    """Return None if the history does not have the tree."""
    reach = log.ask(Reach(KV, "app/"))[""]
    try:
        check_reach("app/", reach.scope, point)
        check_gaps(reach.gaps, point)
    except Conflict:
        return None
    rows = log.ask(TreeAt("app/", *point))
    return (
        None
        if any(row.problem for row in rows.values())
        else {key: (row.value, row.flags) for key, row in rows.items()}
    )


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(16))
def test_reads_and_rollbacks_give_exactly_the_earlier_state(log: Log, seed: int) -> None:
    chance = random.Random(seed)
    forgets = seed % 4 > 0
    log.do(SetKey("app/a", b"older than the history"))
    log.do(SetHistoryLimits(versions=6 if forgets else 1000))
    log.do(EnableHistory("app/"), at_ms=1)
    states = {Point(log.store.index): tree(log)}
    snapshots = [saved(log)]
    outcomes: Counter[bool] = Counter()
    for now in range(2, 100):
        draw = chance.random()
        if draw < 0.2:
            point = chance.choice(list(states)[-20:])
            is_retained = tree_at(log, point) is not None
            before = tree(log)
            outside = tree(log, "secret")
            result = log.apply(RollbackTree("app/", *point), client=("client", now, now), at_ms=now).result
            assert (result[0] == "ok") == is_retained
            assert log.apply(RollbackTree("app/", *point), client=("client", now, now)).result == result
            assert tree(log) == (states[point] if is_retained else before)
            assert tree(log, "secret") == outside
            if is_retained:
                assert tree_at(log, Point(log.store.index - 1)) == before
        elif draw < 0.25:
            point = chance.choice(list(states))
            if log.apply(RollbackKey("app/a", *point), at_ms=now).result[0] == "ok":
                assert tree(log).get("app/a") == states[point].get("app/a")
        elif draw < 0.3:
            log.store = loaded(log.store.capture())
            snapshots.append(saved(log))
        elif draw < 0.34 and forgets:
            restore(log, chance.choice(snapshots), at_ms=now)
        elif draw < 0.4 and forgets:
            prune = PruneHistory(KV, now - chance.randrange(40), chance.randrange(30) * ROW_BYTES)
            log.do(chance.choice([prune, prune, PurgeVersions(KV, "app/sub/", is_prefix=True)]))
        elif draw < 0.45:
            log.apply(chance.choice([EnableHistory("app/sub/"), DisableHistory("app/sub/"), RaiseIndex(9)]), at_ms=now)
        else:
            log.do(transact([some_write(chance) for _ in range(3)]) if draw < 0.6 else some_write(chance), at_ms=now)
        states[Point(log.store.index)] = states[Point(at_ms=now)] = tree(log)
        for point in list(states)[-2 if now % 10 else 0 :]:
            found = tree_at(log, point)
            assert found in (None, states[point]), point
            outcomes[found is not None] += 1
    assert outcomes[True] > 200
    assert bool(outcomes[False]) == forgets
    assert "secret" not in log.store.tables.versions[KV].of_name
    replayed = log.replayed()
    assert replayed.hash() == log.store.hash()
    assert replayed.history == log.store.history
    assert replayed.tables.versions == loaded(log.store.capture()).tables.versions


def test_lock_adds_no_version_and_refuses_the_whole_rollback(log: Log) -> None:
    log.register("n1")
    log.do(CreateSession(SESSION, "n1", behavior="delete", node_checks=()))
    log.do(EnableHistory("app/"))
    empty = log.store.index
    log.do(transact([SetKey(key, b"1") for key in KEYS]))
    log.do(SetKey("app/sub/e", b"1", acquire=SESSION))
    full = tree(log)
    with pytest.raises(Conflict, match=f"'app/sub/e' is locked by session {SESSION}"):
        log.do(RollbackTree("app/", empty))
    assert tree(log) == full
    log.do(DestroySession(SESSION))
    assert [row.action for row in log.ask(Versions(KV, "app/sub/e")).values()] == ["existing", "created", "deleted"]
    log.do(RollbackTree("app/", log.store.index - 1))
    assert tree(log) == full
    assert not log.store.tables.locks_of


def test_purged_and_disabled_values_leave_the_snapshot(log: Log) -> None:
    log.do(EnableHistory("app/"))
    for value in (b"leaked", b"harmless", b"current"):
        log.do(transact([SetKey(key, value) for key in KEYS]))
    assert log.do(PurgeVersions(KV, "app/", is_prefix=True, version=log.store.index - 2)) == 5
    assert b"leaked" not in saved(log)
    assert b"harmless" in saved(log)
    log.do(DisableHistory("app/"))
    assert b"harmless" not in saved(log)
    assert log.store.tables.versions[KV].size_bytes == 0


@pytest.mark.parametrize(("keep", "names"), [((), ["old", "saved"]), (("acl",), ["old", "saved", "later"])])
def test_history_of_policies_begins_with_existing_data_and_follows_a_restore(
    log: Log, keep: tuple[str, ...], names: list[str]
) -> None:
    log.do(BeginAcls("00"))
    log.do(SetPolicy("p", {"name": "old"}))
    assert b"history-" not in saved(log)
    log.do(BeginHistory())
    log.do(SetPolicy("p", {"name": "saved"}, exists=True))
    snapshot = saved(log)
    log.do(SetPolicy("p", {"name": "later"}, exists=True))
    restore(log, snapshot, keep)
    assert [row.title for row in log.ask(Versions(POLICY, "p")).values()] == names
    assert bool(log.store.tables.gaps_of(POLICY)) == (not keep)


def test_version_from_after_its_snapshot_is_refused(log: Log) -> None:
    log.do(EnableHistory(""))
    log.do(SetKey("a", b"1"))
    table = log.store.tables.versions[KV].table
    ((key, row),) = table.rows.items()
    table.put(key, row._replace(until_index=999))
    with pytest.raises(BadRequest, match="history-kv"):
        restore(log, saved(log))


def test_gaps_are_limited(log: Log) -> None:
    log.do(EnableHistory("app/"))
    first = log.store.index
    for _ in range(GAPS_MAX + 2):
        restore(log, saved(log))
    assert len(log.store.tables.gaps_of(KV)) == GAPS_MAX
    assert tree_at(log, Point(first + 1)) is None


@pytest.mark.parametrize(
    ("write", "delete"),
    [
        (SetIntention("web", "db", "allow"), DeleteIntention("web", "db")),
        (
            SetPeerIntention("db", {"Name": "web", "Peer": "east", "Action": "allow"}),
            DeletePeerIntention("east", "web", "db"),
        ),
    ],
)
def test_conditional_write_of_an_intention_is_refused_after_a_change(log: Log, write: Any, delete: Any) -> None:
    log.do(replace(write, cas=0))
    index = log.store.index
    for outdated in (replace(write, cas=0), replace(delete, cas=index - 1)):
        with pytest.raises(Conflict, match="changed meanwhile"):
            log.do(outdated)
    assert log.do(replace(delete, cas=index))


def test_leader_finds_the_version_of_a_key_that_is_older_than_its_history(log: Log) -> None:
    log.do(SetKey("a", b"leaked"))
    modify_index = log.store.index
    log.do(EnableHistory(""))
    log.do(SetKey("a", b"current"))
    leader = SimpleNamespace(tables=log.store.tables)
    assert log.do(PurgeVersions(KV, "a", version=modify_index - 1).before_log(leader)) == 0
    assert log.do(PurgeVersions(KV, "a", version=modify_index).before_log(leader)) == 1


def test_index_of_a_rewrite_selects_the_version_of_a_policy(log: Log) -> None:
    log.do(BeginAcls("00"))
    log.do(BeginHistory())
    log.do(SetPolicy("p", {"name": "old"}))
    written = log.store.index
    log.do(SetKey("a", b""))
    log.do(SetPolicy("p", {"name": "old"}, exists=True))
    log.do(SetPolicy("p", {"name": "new"}, exists=True))
    selection = PurgeVersions(POLICY, "p")
    assert rewritten_versions(log.store.tables, selection, ["p"], written + 1) == []
    assert rewritten_versions(log.store.tables, selection, ["p"], written + 2)[0].since_index == written
