import pytest

from rostra.server.state.discovery.catalog import Deregister
from rostra.server.state.key_value import lock
from rostra.server.state.key_value.kv import DeleteKey, DeleteTree, SetKey
from rostra.server.state.key_value.lock import about_lock
from rostra.server.state.key_value.session import CreateSession, DestroySession, ExpireSession
from rostra.server.state.membership.cluster import RaiseLevel
from rostra.wire.feature_level import LEVEL


@pytest.fixture
def locked(log):
    """A log whose key `l` is locked by session `s`, which relies on check `c`, since index 7."""
    log.do(RaiseLevel(LEVEL))
    log.register("n1", None, {"id": "c", "status": "passing"})
    log.do(CreateSession("s", "n1", "job", lock_delay_ms=500, node_checks=("C",)))
    log.do(SetKey("l", b"1", acquire="s"), at_ms=1000)
    return log


def last(log):
    """(who, since, until, why, about, lock-delay) of the last hold that ended."""
    past = about_lock(log.store.tables, "l")["past"]
    return past.session, past.since_ms, past.until_ms, past.why, past.about, past.lock_delay_ms


def test_hold_records_its_start_and_session(locked):
    index = locked.last.index
    locked.do(SetKey("l", b"2", acquire="s"), at_ms=2000)  # it goes on
    locked.do(SetKey("l", b"3"), at_ms=3000)
    about = about_lock(locked.store.tables, "l")
    assert about["hold"] == ("l", index, 1000)
    assert about["key"].value == b""
    assert about["key"].session == "s"
    assert about["past"] is None
    assert about["session"].name == "job"
    assert about["checks"] == (("C", "passing"),)


@pytest.mark.parametrize(
    ("command", "ending"),
    [
        (SetKey("l", b"", release="s"), ("released", "", 0)),
        (DeleteKey("l"), ("deleted", "", 0)),
        (DeleteTree(""), ("deleted", "", 0)),
        (DestroySession("s"), ("destroyed", "", 500)),
        (ExpireSession("s", 99), ("expired", "", 500)),
        (Deregister("n1", check_id="c"), ("check-gone", "c", 500)),
        (Deregister("n1"), ("check-gone", "c", 500)),
    ],
)
def test_reason_for_the_last_holds_end_is_recorded(locked, command, ending):
    locked.do(command, at_ms=2000)
    assert last(locked) == ("s", 1000, 2000, *ending)
    assert about_lock(locked.store.tables, "l")["hold"] is None


def test_critical_check_or_removed_node_ends_a_hold(locked):
    locked.register("n1", None, {"id": "c", "status": "critical"})
    assert last(locked)[3:] == ("check-critical", "c", 500)
    locked.register("n2")
    locked.do(CreateSession("t", "n2", behavior="delete", node_checks=()))
    locked.do(SetKey("l", b"1", acquire="t"))
    assert last(locked)[0] == "s", "it stays known while another holds the lock"
    locked.do(Deregister("n2"))
    assert last(locked)[3:] == ("node-gone", "", 15_000)
    assert about_lock(locked.store.tables, "l")["key"] is None


def test_the_newest_endings_are_kept(locked, monkeypatch):
    monkeypatch.setattr(lock, "PAST_HOLDS_KEPT", 3)
    for key in ("a", "b", "c", "a", "d"):
        locked.do(SetKey(key, b"", acquire="s"))
        locked.do(SetKey(key, b"", release="s"))
    assert set(locked.store.tables.past_holds.rows) == {"c", "a", "d"}
    assert set(locked.store.tables.holds.rows) == {"l"}


def test_no_lock_history_at_the_first_feature_level(early_log):
    early_log.register("n1")
    early_log.do(CreateSession("s", "n1", node_checks=()))
    early_log.do(SetKey("l", b"", acquire="s"))
    early_log.do(SetKey("m", b"", acquire="s"))
    early_log.do(SetKey("m", b"", release="s"))
    assert early_log.store.tables.holds.rows == early_log.store.tables.past_holds.rows == {}
    early_log.do(RaiseLevel(LEVEL))
    early_log.do(DestroySession("s"), at_ms=2000)
    assert last(early_log) == ("s", 0, 2000, "destroyed", "", 15_000)
