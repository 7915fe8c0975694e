"""The collection passes ansible-lint and the sanity tests of ansible-test, which the script installs into build/."""

import subprocess

import pytest

from tests.support.processes import REPO

pytestmark = [pytest.mark.lab, pytest.mark.long]


def test_collection_passes_lint_and_sanity_tests() -> None:
    assert subprocess.call(["sh", "deploy/ansible/tests/check.sh"], cwd=REPO, stdin=subprocess.DEVNULL) == 0
