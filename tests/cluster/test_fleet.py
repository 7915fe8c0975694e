"""Runs `bench/fleet` at a small scale, because it depends on the internals of the agent and the server process.

Its speed targets are not checked: exit status 1 passes. Its timeouts could still expire on a busy machine, so these
tests are `long`.
"""

import re
import subprocess
import sys
from pathlib import Path

import pytest

REPO = Path(__file__).resolve().parents[2]


@pytest.mark.long
@pytest.mark.netns
@pytest.mark.parametrize("stage", [[], ["--virtual"]], ids=["real", "virtual"])
def test_each_change_reaches_all_light_agents_that_watch_it(stage: list[str]) -> None:
    small = ["--agents=20", "--per-process=10", "--hot=4", "--rate=2", "--seconds=2", "--within=240"]

    done = subprocess.run(
        [sys.executable, "-m", "bench.fleet", "fanout", *small, *stage], cwd=REPO, capture_output=True, text=True
    )

    assert done.returncode in (0, 1), done.stdout + done.stderr
    assert re.search(r"4 changes, deliveries +80 +80 +ok", done.stdout), done.stdout + done.stderr
