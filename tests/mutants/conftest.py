from __future__ import annotations

import shutil
from collections.abc import Iterator

import pytest

from tests.mutants.tree import Tree


@pytest.fixture(scope="session")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Tree]:
    """Provide the copy of the checkout that all mutants of this process share."""
    directory = tmp_path_factory.mktemp("mutants")
    yield Tree(directory / "rostra")
    shutil.rmtree(directory)
