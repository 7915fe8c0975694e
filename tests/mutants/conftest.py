import shutil
from collections.abc import Iterator

import pytest

from tests.mutants.tree import Tree
from tests.mutants.verdicts import check_baseline


@pytest.fixture(scope="session")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Tree]:
    """Provide the copy of the checkout that all mutants of this process share."""
    directory = tmp_path_factory.mktemp("mutants")
    yield Tree(directory / "rostra")
    shutil.rmtree(directory)


@pytest.fixture(scope="module")
def baseline(request: pytest.FixtureRequest, tree: Tree) -> None:
    """Run the tests of the module's selected mutants once without a mutant."""
    selected = [item.callspec.params["mutant"] for item in request.session.items if item.path == request.path]
    check_baseline(tree, selected)
