"""Canary weights, traffic windows and rollback limits."""

from typing import Any

import pytest

from rostra.mesh.rollout import BOUNDS_MS, Bounds, Window, is_significant, shifted
from rostra.wire.errors import BadRequest


def weights(percent: float, **before: float) -> dict[str, float]:
    splits = [{"ServiceSubset": name, "Weight": weight} for name, weight in before.items()]
    return {one["ServiceSubset"]: one["Weight"] for one in shifted(splits, "api", "new", percent)}


def test_shift_keeps_proportions_of_other_splits() -> None:
    assert weights(0.01, a=75, b=25) == {"a": 75, "b": 24.99, "new": 0.01}
    assert weights(10, a=0, new=100) == {"a": 90, "new": 10}
    with pytest.raises(BadRequest, match="-from"):
        weights(10, a=0, b=0, new=100)


def test_window_tolerates_envoy_restarts() -> None:
    def rows(**requests: int) -> list[Any]:
        same = {"Envoy": "", "Subset": "v2", "Failures": 0, "Within": [0] * len(BOUNDS_MS)}
        return [same | {"Node": node, "Requests": count} for node, count in requests.items()]

    assert Window().plus(rows(a=5, reset=900, gone=7), rows(a=6, reset=20, comes=5000), "v2").requests == 21


@pytest.mark.parametrize(
    ("window", "early", "late"),
    [
        (Window(1000, 10), False, False),
        (Window(1000, 11), False, True),
        (Window(20, 5), True, True),
        (Window(20, 1), False, False),
        (Window(100, 0, tuple(100 if bound >= 500 else 90 for bound in BOUNDS_MS)), False, True),
    ],
)
def test_canary_rolls_back_on_errors_or_latency_but_not_by_chance(window: Window, early: bool, late: bool) -> None:
    assert [bool(Bounds(1, 300, 100).broken_by(window, is_over=is_over)) for is_over in (False, True)] == [early, late]


@pytest.mark.parametrize(
    ("canary", "others", "is_rolled_back"),
    [(50, 0, True), (5, 0, True), (4, 0, False), (50, 450, False), (26, 180, False), (50, 180, True), (0, 90, False)],
)
def test_only_403s_beyond_those_of_other_subsets_roll_back(canary: int, others: int, is_rolled_back: bool) -> None:
    window = Window(100 - canary, forbidden=canary)
    baseline = Window(900 - others, forbidden=others)
    excess = Bounds(1, 0, 100).excess_of_403s(window, baseline)
    assert bool(excess and is_significant(window, baseline)) == is_rolled_back
