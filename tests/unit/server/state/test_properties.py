"""Properties over random histories: a naive model of keys, locks, sessions and transactions, and what tracked reads
promise."""

from copy import deepcopy
from dataclasses import dataclass, field

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rostra.server.state.discovery.catalog import Deregister, Nodes, NodeServices, Register, ServiceNames
from rostra.server.state.discovery.health import Checks, ConnectInstances, NodeChecks, ServiceInstances
from rostra.server.state.engine import snapshot
from rostra.server.state.engine.outcomes import APPLIED, REFUSED, WITHOUT_EFFECT, read_note
from rostra.server.state.engine.rows import KVRow
from rostra.server.state.engine.watch_keys import watch_key_hash
from rostra.server.state.key_value.kv import DeleteKey, DeleteTree, GetKey, KeyNames, ListKeys, SetKey
from rostra.server.state.key_value.session import (
    CreateSession,
    DestroySession,
    ExpireSession,
    NodeSessions,
    RenewSessions,
    SessionInfo,
    Sessions,
)
from rostra.server.state.key_value.txn import LookAtKey, LookAtTree
from rostra.server.state.membership.cluster import Members, RaiseLevel, ReapTombstones
from rostra.server.state.mesh.intention import Intentions, IntentionsFor
from rostra.wire.feature_level import LEVEL
from tests.support.entries import apply, encode_entry
from tests.support.state.strategies import (
    FURNITURE,
    KEYS,
    NODES,
    PREFIXES,
    PRELUDE,
    SERVICES,
    SESSIONS,
    all_commands,
    as_command,
    histories,
    kv_commands,
)

QUERIES = (
    *map(GetKey, KEYS),
    *map(ListKeys, PREFIXES),
    KeyNames("a/"),
    Nodes(),
    ServiceNames(),
    Checks(),
    *(query(name) for query in (NodeServices, NodeChecks, NodeSessions) for name in NODES),
    *(query(name) for query in (ServiceInstances, ConnectInstances) for name in SERVICES),
    Sessions(),
    *map(SessionInfo, SESSIONS),
    Intentions(),
    *map(IntentionsFor, ("web", "db", "DB", "*")),
    Members(),
)


# -- the model ----------------------------------------------------------------------------------------------------


@dataclass
class Model:
    """Keys, locks and sessions, written as the documentation tells it and without any index structure."""

    keys: dict = field(default_factory=dict)  # key -> [value, flags, lock index, session, modify index]
    sessions: dict = field(default_factory=dict)  # id -> (node, checks, behavior)
    seen: dict = field(default_factory=dict)
    nodes: dict = field(default_factory=dict)  # folded name -> {check id: status}
    freed: set = field(default_factory=set)  # keys whose holders ended during this command
    closed: set = field(default_factory=set)  # keys whose holders have ever ended; no leader opens them here

    def end(self, gone, index):
        for name in [s for s in self.sessions if gone(s, *self.sessions[s])]:
            behavior = self.sessions.pop(name)[2]
            for key in [k for k, row in self.keys.items() if row[3] == name]:
                self.freed.add(key)
                self.closed.add(key)
                if behavior == "delete":
                    del self.keys[key]
                else:
                    self.keys[key][3:] = ["", index]

    def transact(self, parts, index):
        """(the positions of the parts that fail, all keys that are shown): nothing is done where one fails."""
        before = deepcopy(self)
        self.freed = set()
        failed = []
        shown = []
        for at, part in enumerate(parts):
            done = self.apply(part, index)
            if done in (False, "refused"):
                failed.append(at)
            elif isinstance(done, list):
                shown += [(at, key) for key in done]
            elif isinstance(part, SetKey):
                shown.append((at, part.key))
        if not failed:
            return failed, shown
        vars(self).update(vars(before))
        return failed, []

    def apply(self, command, index):
        match command:
            case list(parts):
                return self.transact(parts, index)
            case LookAtTree(prefix):
                return sorted(key for key in self.keys if key.startswith(prefix))
            case LookAtKey(key, is_absent=True):
                return key not in self.keys and []
            case LookAtKey(key, seen, session):
                row = self.keys.get(key)
                return row is not None and seen in (None, row[4]) and session in (None, row[3]) and [key]
            case SetKey(key, value, flags, cas, acquire, release):
                old = self.keys.get(key)
                if cas is not None and cas != (old[4] if old else 0):
                    return False
                lock, holder = (old[2], old[3]) if old else (0, "")
                if acquire:
                    if acquire not in self.sessions or key in self.freed:
                        return "refused"
                    if holder not in ("", acquire) or key in self.closed:
                        return False
                    lock = lock + (holder == "")
                    holder = acquire
                if release:
                    if holder != release:
                        return False
                    holder = ""
                if old is None or old[:4] != [value, flags, lock, holder]:
                    self.keys[key] = [value, flags, lock, holder, index]
                return True
            case DeleteKey(key, cas):
                if key in self.keys and cas is not None and cas != self.keys[key][4]:
                    return False
                self.keys.pop(key, None)
                return True
            case DeleteTree(prefix):
                self.keys = {k: v for k, v in self.keys.items() if not k.startswith(prefix)}
                return True
            case CreateSession(name, node, behavior=behavior, node_checks=needed):
                checks = self.nodes.get(node.lower())
                if name in self.sessions or checks is None:
                    return "refused"
                if any(checks.get(c.lower(), "critical") == "critical" for c in needed):
                    return "refused"
                self.sessions[name] = (node.lower(), [c.lower() for c in needed], behavior)
                self.seen[name] = index
                return name
            case DestroySession(name):
                self.end(lambda s, *_: s == name, index)
                return True
            case ExpireSession(name, seen):
                if name not in self.sessions or self.seen[name] > seen:
                    return False
                self.end(lambda s, *_: s == name, index)
                return True
            case RenewSessions(ids):
                self.seen.update({name: index for name in ids if name in self.sessions})
                return None
            case Register(node, checks=(check,)):
                known = self.nodes.setdefault(node.lower(), {})
                check_id = check["id"].lower()
                known[check_id] = status = check["status"] or known.get(check_id, "critical")
                if status == "critical":
                    self.end(lambda _, n, needed, __: n == node.lower() and check_id in needed, index)
                return True
            case Deregister(node, check_id=None):
                if self.nodes.pop(node.lower(), None) is not None:
                    self.end(lambda _, n, *__: n == node.lower(), index)
                return True
            case Deregister(node, check_id=check_id):
                if self.nodes.get(node.lower(), {}).pop(str(check_id).lower(), None):
                    self.end(lambda _, n, needed, __: n == node.lower() and str(check_id).lower() in needed, index)
                return True
        raise AssertionError(command)


@settings(deadline=None, max_examples=300)
@given(histories(kv_commands, PRELUDE))
def test_keys_sessions_and_locks_do_what_the_naive_model_does(make_log, commands):
    log = make_log()
    model = Model()
    log.do(RaiseLevel(LEVEL))
    for command in commands:
        index = log.store.index + 1
        status, result = log.apply(as_command(command)).result[:2]
        model.freed.clear()
        expected = model.apply(command, index)
        if isinstance(command, list):
            errors, rows = result
            result = [at for at, _ in errors], [(at, row.key) for at, row in rows if isinstance(row, KVRow)]
        assert (result if status == "ok" else "refused") == expected, command
        shown = {
            k: [r.value, r.flags, r.lock_index, r.session, r.modify_index] for k, r in log.ask(ListKeys("")).items()
        }
        assert shown == model.keys
        assert list(shown) == sorted(shown)
        assert set(log.ask(Sessions())) == set(model.sessions)
        for key, row in shown.items():
            assert not row[3] or row[3] in model.sessions, f"{key} is locked by a session that is gone"
        assert set(log.store.tables.holds.rows) == {key for key, row in shown.items() if row[3]}


@pytest.mark.slow
@settings(deadline=None, max_examples=200)
@given(histories(all_commands, FURNITURE))
def test_watch_keys_cover_every_change_of_a_result(make_log, commands):
    log = make_log()
    seen = {query: log.store.evaluate(query) for query in QUERIES}
    answers = {query: dict(evaluation.rows()) for query, evaluation in seen.items()}
    for command in commands:
        start = log.store.index
        applied = log.apply(as_command(command))
        hashes = log.store.invalidated_since(start)
        assert hashes == {watch_key_hash(watch_key) for watch_key, _ in applied.invalidated}
        for query in QUERIES:
            before = seen[query]
            evaluation = log.store.evaluate(query)
            rows = dict(evaluation.rows())
            assert list(rows) == sorted(rows)
            assert evaluation.index >= before.index, "indexes never fall"
            if evaluation.view.empty_prefix == before.view.empty_prefix:
                assert evaluation.watch_keys == before.watch_keys
            touches = [(watch_key, key) for watch_key, key in applied.invalidated if watch_key in before.watch_keys]
            if rows != answers[query]:
                assert touches, f"{query} changed without a touch by {command}"
                assert evaluation.index == log.store.index > before.index, "the index moves when rows change"
            elif not touches and not isinstance(command, ReapTombstones):
                assert evaluation.index == before.index
            patched = dict(answers[query])
            view = log.store.view()
            for _, key in touches:
                assert key is not None
                row = query.row(view, key)
                patched.pop(key, None)
                if row is not None:
                    patched[key] = row
            assert patched == rows, "evaluating the invalidated rows again is enough"
            seen[query] = evaluation
            answers[query] = rows


@pytest.mark.slow
@settings(deadline=None, max_examples=150)
@given(histories(all_commands, FURNITURE), st.integers(0, 25), st.integers(1, 300))
def test_a_server_restored_from_a_snapshot_goes_on_like_the_others(make_log, loaded, commands, cut, chunk_rows):
    log = make_log()
    for sequence, command in enumerate(commands[:cut]):
        log.apply(as_command(command), client=(f"c{sequence % 3}", sequence, max(0, sequence - 5)))
    checksum = log.store.hash()
    history = log.store.history
    with pytest.MonkeyPatch.context() as small:
        small.setattr(snapshot, "CHUNK_ROWS", chunk_rows)
        chunks = log.store.capture()
        taken = [next(chunk for chunk in chunks if chunk is not None)]
        before = len(log.entries)
        applied = [
            log.apply(as_command(command), client=("c0", 1000 + at, 0)) for at, command in enumerate(commands[cut:])
        ]
        copy = loaded([*taken, *chunks])
    assert copy.hash() == checksum, "what came later does not show"
    assert copy.history == history
    for data, ours in zip(log.entries[before:], applied):
        assert apply(copy, data) == ours
    assert copy.hash() == log.store.hash()
    assert copy.history == log.store.history
    for data in log.entries[1:]:  # repeated: results are remembered, or known to be forgotten, in the same way
        assert apply(copy, data) == apply(log.store, data)
    for query in QUERIES:
        ours = log.store.evaluate(query)
        theirs = copy.evaluate(query)
        assert ours.index == theirs.index
        assert ours.watch_keys == theirs.watch_keys
        assert ours.rows() == theirs.rows()


@pytest.mark.slow
@settings(deadline=None, max_examples=100)
@given(histories(all_commands, PRELUDE), st.data())
def test_repeated_entries_change_nothing_however_often_they_come(make_log, commands, data):
    once = make_log()
    often = make_log()
    entries = [
        encode_entry(as_command(command), cluster_id=once.store.cluster_id, client=("c", sequence, 0))
        for sequence, command in enumerate(commands)
    ]
    results = [apply(once.store, entry).result for entry in entries]
    for at in range(len(entries)):
        assert apply(often.store, entries[at]).result == results[at]
        again = data.draw(st.integers(0, at))
        assert apply(often.store, entries[again]).result == results[again]
    assert often.store.hash() == once.store.hash()
    assert often.store.history == once.store.history


@pytest.mark.slow
@settings(deadline=None, max_examples=100)
@given(histories(all_commands, PRELUDE))
def test_a_command_is_noted_as_applied_exactly_if_it_changes_a_row(make_log, commands):
    store = make_log().store
    store.take_outcomes()
    for sequence, command in enumerate(commands):
        entry = encode_entry(as_command(command), cluster_id=store.cluster_id, client=("c", sequence, 0))
        before = [dict(table.rows) for table in store.tables.all]
        is_refused = apply(store, entry).result[0] == "err"
        has_changed = before != [dict(table.rows) for table in store.tables.all]
        apply(store, entry)  # a retry
        first, retry = read_note(store.take_outcomes()).codes
        assert first == (REFUSED if is_refused else APPLIED if has_changed else WITHOUT_EFFECT), command
        assert retry == (REFUSED if is_refused else WITHOUT_EFFECT)
