"""For every query and reader, an earlier result plus its changes equals a full evaluation."""

from typing import NamedTuple

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rostra.acl.authorizer import EVERYTHING
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import Grant
from rostra.server.state.commands import QUERIES
from rostra.server.state.engine.evaluation import sees_all
from rostra.server.state.key_value.kv import DeleteKey, KeyNames, ListKeys, PrefixIndex, SetKey
from tests.support.state.every_query import EVERY_CHANGE, EVERY_QUERY
from tests.support.state.restore import dump, replace
from tests.support.state.strategies import FURNITURE, all_commands, as_command

KEYS_MAX = 128
RESTORE = "restore"
HIDDEN_KEYS = "a/b"
HIDDEN_NAMES = {"db", "n2", "s2"}  # the session s2 is on n2


def reader(*denied):
    everything = [Grant(resource, "", True, "read") for resource in ("key", "node", "service", "session", "event")]
    return PolicyAuthorizer({*everything, Grant("operator", "", False, "read"), *denied})


LIMITED = reader(
    Grant("key", HIDDEN_KEYS, True, "deny"),
    *(Grant("service", name, False, "deny") for name in ("db", "DB")),
    *(Grant(resource, "n2", False, "deny") for resource in ("node", "session")),
)
READERS = (EVERYTHING, reader(), LIMITED)


class Result(NamedTuple):
    rows: dict
    hides: bool
    watch_keys: tuple
    current_at: int


def result_of(store, query, can):
    evaluation = store.evaluate(query, can)
    return Result(dict(evaluation.rows()), evaluation.hides, evaluation.watch_keys, store.index)


def changes_since(store, query, can, base):
    """Return the changed rows, the removed keys and `hides`, or None if the whole result is needed."""
    evaluation = store.evaluate(query, can)
    if evaluation.watch_keys != base.watch_keys:
        return None
    invalidated = store.rows_invalidated_since(base.current_at, evaluation, KEYS_MAX)
    changes = None if invalidated is None else evaluation.changes(invalidated, had_hidden=base.hides)
    return changes and (*changes, evaluation.hides)


def is_hidden(key):
    return any(part.lower() in HIDDEN_NAMES or part.startswith(HIDDEN_KEYS) for part in _parts(key))


def _parts(key):
    return key if isinstance(key, tuple) else (key,)


class Pollers:
    """Readers of every query, which check each result against the previous one."""

    def __init__(self, store):
        self._store = store
        asked = [(query, can) for query in EVERY_QUERY for can in READERS if query.allowed(can, store.tables)]
        self._bases = {read: result_of(store, *read) for read in asked}
        self.changed = set()  # the types of the queries whose results have changed

    def poll(self):
        for (query, can), base in self._bases.items():
            now = self._bases[query, can] = result_of(self._store, query, can)
            assert not (now.hides and sees_all(query, can)), query
            if now.rows != base.rows:
                self.changed.add(type(query))
            if changes := changes_since(self._store, query, can, base):
                rows, gone, hides = changes
                kept = {key: row for key, row in base.rows.items() if key not in gone}
                is_only_reindexed = isinstance(query, PrefixIndex) and not rows  # by a higher floor, without a write
                assert is_only_reindexed or (kept | dict(rows), hides) == (now.rows, now.hides), query
                assert can is not LIMITED or not any(map(is_hidden, gone)), (query, gone)


def test_each_kind_of_change(log):
    pollers = Pollers(log.store)
    for command in (*FURNITURE, *EVERY_CHANGE):
        log.apply(command, actor="accessor")
        pollers.poll()
    assert set(QUERIES) - pollers.changed == set(), "add a command that changes these to EVERY_CHANGE"


steps = st.one_of(all_commands, all_commands, st.sampled_from(EVERY_CHANGE), st.sampled_from([*EVERY_CHANGE, RESTORE]))


@pytest.mark.slow
@settings(deadline=None, max_examples=30)
@given(st.integers(0, len(EVERY_CHANGE)), st.lists(st.lists(steps, min_size=1, max_size=6), min_size=3, max_size=8))
def test_random_histories(make_log, prepared, rounds):
    log = make_log()
    for command in FURNITURE:
        log.apply(command)
    saved = dump(log.store)
    for command in EVERY_CHANGE[:prepared]:
        log.apply(command)
    pollers = Pollers(log.store)
    for commands in rounds:
        for command in commands:
            if command is RESTORE:
                replace(log, saved)
            else:
                log.apply(as_command(command))
        pollers.poll()


def test_a_restore_needs_a_whole_result(log):
    saved = dump(log.store)
    log.do(SetKey("a", b"1"))
    log.do(SetKey("b", b"1"))
    base = result_of(log.store, ListKeys(""), EVERYTHING)
    replace(log, saved)
    assert changes_since(log.store, ListKeys(""), EVERYTHING, base) is None


@pytest.mark.parametrize("can", READERS)
def test_only_the_changed_keys_with_the_prefix_are_sent(log, can):
    for key in ("a/b", "a/c1", "a/c2"):
        log.do(SetKey(key, b"1"))
    bases = {query: result_of(log.store, query, can) for query in (KeyNames("a/"), KeyNames("a/c"))}
    log.do(DeleteKey("a/c1"))
    log.do(SetKey("a/c3", b"1"))
    log.do(SetKey("a/d", b"1"))
    rows, gone, hides = changes_since(log.store, KeyNames("a/"), can, bases[KeyNames("a/")])
    assert (sorted(dict(rows)), gone, hides) == (["a/c3", "a/d"], ["a/c1"], can is LIMITED)
    assert changes_since(log.store, KeyNames("a/c"), can, bases[KeyNames("a/c")]) == (
        [("a/c3", ("a/c3",))],
        ["a/c1"],
        False,
    )
