"""The timers of closed locks."""

from functools import partial
from operator import itemgetter

import pytest

from rostra.server.node.lock_timers import REPORTED_S, LockTimers


def test_shorter_closing_does_not_open_a_lock_early() -> None:
    timers = LockTimers(lambda: 0.0)
    timers.close("a", 18)
    timers.close("a", 1)
    assert timers.left_s("a") == 18


@pytest.mark.parametrize(
    ("barrier_at", "reports_at", "expected_s"),
    [(8.0, [7.9], 21), (8.0, [7.9, 11.5, 12.0], 21), (8.0, [7.9, 8.9, 9.9, 10.9, 11.9], 13), (-50.0, [], 13)],
    ids=["it died", "it restarted", "it reports", "it died long ago"],
)
def test_silence_counts_from_a_followers_barrier_unless_the_follower_has_reported(
    barrier_at: float, reports_at: list[float], expected_s: float
) -> None:
    now = 0.0
    timers = LockTimers(lambda: now)
    events = [(at, partial(timers.note_report, "follower")) for at in reports_at]
    events.append((barrier_at, partial(timers.note_barrier, "follower")))
    events.append((10.0, partial(timers.close, "a", 25, "web1", 10)))
    for at, event in sorted(events, key=itemgetter(0)):
        now = at
        event()

    now = 10.0 + REPORTED_S
    timers.deduct_silence("web1", 0.0)

    assert timers.left_s("a") == expected_s


def test_silence_is_measured_only_after_the_followers_have_reported() -> None:
    now = 0.0
    timers = LockTimers(lambda: now)
    timers.close("a", 18, "Web1", 3)
    timers.close("destroyed", 18, "web2")
    assert timers.silent_nodes() == []
    now = REPORTED_S
    assert timers.silent_nodes() == ["web1"]


def test_silence_shortens_no_later_loss_and_no_earlier_closing() -> None:
    timers = LockTimers(lambda: 0.0)
    timers.close("earlier", 17)
    timers.close("earlier", 18, "web1", 3)
    timers.close("a", 18, "web1", 3)
    timers.deduct_silence("web1", -10.0)
    timers.close("later", 18, "web1", 3)
    assert timers.running() == {"earlier": 17, "a": 15, "later": 18}
