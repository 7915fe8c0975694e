"""The phases of the agent's contact with the servers."""

import math

import pytest

from rostra.agent.cluster import contact as thresholds
from rostra.agent.cluster.contact import Contact, Phase


def after(history: str, fleet: int = 0, **options) -> Contact:
    """Return a new contact after the events in `history`. A number lets so many seconds pass."""
    now_s = 0.0
    contact = Contact(lambda: now_s, fleet=lambda: fleet, **options)
    events = {"leader": contact.leader_reported, "lost": contact.leader_lost, "failed": contact.attempt_failed}
    for word in history.split():
        if word in events:
            events[word]()
        else:
            now_s += float(word)
    return contact


@pytest.mark.parametrize(
    ("history", "options", "expected"),
    [
        ("", {}, Phase.FAILING_OVER),
        ("2.1", {}, Phase.CUT_OFF),
        ("leader", {}, Phase.CURRENT),
        ("leader 60", {}, Phase.CURRENT),  # a stall of the agent itself
        ("leader lost 2", {}, Phase.FAILING_OVER),
        ("leader lost 2.1", {}, Phase.CUT_OFF),
        ("leader 1.5 lost 0.6", {}, Phase.CUT_OFF),
        ("leader lost 4", {}, Phase.CUT_OFF),
        ("leader lost 4.1", {}, Phase.OUTAGE),
        ("leader lost 5", {"raft_multiplier": 2}, Phase.CUT_OFF),
        ("leader lost 6", {"fleet": 1000}, Phase.CUT_OFF),
        ("leader lost 6.6", {"fleet": 5000, "raft_multiplier": 10}, Phase.OUTAGE),
        ("leader lost 10", {}, Phase.OUTAGE),
        ("leader lost 10.1", {}, Phase.LONG_OUTAGE),
        ("leader lost failed", {}, Phase.OUTAGE),
        ("leader lost failed", {"is_server": True}, Phase.CUT_OFF),
        ("leader lost failed lost", {}, Phase.OUTAGE),  # a server without a leader ends no outage
        ("leader lost failed 60 leader", {}, Phase.CURRENT),
        ("leader lost failed 60 leader lost", {}, Phase.FAILING_OVER),
    ],
)
def test_phase(history: str, options: dict, expected: Phase) -> None:
    contact = after(history, **options)
    assert contact.phase is expected
    assert contact.is_cut_off == (expected >= Phase.CUT_OFF)


@pytest.mark.parametrize(
    ("history", "expected_s"),
    [("leader lost 9 leader 5", math.inf), ("leader lost 11", 0), ("leader lost 11 leader 5", 5)],
)
def test_time_since_a_long_outage(history: str, expected_s: float) -> None:
    assert after(history).since_outage_s() == expected_s


@pytest.mark.parametrize(
    ("timeout_s", "has_foreign_sessions", "lease_s"), [(0, False, 9), (4, False, 9), (40, False, 39), (40, True, 9)]
)
def test_lease_follows_a_longer_session_timeout(timeout_s: float, has_foreign_sessions: bool, lease_s: float) -> None:
    contact = Contact.established()
    contact.session_timeout_s = timeout_s
    contact.has_foreign_sessions = has_foreign_sessions
    assert contact.lease_s == lease_s


def test_thresholds_are_listed_in_ascending_order() -> None:
    values = [value for name, value in vars(thresholds).items() if name.endswith("_S")]
    assert values == sorted(values)
