"""A test times out with each mutant that is declared to hang."""

import pytest

from tests.mutants.catalogue import MUTANTS
from tests.mutants.verdicts import check_hangs

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.mark.parametrize("mutant", [one for one in MUTANTS if one.hangs], ids=lambda one: one.id)
def test_mutant_makes_a_test_time_out(tree, mutant):
    check_hangs(tree, mutant)
