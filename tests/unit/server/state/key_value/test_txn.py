from types import SimpleNamespace
from typing import Any

import msgpack
import pytest

from rostra.acl.authorizer import EVERYTHING
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.server.state.discovery.catalog import Deregister, NodeServices, Register
from rostra.server.state.key_value import txn
from rostra.server.state.key_value.kv import NEVER, DeleteKey, DeleteTree, GetKey, KeyNames, SetKey
from rostra.server.state.key_value.session import CreateSession, Sessions
from rostra.server.state.key_value.txn import (
    PARTS_MAX,
    SHOWN_BYTES_MAX,
    SHOWN_ROWS_MAX,
    LookAtCatalog,
    LookAtKey,
    LookAtTree,
    Looks,
    Transact,
    transact,
)
from rostra.wire.codec import Unknown, encode_value
from rostra.wire.errors import BadRequest
from rostra.wire.feature_level import LEVEL, Needs
from tests.support.authorizers import Only
from tests.support.state.log import Log


def errors(log, *parts):
    """Why the parts of a transaction that did nothing have failed, by their places."""
    before = log.store.hash()
    told, shown = log.do(transact(parts))
    assert shown == ()
    assert log.last.invalidated == log.last.effects == ()
    assert log.store.hash() != before  # the index counts every command
    return dict(told)


def shown(log, *parts):
    told, rows = log.do(transact(parts))
    assert told == ()
    return rows


def test_each_part_sees_earlier_changes(log):
    rows = shown(log, SetKey("a", b"1"), LookAtKey("a"), SetKey("a", b"2", cas=log.store.index + 1), DeleteKey("a"))
    assert [(at, row.key, row.value) for at, row in rows] == [(0, "a", b""), (1, "a", b"1"), (2, "a", b"")]
    assert log.ask(KeyNames("")) == {}


def test_failed_part_rolls_back_and_all_errors_are_reported(log):
    log.do(SetKey("old", b"1"))
    told = errors(
        log, SetKey("a", b"1"), LookAtKey("no"), DeleteTree(""), DeleteKey("a", cas=1), SetKey("b", b"", cas=5)
    )
    assert told == {1: 'key "no" doesn\'t exist', 4: 'failed to set key "b", index is stale'}
    assert list(log.ask(KeyNames(""))) == ["old"]


def test_read_can_require_an_index_a_session_or_absence(log):
    log.do(SetKey("a", b"1"))
    index = log.last.index
    assert shown(log, LookAtKey("a", index=index), LookAtKey("a", session=""), LookAtKey("b", is_absent=True)) == (
        (0, ("a", b"", 0, 0, "", index, index)),
        (1, ("a", b"", 0, 0, "", index, index)),
    )
    looks = (
        LookAtKey("a", index=1),
        LookAtKey("b", index=0),
        LookAtKey("a", session="x"),
        LookAtKey("b", session="x"),
        LookAtKey("a", is_absent=True),
    )
    assert list(errors(log, *looks).values()) == [
        f'failed index check for key "a", current modify index {index} != 1',
        'failed to check index, key "b" doesn\'t exist',
        'failed session check for key "a", current session "" != "x"',
        'failed to check session, key "b" doesn\'t exist',
        'key "a" exists',
    ]


def test_catalog_operations_honour_cas(log):
    web = {"id": "w1", "name": "web"}
    check = {"id": "c1", "status": "passing"}
    new = [
        Register("n1", "10.0.0.1", cas=0),
        Register("n1", skip_node_update=True, service=web, cas=0),
        Register("n1", skip_node_update=True, checks=(check,), cas=0),
    ]
    rows = shown(log, *new)
    assert [type(row).__name__ for _, row in rows] == ["NodeRow", "ServiceRow", "CheckRow"]
    stale = [
        *new,
        Deregister("n1", cas=1),
        Deregister("n1", "w1", cas=1),
        Deregister("n1", "w2", cas=1),
        Deregister("n1", None, "c1", cas=1),
    ]
    told = errors(log, *stale)
    assert list(told.values()) == [
        'failed to set node "n1", index is stale',
        'failed to set service "w1" on node "n1", index is stale',
        'failed to set check "c1" on node "n1", index is stale',
        'failed to delete node "n1", index is stale',
        'failed to delete service "w1" on node "n1", index is stale',
        'failed to delete service "w2" on node "n1", index is stale',
        'failed to delete check "c1" on node "n1", index is stale',
    ]
    index = rows[0][1].modify_index
    assert shown(log, Deregister("N1", None, "C1", cas=index), Deregister("n1", "w1", cas=index)) == ()
    assert list(log.ask(NodeServices("n1"))) == [("",)]


def test_a_service_or_check_needs_a_node_that_is_there(log):
    service = Register("n1", skip_node_update=True, service={"name": "web"})
    assert errors(log, service) == {0: "Missing node registration"}
    assert len(shown(log, Register("n1", "10.0.0.1"), service)) == 2


def test_catalog_reads_ignore_case_and_find_nodes_by_id(log):
    node_id = "aaaaaaaa-0000-4000-8000-000000000001"
    log.register("n1", "web", {"id": "c1"}, node_id=node_id)
    rows = shown(
        log,
        LookAtCatalog("N1"),
        LookAtCatalog(node_id=node_id.upper()),
        LookAtCatalog("n1", service_id="WEB"),
        LookAtCatalog("n1", check_id="C1"),
    )
    assert [(row[0], row[1]) for _, row in rows] == [("n1", node_id)] * 2 + [("n1", "web"), ("n1", "c1")]
    looks = (LookAtCatalog(""), LookAtCatalog("n1", service_id=""), LookAtCatalog("n2", check_id="c1"))
    assert list(errors(log, *looks).values()) == [
        'node "" doesn\'t exist',
        'service "" on node "n1" doesn\'t exist',
        'check "c1" on node "n2" doesn\'t exist',
    ]


def test_lock_delay_applies_within_the_transaction(log):
    log.register("n1")
    log.register("n2")
    for session, node in (("s1", "n1"), ("s2", "n2")):
        log.do(CreateSession(session, node, node_checks=()))
    assert shown(log, SetKey("l", b"", acquire="s1"))[0][1].session == "s1"
    assert errors(log, SetKey("l", b"", acquire="s2")) == {0: 'failed to lock key "l", lock is already held'}
    assert errors(log, SetKey("l", b"", release="s2")) == {
        0: 'failed to unlock key "l", lock isn\'t held, or is held by another session'
    }
    told = errors(log, Deregister("n1"), SetKey("l", b"", acquire="s2"))
    assert told == {1: 'failed to lock key "l" due to lock delay'}
    assert list(log.ask(Sessions())) == ["s1", "s2"]


def closing(*keys: str) -> Any:
    """A leader: these keys are closed."""
    return SimpleNamespace(is_lock_delayed=keys.__contains__, tables=Log().store.tables)


def test_before_log_runs_for_each_part():
    free = SetKey("a", b"", acquire="s1")
    locking = SetKey("l", b"", acquire="s1")
    assert transact([free]).before_log(closing("l")) == transact([free])
    assert transact([free, locking]).before_log(closing("l")) == transact([free, SetKey("l", b"", cas=NEVER)])


@pytest.mark.parametrize(
    "parts",
    [
        (("session.destroy", {"id": "x"}),),
        (("kv.set", {"key": "a", "value": b"", "newer": 1}),),
        (("look.key", {"key": "a", "newer": 1}),),
        (("kv.set", {"key": 5, "value": b""}),),
        (("kv.delete", {"key": "a"}),) * (PARTS_MAX + 1),
    ],
)
def test_invalid_transaction_is_not_logged(parts):
    with pytest.raises(BadRequest):
        Transact(parts).before_log(closing())


def test_read_only_transaction_is_consistent_and_refuses_commands(log):
    log.do(SetKey("a", b"1"))
    looks = Looks([encode_value(LookAtKey("a")), encode_value(LookAtTree(""))])
    assert [row[1] for _, row in looks.outcome(log.store.tables)[1]] == [b"1", b"1"]
    with pytest.raises(Unknown):
        Looks([encode_value(DeleteKey("a"))])


def test_transaction_results_are_limited(log):
    for at in range(SHOWN_ROWS_MAX + 1):
        log.do(SetKey(f"many/{at:04}", b""))
    log.do(SetKey("large", bytes(SHOWN_BYTES_MAX // 2)))
    assert len(shown(log, LookAtTree("many/0"))) == 1000
    for looks in ([LookAtKey("large"), LookAtTree("many/")], [LookAtKey("large")] * 2):
        told = errors(log, *looks, LookAtKey("many/0000"))
        assert list(told) == [1, 2]  # what comes after is too much as well
        assert "2048 rows" in told[1]


def test_rows_beyond_the_limit_are_not_read(log, monkeypatch):
    packed = []

    def pack(value):
        packed.append(msgpack.packb(value))
        return packed[-1]

    monkeypatch.setattr(txn, "_pack", pack)
    for at in range(20):
        log.do(SetKey(f"large/{at}", bytes(SHOWN_BYTES_MAX // 4)))
    told = errors(log, *[LookAtTree("large/")] * PARTS_MAX)
    assert list(told) == list(range(PARTS_MAX))
    assert sum(map(len, packed)) <= 2 * SHOWN_BYTES_MAX


def test_each_part_needs_its_permission(log):
    log.register("n1", "web")
    mine = [SetKey("my", b""), LookAtKey("my"), LookAtTree("my")]
    assert transact(mine).allowed(Only("my"), log.store.tables)
    for other in (SetKey("a", b""), LookAtKey("a"), LookAtTree(""), LookAtCatalog("n1", service_id="web")):
        assert not transact([*mine, other]).allowed(Only("my"), log.store.tables)
        assert transact([*mine, other]).allowed(EVERYTHING, log.store.tables)


def test_a_transaction_needs_the_level_of_the_newest_of_its_parts():
    class Newer:
        kind = "kv.newer"
        since = LEVEL

    needs = Needs((Transact, Newer))
    assert needs.level("txn.apply", {"parts": (("kv.set", {}),)}) < LEVEL
    assert needs.level("txn.apply", {"parts": (("kv.set", {}), ("kv.newer", {}))}) == LEVEL


def test_the_rows_of_a_key_are_the_state_s(log):
    rows = shown(log, SetKey("a", b"1"), LookAtKey("a"))
    assert rows[1][1] == log.ask(GetKey("a"))["a"]


def test_read_only_transaction_skips_a_limited_number_of_unreadable_keys(log, monkeypatch):
    monkeypatch.setattr("rostra.server.state.key_value.txn.SKIPPED_ROWS_MAX", 2)
    for key in ("a", "b", "c"):
        log.do(SetKey(key, b"1"))
    nobody = PolicyAuthorizer(frozenset())
    assert Looks([encode_value(LookAtTree("a"))] * 2).outcome(log.store.tables, nobody) == ((), ())
    ((_, error),), _ = Looks([encode_value(LookAtTree(""))]).outcome(log.store.tables, nobody)
    assert "keys that the token may not read" in error


def test_unmarked_transaction_keeps_the_limit_of_stored_entries():
    with pytest.raises(BadRequest, match="65 > 64"):
        Transact((("kv.delete", {"key": "a"}),) * 65).before_log(closing())
