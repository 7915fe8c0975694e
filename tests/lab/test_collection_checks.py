"""The collection passes ansible-lint and the sanity tests of ansible-test, which the script installs into build/."""

import os
import subprocess
import sys

import pytest

from tests.support.processes import REPO

pytestmark = [pytest.mark.lab, pytest.mark.long]


def test_collection_passes_lint_and_sanity_tests() -> None:
    """The sanity test `pylint` installs a package from GitHub, and the lab uses only package registries."""
    command = ["sh", "deploy/ansible/tests/check.sh", "--skip-test=pylint"]
    environment = os.environ | {"PYTHON": sys.executable}

    assert subprocess.call(command, cwd=REPO, env=environment, stdin=subprocess.DEVNULL) == 0
