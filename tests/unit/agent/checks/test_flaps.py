"""Flap damping: scores and holds, with a simulated clock."""

from itertools import combinations

from hypothesis import example, given, settings
from hypothesis import strategies as st

from rostra.agent.checks.flaps import Flaps
from rostra.agent.checks.spec import CheckSpec
from rostra.agent.registration.registered import LocalCheck
from rostra.server.state.engine.rows import CheckRow

STATUSES = ("passing", "warning", "critical")


def fail(flaps: Flaps, times: int, now: float = 0.0, status: str = "critical") -> str:
    """Fail and pass the check this many times, and return the reported status."""
    return [flaps.observe(each, now) for each in (status, "passing") * times][-1]


def test_sixth_failure_starts_two_minute_hold() -> None:
    flaps = Flaps("passing")
    assert fail(flaps, 5) == "passing"
    assert fail(flaps, 100) == "critical"
    assert flaps.observe("passing", 119.0) == "critical"
    assert flaps.observe("passing", 120.0) == "passing"
    assert flaps.score(120.0) == 3.0


def test_hold_continues_below_start_score() -> None:
    flaps = Flaps("passing")
    fail(flaps, 6)
    assert fail(flaps, 1, now=110.0) == "critical"
    assert flaps.score(110.0) < 5
    assert flaps.observe("passing", 150.0) == "critical"


def test_a_check_that_only_warns_is_held_as_a_warning_until_it_gets_worse() -> None:
    flaps = Flaps("passing")
    assert fail(flaps, 6, status="warning") == "warning"
    assert fail(flaps, 1) == "critical"


def test_hold_drops_old_critical_status_while_check_warns() -> None:
    flaps = Flaps("passing")
    fail(flaps, 6, status="warning")
    assert fail(flaps, 1) == "critical"
    assert [fail(flaps, 1, 20.0 * n, "warning") for n in range(1, 9)] == 5 * ["critical"] + 3 * ["warning"]


def test_a_check_that_fails_every_forty_seconds_is_never_held() -> None:
    flaps = Flaps("passing")
    assert {fail(flaps, 1, now=40.0 * n) for n in range(200)} == {"passing"}


results = st.tuples(st.sampled_from(STATUSES), st.sampled_from((0.0, 0.0, 1.0, 12.0, 30.0, 90.0, 130.0)))


@settings(deadline=None, max_examples=30, derandomize=True)
@given(st.lists(results, min_size=1, max_size=8), st.lists(results, max_size=40))
@example([("critical", 35.0), ("warning", 0.0), ("passing", 0.0)], [])
@example([("passing", 121.0), *3 * [("critical", 0.0), ("warning", 0.0), ("passing", 0.0)]], [])
def test_damping_limits_writes_and_never_hides_failures(pattern, more) -> None:
    check = LocalCheck(CheckRow("n", "c", status="passing"), CheckSpec("c", "c", "ttl"), flaps=Flaps("passing"))
    now = 0.0
    fell_at = -1000.0
    last = "passing"
    written = []
    for number, (status, pause_s) in enumerate(pattern * 20 + more):
        now += pause_s
        before, check.row = check.row, check.after(status, f"output {number}", now)
        if STATUSES.index(status) > STATUSES.index(last):
            fell_at = now
        last = status
        assert STATUSES.index(check.row.status) >= STATUSES.index(status)
        if now - fell_at > 120:
            assert check.row.status == status
            assert check.row.definition == {}
        if (before.status, before.definition) != (check.row.status, check.row.definition):
            written.append(now)
        elif before.definition:
            assert check.row is before
    for (first, began), (final, ended) in combinations(enumerate(written), 2):
        assert final - first + 1 <= 20 + 8 * (ended - began) / 60
