import os
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.lab import hosts
from tests.support.hosts.fixtures import module_processes  # noqa: F401 - a fixture
from tests.support.lab.builds import built
from tests.support.lab.collection import ANSIBLE, TREES


@pytest.fixture(scope="module")
def lab() -> Iterator[hosts.Lab]:
    """Provide the lab. Skip with a reason if this machine cannot run one, unless ROSTRA_REQUIRE_LAB is set."""
    lacking = hosts.why_not() or ("" if (ANSIBLE / "ansible-playbook").exists() else "needs ansible-core")
    if lacking:
        assert not os.environ.get("ROSTRA_REQUIRE_LAB"), lacking
        pytest.skip(lacking)
    directory = Path(tempfile.mkdtemp(prefix="rostra-lab-"))
    found = hosts.Lab(directory, hosts.root_tree(TREES))
    try:
        yield found
    finally:
        found.close()
        shutil.rmtree(directory, ignore_errors=True)


@pytest.fixture(scope="module")
def wheelhouse(lab: hosts.Lab) -> Path:
    """As `make wheelhouse` builds it, by this checkout."""
    return built("wheelhouse")
