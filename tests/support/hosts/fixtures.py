"""Fixtures that own real processes, and stop them when a test or module ends."""

from collections.abc import Iterator

import pytest

from tests.support import processes as support


@pytest.fixture
def processes(request: pytest.FixtureRequest) -> Iterator[support.Processes]:
    """Processes of one test."""
    with support.processes(may_fork=not request.node.get_closest_marker("no_fork")) as found:
        yield found


@pytest.fixture(scope="module")
def module_processes(request: pytest.FixtureRequest) -> Iterator[support.Processes]:
    """Processes that all tests of a module share."""
    with support.processes(may_fork=not request.node.get_closest_marker("no_fork")) as found:
        yield found
