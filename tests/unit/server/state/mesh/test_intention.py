from types import SimpleNamespace

import pytest

from rostra.server.state.mesh.intention import DeleteIntention, Intentions, IntentionsFor, SetIntention
from rostra.wire.errors import BadRequest, Conflict


def test_an_intention_is_created_and_changed_under_one_id(log):
    first = log.do(SetIntention("web", "db", "allow", id="chosen"), at_ms=5)
    assert first == "chosen"
    created = log.store.index
    assert log.do(SetIntention("web", "db", "deny"), at_ms=9) == "chosen"
    row = log.ask(Intentions())["web", "db"]
    assert row.action == "deny"
    assert row.precedence == 9
    assert row.created_at_ms == 5
    assert row.updated_at_ms == 9
    assert row.create_index == created
    assert row.modify_index == log.store.index


def test_generated_id_is_deterministic(log):
    chosen = log.do(SetIntention("web", "db", "allow"))
    assert len(chosen) == 36
    rows = log.replayed().evaluate(Intentions()).rows()
    assert [row.id for _, row in rows] == [chosen]


def test_setting_the_same_again_changes_nothing(log):
    log.do(SetIntention("web", "db", "allow", meta={"b": "1", "a": "2"}), at_ms=5)
    log.do(SetIntention("web", "db", "allow", meta={"a": "2", "b": "1"}), at_ms=9)
    assert log.last.invalidated == ()
    assert log.ask(Intentions())["web", "db"].updated_at_ms == 5


@pytest.mark.parametrize(
    ("source", "destination", "action", "text"),
    [
        ("", "db", "allow", "^SourceName must be set"),
        ("web", "", "allow", "^DestinationName must be set"),
        ("we*", "db", "allow", "^SourceName: wildcard"),
        ("web", "d*", "allow", "^DestinationName: wildcard"),
        ("web", "db", "zork", "^Action must be set to 'allow' or 'deny'"),
    ],
)
def test_a_wrong_intention_is_refused(log, source, destination, action, text):
    with pytest.raises(BadRequest, match=text):
        log.do(SetIntention(source, destination, action))


def test_intentions_for_a_destination_include_wildcards(log):
    for source, destination in (("web", "db"), ("*", "db"), ("web", "*"), ("*", "*"), ("web", "api")):
        log.do(SetIntention(source, destination, "allow"))
    assert list(log.ask(IntentionsFor("db"))) == [("*", "*"), ("*", "db"), ("web", "*"), ("web", "db")]
    assert list(log.ask(IntentionsFor("*"))) == [("*", "*"), ("web", "*")]
    assert IntentionsFor("db").row(log.store.view(), ("web", "api")) is None
    assert log.store.evaluate(IntentionsFor("db")).watch_keys == ("intention:*", "intention:db")


def test_a_deletion_leaves_its_index(log):
    log.do(SetIntention("web", "db", "allow"))
    assert log.do(DeleteIntention("web", "db")) is True
    assert log.ask(Intentions()) == {}
    assert log.index_of(IntentionsFor("db")) == log.index_of(Intentions()) == log.store.index
    log.do(DeleteIntention("web", "db"))
    assert log.last.invalidated == ()


@pytest.mark.parametrize(("source", "destination"), [("web", "DB"), ("Web", "db"), ("WEB", "Db")])
def test_names_that_differ_by_case_are_the_same_intention(log, source, destination):
    log.do(SetIntention("web", "DB", "deny", id="x"))
    before = log.ask(Intentions())
    with pytest.raises(Conflict, match="duplicate intention found: DENY default/web => default/DB "):
        log.do(SetIntention(source, destination, "allow", id="y"))
    assert log.ask(Intentions()) == before
    log.do(SetIntention(source, destination, "allow"))
    assert [(*key, row.action, row.id) for key, row in log.ask(Intentions()).items()] == [
        (source, destination, "allow", "x")
    ]


def test_a_destination_is_found_in_any_spelling(log):
    log.do(SetIntention("web", "DB", "deny"))
    index = log.index_of(IntentionsFor("db"))
    assert list(log.ask(IntentionsFor("dB"))) == [("web", "DB")]
    log.do(SetIntention("api", "Db", "deny"))
    assert log.index_of(IntentionsFor("db")) > index


def test_an_update_by_id_moves_the_intention_and_never_takes_the_place_of_another(log):
    created = log.do(SetIntention("u1", "ud", "deny", id="x")) and log.store.index
    log.do(SetIntention("u2", "ud", "allow", id="y"))
    for name in ("u2", "U2"):
        with pytest.raises(Conflict, match="duplicate intention found: ALLOW default/u2 => default/ud "):
            log.do(SetIntention(name, "ud", "deny", id="x"))
    assert {row.id: row.action for row in log.ask(Intentions()).values()} == {"x": "deny", "y": "allow"}
    log.do(SetIntention("u3", "ud", "deny", id="x"))
    log.do(SetIntention("U3", "UD", "deny", id="x"))
    assert list(log.ask(Intentions())) == [("U3", "UD"), ("u2", "ud")]
    assert log.ask(Intentions())["U3", "UD"].create_index == created


def test_case_duplicates_of_older_versions_are_merged(log, reloaded):
    """Build an older version's state: rows and destination indexes in their original spelling."""
    log.do(SetIntention("web", "DB", "deny", id="x"))
    table = log.store.tables.intentions
    watch_keys = log.store.tables.watch_keys
    table.put(("web", "db"), table.rows["web", "DB"]._replace(destination="db", action="allow", id="y"))
    index = watch_keys.rows.pop("intention:db")
    watch_keys.put("intention:DB", index)
    log.store = reloaded(log.store)
    assert list(log.ask(IntentionsFor("db"))) == [("web", "DB"), ("web", "db")]
    assert log.index_of(IntentionsFor("db")) == index
    log.do(SetIntention("web", "db", "deny"))
    assert list(log.ask(Intentions())) == [("web", "db")]


@pytest.mark.parametrize(("count", "description"), [(2048, ""), (477, "d" * 512)])
def test_destination_limit_refuses_additions_but_allows_updates(log, count, description):
    for n in range(count):
        log.do(SetIntention(f"s{n:04}", "db", "allow", description, id=f"id{n}"))
    leader = SimpleNamespace(tables=log.store.tables)
    with pytest.raises(BadRequest, match="too many intentions for DB"):
        SetIntention("other", "DB", "allow", description).before_log(leader)
    for source, destination, known in (("S0001", "db", ""), ("other", "db", "id1"), ("other", "api", "")):
        SetIntention(source, destination, "deny", description, id=known).before_log(leader)
