"""A test fails with each mutant of the hazards of pysyncobj, unless the mutant hangs."""

import pytest

from tests.mutants.catalogue import MUTANTS
from tests.mutants.verdicts import check_fails

pytestmark = [pytest.mark.slow, pytest.mark.long]

SELECTED = [one for one in MUTANTS if one.tests and not one.hangs and one.is_of_pysyncobj]


@pytest.mark.parametrize("mutant", SELECTED, ids=lambda one: one.id)
def test_mutant_fails_a_test(tree, baseline, mutant):
    check_fails(tree, mutant)
