"""`make torture-sites` for five minutes. The program itself fails if a kind of fault has not occurred."""

import os
import shutil

import pytest

from tests.support.modules import run_module
from tests.torture.wan import missing_tools

pytestmark = [
    pytest.mark.slow,
    pytest.mark.netns,
    pytest.mark.long,
    pytest.mark.skipif(os.geteuid() != 0 or not shutil.which("nft"), reason="needs root and nftables"),
    pytest.mark.skipif(bool(missing_tools()), reason=missing_tools()),
]


@pytest.mark.seeds(1)
def test_three_datacenters_lose_nothing_under_every_kind_of_fault(seed):
    assert run_module("tests.torture.sites", "--minutes=5", f"--seed={seed}") == 0
