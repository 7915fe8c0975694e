"""The timers of closed locks."""

from __future__ import annotations

import pytest

from rostra.server.node.lock_timers import REPORTED_S, LockTimers


def test_shorter_closing_does_not_open_a_lock_early() -> None:
    timers = LockTimers(lambda: 0.0)
    timers.close("a", 18)
    timers.close("a", 1)
    assert timers.left_s("a") == 18


@pytest.mark.parametrize(
    ("node", "announced", "expected_s"),
    [("Web1", 0.0, 27.0), ("other", 0.0, 18.0), ("", 0.0, 18.0), ("web1", 18.0, 18.0)],
    ids=["its node", "another node", "short lock delay", "after the closed time"],
)
def test_announced_restart_of_the_holders_agent_prolongs_the_closed_time(
    node: str, announced: float, expected_s: float
) -> None:
    timers = LockTimers(lambda: 0.0)
    timers.close("a", 18, node)
    timers.restarts["web1"] = announced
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
