"""Each mutant of `make mutants` as a test, so that CI can take them in turn."""

import re

import pytest

from tests.mutants.catalogue import MUTANTS
from tests.mutants.run import BOUND_S, Copy, try_mutant

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.timeout(3 * BOUND_S)]


@pytest.fixture(scope="module")
def copy(request, tmp_path_factory):
    """Provide a copy of the tree, in which the tests of all selected mutants pass."""
    copy = Copy(tmp_path_factory.mktemp("mutants") / "rostra")
    selected = [item.callspec.params["mutant"] for item in request.session.items if item.path == request.path]
    if tests := sorted({test for mutant in selected for test in mutant.tests}):
        assert copy.tests(tests, stop_early=False, timeout_s=BOUND_S) == ([], "")
    return copy


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.id)
def test_mutant_is_caught(copy, mutant):
    outcome = try_mutant(copy, mutant)

    assert outcome.by, outcome.trouble or f"no test notices: {mutant.what}"
    if mutant.seeds:
        seed = int(re.search(r"seed (\d+):", outcome.by)[1])
        assert copy.simulation(range(seed, seed + 1), mutant.scenario) == ("", ""), "it also fails without the mutant"
