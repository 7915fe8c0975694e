"""A listing with a separator shows what a listing of all keys would show, without visiting them."""

import random

import pytest

from rostra.acl.authorizer import EVERYTHING
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.required_permissions import RecordingAuthorizer, has_permissions
from rostra.acl.rules import Grant
from rostra.server.state.engine import range_max
from rostra.server.state.engine.evaluation import row_key
from rostra.server.state.key_value.kv import DeleteKey, DeleteTree, KeyNames, SetKey
from rostra.server.state.membership.cluster import ReapTombstones

NOT_SECRETS = PolicyAuthorizer(frozenset({Grant("key", "v/", True, "read"), Grant("key", "v/b/secret/", True, "deny")}))


def name(chance, longest=5):
    return "".join(chance.choices("ab/\U0010ffff", (3, 3, 3, 1), k=chance.randint(0, longest)))


def cut(rows, query):
    return {"".join(key.removeprefix(query.prefix).partition(query.separator)[:2]) for key, _ in rows}


@pytest.mark.slow
def test_folder_is_listed_if_any_of_its_keys_is_readable(log):
    chance = random.Random(1)
    for _ in range(600):
        key = name(chance) or "a"
        rules = {Grant("key", name(chance, 4), chance.random() < 0.6, level) for level in ("read", "deny") * 3}
        can = PolicyAuthorizer(frozenset(rules), chance.random() < 0.5)
        query = KeyNames(name(chance, 1), chance.choice(("/", "a", "b/", "//")))
        evaluated = log.store.evaluate(query, can).query
        watched = log.ask(evaluated)

        log.do(chance.choice((SetKey(key, b""), SetKey(key, b""), DeleteKey(key))))

        folded = log.store.evaluate(query, can)
        whole = log.store.evaluate(KeyNames(query.prefix), can)
        assert cut(folded.rows(), query) == cut(whole.rows(), query)
        assert (folded.index, folded.hides) == (whole.index, whole.hides)
        changed = row_key(evaluated, key)
        watched[changed] = evaluated.row(log.store.view(), changed)
        assert {one: row for one, row in watched.items() if row} == log.ask(evaluated)


@pytest.mark.parametrize(("can", "folders"), [(EVERYTHING, {"a/", "b/"}), (NOT_SECRETS, {"a/"})])
def test_listing_skips_folders_tombstones_and_denied_keys(log, can, folders):
    for number in range(50):
        for folder in ("a/", "b/secret/", "gone"):
            log.do(SetKey(f"v/{folder}{number}", b""))
    log.do(DeleteTree("v/gone"))
    query = KeyNames("v/", "/")
    assert cut(log.store.evaluate(query, can).rows_if_few(2), query) == folders


def test_listing_is_not_shared_with_a_token_that_may_read_less(log):
    log.do(SetKey("v/b/secret/1", b""))
    recording = RecordingAuthorizer(EVERYTHING)
    log.store.evaluate(KeyNames("v/", "/"), recording).rows()
    assert not has_permissions(NOT_SECRETS, recording.required or ())


@pytest.mark.slow
def test_index_of_a_prefix_is_that_of_its_last_write_or_deletion(log, monkeypatch):
    monkeypatch.setattr(range_max, "BLOCK_NAMES_MAX", 4)
    chance = random.Random(2)
    tables = log.store.tables
    for step in range(1, 600):
        key = "k" + name(chance, 3)
        log.do(SetKey(key, b""))
        if chance.random() < 0.8:
            log.do(DeleteKey(key))
        if step % 150 == 0:
            log.do(ReapTombstones("kv", log.store.index - 30))
        prefix = "k" + name(chance, 2)
        indexes = tables.tombstones.rows | {row.key: row.modify_index for row in tables.kv.rows.values()}
        names = sorted(one for one in indexes if one.startswith(prefix))
        assert list(tables.names_under(prefix)) == names
        if tables.kv.rows.keys().isdisjoint(names):  # an empty listing has the index of the whole store
            names = list(indexes)
        assert log.index_of(KeyNames(prefix)) == max([tables.floors.rows["kv"], *map(indexes.get, names)])
