"""Long answers are made in slices: the bench of loop steps in small, with real processes.

A shared loop would count the clients too. A step must only be far from what it is without slices: 226 ms for this
service and these watchers.
"""

import os
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

REPO = Path(__file__).resolve().parents[2]


@pytest.mark.cluster
@pytest.mark.long
def test_300_watchers_of_1000_instances_do_not_block_the_loop() -> None:
    network = f"127.{100 + os.getpid() % 100}.{os.getpid() // 100 % 250}."  # all of 127/8 is this host
    done = subprocess.run(
        [sys.executable, "-m", "bench.agent.loop_lag", "--seconds", "4", "--limit-ms", "50", "--network", network],
        cwd=REPO,
        capture_output=True,
        text=True,
        timeout=580,
    )
    assert done.returncode == 0, done.stdout + done.stderr
