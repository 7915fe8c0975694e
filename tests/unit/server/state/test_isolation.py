"""A command may pause after any change. Readers then see the state before it, and its outcome stays the same."""

from annotationlib import Format, get_annotations
from contextlib import suppress

import pytest
from hypothesis import given, settings

from rostra.server.node.authorizers import AclSettings, TokenAuthorizers, stored_hash
from rostra.server.state.access.acl import DeleteTokens, SetToken
from rostra.server.state.engine import pacing
from rostra.server.state.engine.lookups import SMALL_TABLES, Lookups
from rostra.server.state.engine.resource import Table
from rostra.server.state.history.commands import EnableHistory
from rostra.server.state.isolation import PartlyApplied
from rostra.server.state.store import Store
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied
from tests.support.entries import apply, encode_entry, every_touch
from tests.support.state.samples import CLUSTER, SAMPLES
from tests.support.state.strategies import FURNITURE, all_commands, as_command, histories

pytestmark = pytest.mark.slow

#: Declarations and caches, and two attributes that no query reads.
NOT_COMPARED = {"all", "deletions", "index_of", "spelling", "_things", "_shown", "_checks_for", "coming", "ends"}


def readable(tables):
    """Return a copy of each table and of all derived data, unless its readers must wait."""
    found = {}
    for name in vars(tables).keys() - NOT_COMPARED:
        with suppress(PartlyApplied):
            part = getattr(tables, name)
            if isinstance(vars(tables)[name], Table):
                found[name] = looked_up(part.rows)
            elif name in ("accessors", "node_by_fold"):
                found[name] = looked_up(part)
            else:
                found[name] = repr(part)
    assert found.keys() >= get_annotations(Lookups, format=Format.STRING).keys() - NOT_COMPARED
    assert all(dict(getattr(tables, name).rows) == found[name] for name in SMALL_TABLES)
    found["members_like"] = [tables.members_like(name, "cd" * 32, "") for name in ("S1", "c1")]
    return found


def looked_up(rows):
    """Return a copy of rows by point lookups, because a changed table may not be iterable."""
    keys = rows if isinstance(rows, dict) else rows._current | rows.previous
    return {key: rows[key] for key in keys if key in rows}


def compare_with_pauses(commands):
    """Apply the commands with and without pauses. Return the number of pauses."""
    whole = Store()
    paused = Store()
    pauses = 0
    for command in commands:
        entry = encode_entry(command, cluster_id=CLUSTER)
        expected = apply(whole, entry)
        before = readable(paused.tables)
        touches = []
        effects = []
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(pacing, "STEP_WORK", 0)
            while True:
                results, invalidated, caused = paused.apply_all([entry])
                touches += invalidated
                effects += caused
                if results:
                    break
                pauses += 1
                assert [name for name, part in readable(paused.tables).items() if part != before[name]] == [], command
        assert results == [expected.result]
        assert set(every_touch(touches)) >= set(expected.invalidated)
        assert set(map(type, effects)) == set(map(type, expected.effects))
    assert list(paused.capture()) == list(whole.capture())
    assert paused.timeline.queue == whole.timeline.queue
    return pauses


def test_every_kind_of_command_is_invisible_while_it_pauses():
    assert compare_with_pauses([SAMPLES["cluster.bootstrap"], *FURNITURE, *SAMPLES.values()]) > len(SAMPLES)


@settings(max_examples=15, deadline=None)
@given(histories(all_commands, [SAMPLES["cluster.bootstrap"], *FURNITURE, EnableHistory("a")]))
def test_cascades_and_rollbacks_are_invisible_while_they_pause(history):
    assert compare_with_pauses(map(as_command, history)) > 0


def test_tokens_resolve_until_their_deletion_ends(log, monkeypatch):
    log.do(SAMPLES["acl.begin"])
    tokens = TokenAuthorizers(lambda: log.store, AclSettings(), "dc1")
    for name in "abc":
        log.do(SetToken(name, {"hash": stored_hash(log.store.tables, name)}))
        tokens(Caller(name))
    log.do(DeleteTokens(("c",)))
    monkeypatch.setattr(pacing, "STEP_WORK", 0)
    entry = encode_entry(DeleteTokens(("a", "b")), cluster_id=log.store.cluster_id)

    while not log.store.apply_all([entry])[0]:
        assert tokens(Caller("a")).key_read("key")
        with pytest.raises(Denied):
            tokens(Caller("c"))

    with pytest.raises(Denied):
        tokens(Caller("a"))
