import pytest

from rostra.server.state.discovery.prepared_query import QUERY_SIZE_MAX, DeleteQuery, Queries, QueriesToRun, SetQuery
from rostra.server.state.key_value.session import CreateSession, DestroySession
from rostra.wire.errors import BadRequest
from tests.support.authorizers import Only

TEMPLATE = {"template": "name_prefix_match", "service": "x"}


def names(store):
    return {row.name for _, row in store.evaluate(Queries()).rows()}


def test_a_query_is_kept_as_it_was_given_until_it_is_deleted(log, reloaded):
    assert log.do(SetQuery("1", {"name": "q", "service": "web", "tags": (), "node_meta": {"b": "1", "a": "2"}})) == "1"
    created = log.store.index
    log.do(SetQuery("1", {"name": "Q2", "service": "web", "tags": ["a"]}, exists=True))
    for store in (log.store, log.replayed(), reloaded(log.store)):
        (row,) = (row for _, row in store.evaluate(Queries()).rows())
        assert row.name == "Q2"
        assert row.tags == ("a",)
        assert row.node_meta is None
        assert row.create_index == created
        assert row.modify_index == created + 1
    log.do(DeleteQuery("1"))
    assert log.ask(Queries()) == {}


def test_names_are_unique_whatever_their_case(log):
    log.do(SetQuery("1", {"name": "web", "service": "x"}))
    log.do(SetQuery("2", {"name": "", **TEMPLATE}))
    for query_id, query, exists in (
        ("3", {"name": "WEB", "service": "x"}, False),
        ("3", {"name": "Web", **TEMPLATE}, False),
        ("2", {"name": "web", "service": "x"}, True),
    ):
        with pytest.raises(BadRequest, match=r"(?i)^name 'web' aliases an existing query name$"):
            log.do(SetQuery(query_id, query, exists=exists))
    with pytest.raises(BadRequest, match="a query template with an empty name already exists"):
        log.do(SetQuery("3", {"name": "", **TEMPLATE}))
    log.do(SetQuery("1", {"name": "WEB", "service": "x"}, exists=True))
    log.do(SetQuery("2", {"name": "other", "service": "x"}, exists=True))
    log.do(SetQuery("3", {"name": "", **TEMPLATE}))
    assert names(log.store) == {"WEB", "other", ""}


def test_queries_are_deleted_with_their_session(log):
    with pytest.raises(BadRequest, match='invalid session "s"'):
        log.do(SetQuery("1", {"service": "x", "session": "s"}))
    log.register("n1")
    log.do(CreateSession("s", "n1", node_checks=()))
    for query_id, name in (("1", ""), ("2", ""), ("3", "named"), ("4", "freed")):
        log.do(SetQuery(query_id, {"name": name, "service": "x", "session": "s"}))
    log.do(SetQuery("4", {"name": "freed", "service": "x"}, exists=True))
    log.do(DestroySession("s"))
    assert names(log.store) == {"freed"}
    log.do(SetQuery("3", {"name": "named", "service": "x"}))


@pytest.mark.parametrize(
    ("command", "why"),
    [
        (SetQuery("9", {"name": "q", "service": "x"}, exists=True), "Cannot modify non-existent prepared query: '9'"),
        (DeleteQuery("9"), "Cannot modify non-existent prepared query: '9'"),
        (SetQuery("1", {"name": "q2", "service": "x"}), "needs an id of its own"),
        (SetQuery("9", {"name": "q2", "service": "x", "tags": ("x" * 9,) * 1000}), f"more than {QUERY_SIZE_MAX}"),
        (SetQuery("9", {"name": "q2", "service": "x", "nope": 1}), "nope"),
        (SetQuery("9", {"name": 5, "service": "x"}), "name"),
    ],
)
def test_invalid_query_is_refused(log, command, why):
    log.do(SetQuery("1", {"name": "q", "service": "x"}))
    before = log.ask(Queries())
    with pytest.raises(BadRequest, match=why):
        log.do(command)
    assert log.ask(Queries()) == before


def test_everybody_may_run_a_query_and_its_token_stays_with_the_servers(log):
    log.do(SetQuery("1", {"name": "a-q", "service": "x", "token": "secret"}))
    log.do(SetQuery("2", {"name": "b-q", "service": "x"}))
    assert [row.name for _, row in log.store.evaluate(Queries(), Only("a")).rows()] == ["a-q"]
    to_run = dict(log.store.evaluate(QueriesToRun(), Only("a")).rows())
    assert {row.name: row.token for row in to_run.values()} == {"a-q": "", "b-q": ""}
