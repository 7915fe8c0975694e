"""Ordinary requests stay within their budgets of calls and bytecodes (bench/README.md)."""

import sys
from pathlib import Path

import pytest

from bench.cost import budgets
from bench.cost.counters import Cost
from tests.support.processes import new_host, run

REPOSITORY = Path(__file__).parents[3]


@pytest.mark.e2e
@pytest.mark.slow
@pytest.mark.timeout(1900)
@pytest.mark.skipif(sys.version_info[:2] != budgets.PYTHON, reason="the budgets are for another version of Python")
@pytest.mark.parametrize("profile", ["defaults", pytest.param("new", marks=pytest.mark.nightly)])
def test_requests_stay_within_their_budgets(profile):
    network = new_host().rpartition(".")[0] + ".25"  # .251 and .252, which `new_host` never returns
    command = [sys.executable, "-m", "bench.cost", f"--profile={profile}", f"--network={network}"]
    done = run(command, timeout_s=1850, cwd=REPOSITORY)
    assert done.status == 0, done.out + done.err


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
