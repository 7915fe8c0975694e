"""Each host fault once, and a test of the witness that detects two lock holders."""

from __future__ import annotations

import os
import shutil

import pytest

from tests.support.modules import run_module
from tests.support.processes import eventually, processes
from tests.torture.fleet import missing_tools
from tests.torture.locks import ALONE, OVERLAP, holder_program


@pytest.mark.slow
@pytest.mark.netns
@pytest.mark.long
@pytest.mark.parametrize("form", ["--short", "--only=frozen"])
@pytest.mark.seeds(1)
def test_each_host_fault_stays_where_it_starts(form, seed):
    if os.geteuid() != 0 or shutil.which("nft") is None:
        pytest.skip("needs root and nftables")
    if reason := missing_tools():
        pytest.skip(reason)

    assert run_module("tests.torture", "--faults=host", "--minutes=0", form, f"--seed={seed}") == 0


def test_witness_detects_a_second_running_holder(tmp_path):
    program = holder_program(tmp_path / "witness")
    with processes() as started:
        first = started.start(program)
        eventually("the first holder runs alone", lambda: ALONE in first.log)

        second = started.start(program)

        eventually("the second holder is detected", lambda: OVERLAP in second.log)
