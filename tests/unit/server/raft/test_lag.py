"""A follower's lag in time."""

import pytest

from rostra.server.raft.replication import SAMPLES_MAX, LagClock

SECOND = 1_000_000_000


@pytest.mark.parametrize(("match_index", "lag_s"), [(0, 60), (10, 58), (11, 5), (499, 5), (500, 0), (501, 0)])
def test_lag_is_the_age_of_the_oldest_missing_entry(match_index: int, lag_s: float) -> None:
    clock = LagClock()
    for index, at_s in [(10, 0), (10, 1), (11, 2), (11, 54), (500, 55), (500, 59)]:
        clock.sample(index, at_s * SECOND)
    assert clock.lag_s(match_index, 60 * SECOND) == lag_s


def test_idle_time_does_not_displace_samples() -> None:
    clock = LagClock()
    for at_s in range(2 * SAMPLES_MAX):
        clock.sample(7, at_s * SECOND)
    assert clock.lag_s(6, 2 * SAMPLES_MAX * SECOND) == 2 * SAMPLES_MAX
