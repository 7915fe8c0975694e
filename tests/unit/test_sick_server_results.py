"""How `bench.sick_server` turns the times of requests into results."""

import math

import pytest

from bench.sick_server.results import Write, latency_back_s, longest_delay_s


@pytest.mark.parametrize(
    ("seen", "expected_s"), [([9, 12.5, 14.5], 0.5), ([13, 17, 17], 5), ([9, 13], math.inf), ([9, 13, 21], math.inf)]
)
def test_delay_is_that_of_the_slowest_change_during_the_illness(seen: list[float], expected_s: float) -> None:
    assert longest_delay_s([8, 12, 14], seen, since=10, until=20) == expected_s


@pytest.mark.parametrize(
    ("slow_seconds", "expected_s"),
    [((), 0), ((10,), 1), ((10, 11, 12), 3), ((10, 15), 1), ((10, 15, 16), 7), (range(10, 20), math.inf)],
)
def test_latency_is_back_after_the_last_slow_period(slow_seconds: tuple[int, ...], expected_s: float) -> None:
    writes = [Write(at + 0.1, at + (0.13 if at in slow_seconds else 0.11), True) for at in range(20)]
    assert latency_back_s(writes, since=10, until=20) == expected_s


def test_failed_and_unfinished_writes_are_slow() -> None:
    usual = [Write(at, at + 0.01, True) for at in range(10)]
    failed = [Write(at, at + 0.01, False) for at in range(10, 20)]
    assert latency_back_s(usual, since=10, until=20) == math.inf
    assert latency_back_s(usual + failed, since=10, until=20) == math.inf
