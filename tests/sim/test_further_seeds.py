"""Seeds of each scenario that the other tests do not run. `make sim` and `make sim-links` do the long runs."""

import pytest

from tests.sim import run as cluster
from tests.sim.links import run as links

pytestmark = [pytest.mark.slow, pytest.mark.long]


@pytest.mark.seeds(*range(50, 75))
def test_invariants_of_one_cluster_hold(seed):
    outcome = cluster.run_seed(seed)

    assert not outcome.invariant, outcome.report()


@pytest.mark.parametrize("scenario", links.SCENARIOS)
@pytest.mark.seeds(*range(50, 75))
def test_invariants_of_links_hold(scenario, seed):
    outcome = links.run_seed(seed, scenario)

    assert not outcome.invariant, outcome.report()
