"""The fuzzers and the simulator of links at the sizes of their make targets, with fixed seeds."""

import subprocess
import sys

import pytest

from tests.fuzz.api import NO_NAMESPACE
from tests.sim.links.run import SCENARIOS
from tests.support.processes import REPO, die_with_parent

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(1800)]

SEEDS = 100
SEEDS_PER_TEST = 25


@pytest.mark.parametrize("fuzzer", ["api", "dns", "http"])
def test_fuzzer_finds_nothing(fuzzer):
    status = _run_module(f"tests.fuzz.{fuzzer}", "--seed=2")

    if status == NO_NAMESPACE:
        pytest.skip("cannot create a network namespace")
    assert status == 0


@pytest.mark.parametrize("first", range(0, SEEDS, SEEDS_PER_TEST))
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_invariants_of_links_hold(scenario, first):
    flags = [f"--scenario={scenario}", f"--seed={first}", f"--seeds={SEEDS_PER_TEST}", "--workers=1"]

    assert _run_module("tests.sim.links.run", *flags) == 0


def _run_module(*arguments):
    command = [sys.executable, "-m", *arguments]
    # Linux divides CPU time among sessions. In that of the test workers, the program would slow them all.
    return subprocess.call(command, cwd=REPO, start_new_session=True, preexec_fn=die_with_parent)
