import pytest

from rostra.server.state.discovery.event import EVENT_SIZE_MAX, EVENTS_KEPT, Events, FireEvent
from rostra.wire.errors import BadRequest
from tests.support.authorizers import Only


def test_the_newest_events_are_kept_in_their_order(log, reloaded):
    for number in range(EVENTS_KEPT + 3):
        log.do(FireEvent(f"id-{number}", "deploy", b"%d" % number))
    for store in (log.store, reloaded(log.store)):
        assert [row.id for _, row in store.evaluate(Events()).rows()] == [f"id-{n}" for n in range(3, EVENTS_KEPT + 3)]
    assert log.index_of(Events()) == log.store.index


def test_an_event_that_is_too_large_or_has_no_name_is_refused(log):
    log.do(FireEvent("id", "n", b"x" * (EVENT_SIZE_MAX - 1)))
    with pytest.raises(BadRequest, match="exceeds configured limit of 512 bytes"):
        log.do(FireEvent("id", "n", b"x" * (EVENT_SIZE_MAX - 1), node_filter="a"))
    with pytest.raises(BadRequest, match="needs an id and a name"):
        log.do(FireEvent("id", ""))


def test_events_that_a_caller_may_not_read_are_left_out(log):
    log.do(FireEvent("1", "deploy"))
    log.do(FireEvent("2", "secret"))
    assert [row.name for _, row in log.store.evaluate(Events(), Only("de")).rows()] == ["deploy"]
