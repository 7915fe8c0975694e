"""The live migration of a real Consul cluster, under real programs. `migration/run.py` has the steps."""

import pytest

from tests.programs.migration.forms import MARKS, run_form
from tests.programs.site import needs
from tests.support.patroni import PATRONI, POSTGRES

pytestmark = [*MARKS, needs("bin/vault")]
WITH_PATRONI_AND_NOMAD = [
    pytest.mark.skipif(not (PATRONI and POSTGRES), reason="install Debian's patroni, python3-consul and postgresql"),
    needs("bin/nomad"),
]


@pytest.mark.parametrize(
    "form",
    [
        "short",
        pytest.param("full", marks=[*WITH_PATRONI_AND_NOMAD, pytest.mark.alone]),
        pytest.param("faults", marks=WITH_PATRONI_AND_NOMAD),
    ],
)
def test_cluster_moves_back_and_forth_without_losing_a_lock_or_a_write(form):
    run_form(form)
