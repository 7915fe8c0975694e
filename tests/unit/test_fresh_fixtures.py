"""After a failure, the next test of a file gets new shared fixtures."""

import os
import sys
from pathlib import Path

import pytest

from tests.support.processes import REPO, run

TESTS = """
import itertools, pytest

numbers = itertools.count(1)

@pytest.fixture(scope="module")
def cluster():
    number = next(numbers)
    yield number
    print(f"<stopped {number}>")

@pytest.fixture
def site(cluster, failing):
    print(f"<uses {cluster}>")
    assert failing != "setup"
    yield
    assert failing != "teardown"

@pytest.mark.parametrize("failing", ["", "call", "", "teardown", "setup", "call", ""])
def test_step(site, failing):
    assert failing != "call"
"""


@pytest.mark.slow
def test_shared_fixture_is_replaced_after_each_of_the_first_three_failures(tmp_path: Path) -> None:
    (tmp_path / "test_steps.py").write_text(TESTS)
    flags = ["-s", "--tb=no", "-p", "tests.support.fresh_fixtures"]
    env = os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1", "PYTHONPATH": str(REPO), "PYTEST_ADDOPTS": ""}

    done = run([sys.executable, "-m", "pytest", *flags], env=env, cwd=tmp_path)

    events = [text.partition(">")[0] for text in done.out.split("<")[1:]]
    assert events == [
        *("uses 1", "uses 1", "stopped 1"),
        *("uses 2", "uses 2", "stopped 2"),
        *("uses 3", "stopped 3"),
        *("uses 4", "uses 4", "stopped 4"),
    ]
    assert "2 failed, 4 passed, 2 errors" in done.out
