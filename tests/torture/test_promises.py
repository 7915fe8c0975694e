"""`make torture` in CI and in the release tier, its named schedules, and proof that each of its oracles can fail."""

import os
import shutil

import pytest

from tests.support.modules import run_module
from tests.torture.fleet import missing_tools
from tests.torture.promises import Promise

pytestmark = [
    pytest.mark.slow,
    pytest.mark.netns,
    pytest.mark.alone,
    pytest.mark.timeout(2400),
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("nft"), reason="needs root and nftables"),
    pytest.mark.skipif(bool(missing_tools()), reason=missing_tools()),
]


@pytest.mark.seeds(1)
def test_promises_hold_for_three_minutes(seed):
    assert run_module("tests.torture", "--minutes=3", f"--seed={seed}") == 0


@pytest.mark.long
@pytest.mark.seeds(2)
def test_promises_hold_for_fifteen_minutes(seed):
    assert run_module("tests.torture", "--minutes=15", f"--seed={seed}") == 0


@pytest.mark.long
def test_bugs_that_it_has_found_stay_fixed():
    assert run_module("tests.torture", "--schedule=all", "--keep-going") == 0


@pytest.mark.long
def test_every_oracle_can_fail(capfd):
    status = run_module("tests.torture", "--schedule=sabotage")

    output = capfd.readouterr().out
    print(output)
    assert status == 1
    assert [promise.name for promise in Promise if promise.name not in output] == []
