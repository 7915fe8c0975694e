"""Undo against a model that remembers every object before and after each write."""

import random
from collections import Counter
from typing import Any

import pytest

from rostra.mesh.entries import checked
from rostra.server.state.access.acl import BeginAcls, DeletePolicy, SetPolicy
from rostra.server.state.history import rollback
from rostra.server.state.history.commands import BeginHistory, EnableHistory, PurgeVersions, SetHistoryLimits
from rostra.server.state.history.undo import ENTRY_CHANGED, UndoWrite, plan_undo
from rostra.server.state.history.versions import KV
from rostra.server.state.key_value.kv import DeleteTree, SetKey
from rostra.server.state.key_value.txn import transact
from rostra.server.state.membership.cluster import RaiseLevel
from rostra.server.state.mesh.config_entry import ALSO, ChangeEntries, all_entries
from rostra.server.state.mesh.intention import DeleteIntention, SetIntention
from rostra.server.state.mesh.peer_intention import SetPeerIntention
from rostra.server.timeline.previews import validate
from rostra.wire.errors import BadRequest, Conflict
from tests.support.state.history import KEYS, restore, routing, saved, some_write
from tests.support.state.log import Log, loaded

State = dict[tuple[str, ...], Any]
PROVIDER = {"Kind": "jwt-provider", "Name": "idp", "JSONWebKeySet": {"Local": {"Filename": "/keys.json"}}}
JWT = {"JWT": {"Providers": [{"Name": "idp"}]}}
WITHOUT_HISTORY = ("key", "secret")


def state(log: Log) -> State:
    """Return what users have written, by object. This uses no code of the history."""
    tables = log.store.tables
    found: State = {("key", key): (row.value, row.flags) for key, row in tables.kv.rows.items()}
    found |= {("policy", key): (row.name, row.description) for key, row in tables.policies.rows.items()}
    for (kind, name), entry in all_entries(tables).items():
        if fields := {field: value for field, value in entry.items() if field not in ("Kind", "Name", "Sources")}:
            found[kind, name] = fields
        for source in entry.get("Sources", ()):
            row = None if "Peer" in source else tables.intentions.rows[source["Name"], name]
            found[kind, name, source.get("Peer", ""), source["Name"].lower()] = (source, row and (row.id, row.meta))
            assert not row or source["Action"] == "deny" or row.jwt == entry.get("JWT", {})
    return found


def differing(one: State, other: State) -> set[tuple[str, ...]]:
    return {name for name in one | other if one.get(name) != other.get(name)}


def entries(*given: dict[str, Any], deletes: tuple[str, ...] = ()) -> ChangeEntries:
    return ChangeEntries(tuple(map(checked, given)), deletes, peer_sources=ALSO)


def some_command(chance: random.Random, log: Log) -> Any:
    text = chance.choice("abc")
    action = chance.choice(["allow", "deny"])
    pair = (chance.choice(["web", "Web", "api"]), chance.choice(["db", "cache"]))
    sources = chance.sample([{"Name": "web"}, {"Name": "api"}, {"Name": "web", "Peer": "east"}], chance.randint(1, 3))
    intentions = {
        "Kind": "service-intentions",
        "Name": pair[1],
        "Sources": [one | {"Action": action} for one in sources],
    }
    intentions |= chance.choice([{}, {}, JWT, {"Meta": {"v": text}}])
    some = chance.sample([*routing(text), PROVIDER, intentions], chance.randint(1, 5))
    policy = chance.choice("pq")
    return chance.choice(
        [
            some_write(chance),
            transact([some_write(chance) for _ in range(4)]),
            entries(*some),
            entries(intentions),
            entries(deletes=tuple(f"{one['Kind']}/{one['Name']}" for one in some)),
            SetIntention(*pair, action, meta={"v": text}),
            DeleteIntention(*pair),
            SetPeerIntention(pair[1], {"Name": pair[0], "Peer": "east", "Action": action}),
            SetPolicy(policy, {"name": text, "description": action}, exists=policy in log.store.tables.policies.rows),
            DeletePolicy(policy),
        ]
    )


def undo(log: Log, index: int, *, is_partial: bool = False) -> int:
    return int(log.do(UndoWrite(index, log.store.index, is_partial))[0])


def check_undo(log: Log, index: int, before: State, after: State) -> str:
    """Undo a write and then that undo, and return the outcome."""
    now = state(log)
    written = differing(before, after)
    pending = written & (differing(before, now) | {WITHOUT_HISTORY})
    plan = plan_undo(log.store.tables, index)
    blocked = {("service-intentions", step.wanted.title) for step, why in plan.conflicts if why == ENTRY_CHANGED}
    assert blocked <= {name[:2] for name in differing(after, now)}
    restorable = {name for name in pending - differing(after, now) - {WITHOUT_HISTORY} if name[:2] not in blocked}
    is_partial = restorable != pending
    if is_partial:
        with pytest.raises(Conflict):
            undo(log, index)
    try:
        validate(log.store.tables, plan.steps)
    except BadRequest as e:
        error = e.message
    else:
        error = ""
    assert state(log) == now
    if error:
        assert now != after
        assert log.apply(UndoWrite(index, log.store.index, is_partial)).result[2] == error
        assert state(log) == now
        return "invalid"
    undone = undo(log, index, is_partial=is_partial)
    assert differing(state(log), now) == restorable
    assert not differing(state(log), before) & restorable
    if not restorable:
        return "nothing"
    undo(log, undone)
    assert state(log) == now
    return "partial" if is_partial else "whole"


@pytest.mark.slow
@pytest.mark.seeds(0, 1, 2, long=range(3, 6))
def test_undo_of_any_write_restores_exactly_its_objects_and_can_be_undone(log: Log, seed: int) -> None:
    chance = random.Random(seed)
    for command in (BeginAcls("00"), BeginHistory(), EnableHistory("app/"), SetHistoryLimits(versions=1000)):
        log.do(command)
    writes = []
    outcomes: Counter[str] = Counter()
    while len(writes) < 60:
        before = state(log)
        log.apply(some_command(chance, log))
        if not differing(before, state(log)) - {WITHOUT_HISTORY}:
            assert not plan_undo(log.store.tables, log.store.index).objects
            continue
        writes.append((log.store.index, before, state(log)))
        outcomes.update(check_undo(log, *write) for write in (writes[-1], chance.choice(writes[-12:])))
    log.store = loaded(log.store.capture())
    outcomes.update(check_undo(log, *write) for write in writes)
    assert outcomes["whole"] > 60
    assert outcomes["partial"]
    assert log.replayed().hash() == log.store.hash()


def test_intention_that_was_renamed_by_id_gets_its_id_back(log: Log) -> None:
    log.do(BeginHistory())
    intention = log.do(SetIntention("web", "a", "allow"))
    before = state(log)
    log.do(SetIntention("api", "b", "allow", id=intention))
    assert check_undo(log, log.store.index, before, state(log)) == "whole"


def test_intention_is_not_restored_without_its_jwt(log: Log) -> None:
    entry = {"Kind": "service-intentions", "Name": "db", "Sources": [{"Name": "api", "Action": "allow"}]}
    for command in (BeginHistory(), entries(PROVIDER, entry | JWT), SetIntention("web", "db", "allow")):
        log.do(command)
    log.do(DeleteIntention("web", "db"))
    log.do(entries(entry))
    undo(log, log.store.index - 1, is_partial=True)
    assert list(log.store.tables.intentions.rows) == [("api", "db")]


def test_write_in_several_parts_knows_that_a_version_was_dropped(log: Log, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(rollback, "_PART_KEYS", 2)
    for command in (SetHistoryLimits(versions=1), EnableHistory(""), transact([SetKey(key, b"1") for key in KEYS])):
        log.do(command)
    log.do(rollback.RollbackTree("", log.store.index - 1))
    log.do(SetKey(KEYS[0], b"2"))
    assert plan_undo(log.store.tables, log.store.index - 1).missing == 1


def test_undo_that_was_authorized_before_a_restore_is_refused(log: Log) -> None:
    log.do(EnableHistory(""))
    log.do(SetKey("a", b"1"))
    command = UndoWrite(log.store.index, log.store.index)
    restore(log, saved(log))
    with pytest.raises(Conflict, match="changed meanwhile"):
        log.do(command)


@pytest.mark.parametrize("level", [6, 7])
def test_log_of_an_older_release_applies_as_before(early_log: Log, level: int) -> None:
    log = early_log
    log.do(RaiseLevel(level))
    snapshot = saved(log)
    for command in (EnableHistory("app/"), SetKey("app/a", b"1"), SetKey("app/b", b"2"), DeleteTree("")):
        log.do(command)
    assert any(row.write_objects for row in log.store.tables.versions[KV].by_age.values()) == (level == 7)
    purge = PurgeVersions(KV, "app/", is_prefix=True, version=log.store.index - 1, is_exact=level == 7)
    assert log.do(purge) == (1 if level == 7 else 2)
    restore(log, snapshot)
    assert log.store.tables.history_prefixes == (("app/",) if level == 7 else ())
