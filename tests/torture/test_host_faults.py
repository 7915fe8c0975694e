"""The short form of the host faults, and a test of the witness that detects two lock holders."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys

import pytest

from tests.support.processes import REPO, die_with_parent, eventually, processes
from tests.torture.fleet import missing_tools
from tests.torture.locks import ALONE, OVERLAP, holder_program


@pytest.mark.slow
@pytest.mark.netns
@pytest.mark.long
def test_each_host_fault_stays_where_it_starts():
    if os.geteuid() != 0 or shutil.which("nft") is None:
        pytest.skip("needs root and nftables")
    if reason := missing_tools():
        pytest.skip(reason)
    argv = [sys.executable, "-m", "tests.torture", "--short", "--seed=1"]

    # Linux divides CPU time among sessions, and the applications must not share theirs with all test workers.
    done = subprocess.run(argv, cwd=REPO, start_new_session=True, preexec_fn=die_with_parent, check=False)

    assert done.returncode == 0


def test_witness_detects_a_second_running_holder(tmp_path):
    program = holder_program(tmp_path / "witness")
    with processes() as started:
        first = started.start(program)
        eventually("the first holder runs alone", lambda: ALONE in first.log)

        second = started.start(program)

        eventually("the second holder is detected", lambda: OVERLAP in second.log)
