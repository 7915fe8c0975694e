"""`make cost` reports each count above its budget."""

import pytest

from bench.cost import budgets
from bench.cost.counters import Cost


@pytest.mark.parametrize(
    ("measured", "expected"),
    [
        ({"read": Cost(103, 1030)}, []),
        ({"read": Cost(104, 900)}, ["read: 104 calls, 4.0% above the budget of 100"]),
        ({"read": Cost(50, 1031)}, ["read: 1031 bytecodes, 3.1% above the budget of 1000"]),
        ({"write": Cost(1, 1)}, ["write: no budget"]),
    ],
)
def test_count_may_exceed_its_budget_by_three_percent(measured, expected):
    assert budgets.overruns(measured, {"read": Cost(100, 1000)}) == expected
