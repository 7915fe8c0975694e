"""A test fails with each mutant that does not hang."""

import pytest

from tests.mutants.catalogue import MUTANTS
from tests.mutants.verdicts import check_baseline, check_fails

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.fixture(scope="module")
def baseline(request, tree):
    """Run the tests of all selected mutants once without a mutant."""
    selected = [item.callspec.params["mutant"] for item in request.session.items if item.path == request.path]
    check_baseline(tree, selected)


@pytest.mark.parametrize("mutant", [one for one in MUTANTS if one.tests and not one.hangs], ids=lambda one: one.id)
def test_mutant_fails_a_test(tree, baseline, mutant):
    check_fails(tree, mutant)
