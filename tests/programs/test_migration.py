"""The live migration of a real Consul cluster, under real programs. `migration/run.py` has the steps."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

import pytest

from tests.programs.migration.events import PHASES
from tests.programs.site import needs
from tests.support.patroni import PATRONI, POSTGRES
from tests.support.processes import REPO
from tests.support.real_consul import needs_consul

pytestmark = [
    pytest.mark.programs,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("nft"), reason="needs root and nftables"),
    needs_consul,
    needs("bin/vault"),
]
LONG = [
    pytest.mark.long,
    pytest.mark.skipif(not (PATRONI and POSTGRES), reason="install Debian's patroni, python3-consul and postgresql"),
    needs("bin/nomad"),
]


@pytest.mark.parametrize("form", ["short", pytest.param("full", marks=LONG), pytest.param("faults", marks=LONG)])
@pytest.mark.long
def test_cluster_moves_back_and_forth_without_losing_a_lock_or_a_write(form):
    done = subprocess.run([sys.executable, "-m", "tests.programs.migration.run", form], cwd=REPO, check=False)

    assert done.returncode == 0, f"see the output, and the process logs in build/migration/{form}"


@pytest.mark.long
@pytest.mark.parametrize("phase", PHASES)
def test_routine_events_break_neither_locks_nor_dns_nor_the_way_back(phase):
    logs = f"build/migration/events-{phase}"
    argv = [sys.executable, "-m", "tests.programs.migration.run", "events", f"--phases={phase}", f"--logs={logs}"]

    done = subprocess.run(argv, cwd=REPO, check=False)

    assert done.returncode == 0, f"see the seed in the output, and the process logs in {logs}"
