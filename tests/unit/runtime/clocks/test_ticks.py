"""Ticks, and the pace of work that an idle thread needs less often."""

from types import SimpleNamespace

import pytest

from rostra.runtime.clocks import ticks
from rostra.runtime.clocks.ticks import Pace, until_tick_s


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=100.0, cpu_s=0.0)
    loop = SimpleNamespace(time=lambda: clock.now_s)
    monkeypatch.setattr(ticks, "asyncio", SimpleNamespace(get_running_loop=lambda: loop))
    return clock


@pytest.mark.parametrize(("now_s", "period_s"), [(100.1, 1.0), (100.6, 0.5), (100.8, 0.25), (100.85, 0.2)])
def test_different_periods_share_a_tick(clock, now_s, period_s):
    clock.now_s = now_s
    assert now_s + until_tick_s(period_s) == pytest.approx(101.0)


@pytest.mark.parametrize("now_s", [99.999, 100.0, 100.001])
def test_timer_that_fires_early_or_late_waits_for_the_next_tick(clock, now_s):
    clock.now_s = now_s
    assert now_s + until_tick_s(0.25) == pytest.approx(100.25)


def test_tick_that_passed_during_the_work_is_overdue(clock):
    clock.now_s = 100.3
    assert until_tick_s(0.25, ago_s=0.3) == pytest.approx(-0.05)


def test_pace_slows_only_while_the_thread_is_idle(clock):
    pace = Pace(0.1, 0.5, lambda: clock.cpu_s)
    pauses_s = []
    for share in (0.01, 0.01, 0.9, 0.9, 0.01, 0.01):
        pause_s = pace.next_s()
        pauses_s.append(pause_s)
        clock.now_s += pause_s
        clock.cpu_s += share * pause_s
    assert pauses_s == pytest.approx([0.1, 0.4, 0.5, 0.1, 0.1, 0.3])
