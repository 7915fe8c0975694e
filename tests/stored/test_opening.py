"""This version starts on the directories of every release, and has the release's data. `opening.py` does the work."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.stored.archive import LEVELS, OFFLINE_LEVEL
from tests.support.isolation import ISOLATED
from tests.support.processes import REPO, processes, run
from tests.support.slow_sync import compiled

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


@pytest.fixture(scope="module")
def clock(tmp_path_factory: pytest.TempPathFactory) -> Path:
    if subprocess.run([*ISOLATED, "true"], capture_output=True).returncode:
        pytest.skip("needs permission to make a network namespace")
    library = compiled(tmp_path_factory.mktemp("clock"), REPO / "tests/support/other_clock.c")
    if library is None:
        pytest.skip("needs a C compiler")
    return library


@pytest.mark.parametrize("level", LEVELS)
def test_archive_opens_with_equal_data(clock: Path, level: int) -> None:
    _open(clock, str(level))


@pytest.mark.parametrize(
    "level", [pytest.param(level, marks=() if level == OFFLINE_LEVEL else pytest.mark.long) for level in LEVELS]
)
def test_archive_opens_after_its_node_certificates_have_expired(clock: Path, level: int) -> None:
    _open(clock, str(level), "expired")


def _open(clock: Path, *arguments: str) -> None:
    argv = [*ISOLATED, sys.executable, "-m", "tests.stored.opening", *arguments]
    with processes():  # after a timeout, this stops the agents
        done = run(argv, env={**os.environ, "LD_PRELOAD": str(clock)}, cwd=REPO, timeout_s=120)
    assert done.status == 0, done.out + done.err
