"""`make bench` fails for a regression, and not for a target that Rostra has not reached."""

import pytest

from bench.compare import report, rows
from bench.compare.floors import FLOORS
from bench.compare.row import Result
from bench.compare.samples import Sample


def test_every_row_has_a_floor():
    assert FLOORS.keys() == {row.name for row in rows.select([])}


@pytest.mark.parametrize(("rate", "has_regressed"), [(80, False), (40, True)])
def test_only_a_ratio_below_the_floor_is_a_regression(rate, has_regressed):
    (row,) = rows.select(["proxy-http"])

    result = Result(row, target=1.0, floor=0.5, samples={"Rostra": [Sample(rate)], "Consul": [Sample(100)]})

    assert result.has_regressed == has_regressed
    assert ("REGRESSED" in report.progress(result)) == has_regressed
    assert "| 1, not reached |" in report.markdown([result], ["Rostra", "Consul"])


@pytest.mark.parametrize("side", ["Rostra", "Consul"])
def test_errors_make_a_row_invalid_but_only_rostras_fail_the_run(side):
    (row,) = rows.select(["dns-random"])
    samples = {"Rostra": [Sample(100)], "Consul": [Sample(100)], side: [Sample(100, errors={"late_updates": 20})]}

    result = Result(row, floor=0.5, samples=samples)

    assert "INVALID" in report.progress(result)
    assert result.has_failed == (side == "Rostra")
