"""The simulator notices each mutant that has a seed."""

import pytest

from tests.mutants.catalogue import MUTANTS
from tests.mutants.verdicts import check_violates

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.mark.parametrize("mutant", [one for one in MUTANTS if one.seed is not None], ids=lambda one: one.id)
def test_mutant_violates_an_invariant(tree, mutant):
    check_violates(tree, mutant)
