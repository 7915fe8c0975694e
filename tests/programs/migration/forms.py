"""Runs a form of `run.py` as a test. The forms are spread over several test files, so that they can run together."""

import os
import shutil
import subprocess
import sys

import pytest

from tests.support.processes import REPO, die_with_parent
from tests.support.real_consul import needs_consul

MARKS = [
    pytest.mark.programs,
    pytest.mark.long,
    pytest.mark.timeout(1800),
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("nft"), reason="needs root and nftables"),
    needs_consul,
]
SEED = 608612


def run_form(form: str, *flags: str, name: str = "") -> None:
    """Run the form, and fail if it does. `name` is its directory of logs, which no other test may use."""
    logs = f"build/migration/{name or form}"
    shutil.rmtree(REPO / logs, ignore_errors=True)
    argv = [sys.executable, "-m", "tests.programs.migration.run", form, *flags, f"--logs={logs}"]

    done = subprocess.run(argv, cwd=REPO, check=False, preexec_fn=die_with_parent)

    assert done.returncode == 0, f"see the output, and the process logs in {logs}"


def run_events(*phases: str) -> None:
    """Run the events in these phases. `own-ports` takes effect only once in a run, and never in `following`."""
    run_form("events", f"--seed={SEED}", "--phases", *phases, name="-".join(("events", *phases)))
