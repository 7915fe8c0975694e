"""Requests of every kind, most of them wrong, to every route. `make fuzz-api` sends a million."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.fuzz.api import NO_NAMESPACE

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


@pytest.mark.long
def test_every_route_answers_whatever_it_is_sent() -> None:
    """The fuzzer runs as a process of its own, because it moves into a network namespace."""
    command = [sys.executable, "-m", "tests.fuzz.api", "--seed=1", "-n5000"]
    done = subprocess.run(command, cwd=Path(__file__).parents[2], capture_output=True, text=True, check=False)
    if done.returncode == NO_NAMESPACE:
        pytest.skip(done.stderr)
    assert done.returncode == 0, done.stdout + done.stderr
    assert {"200", "400", "404", "405", "500"} < {line.split()[-1] for line in done.stdout.splitlines() if line}
