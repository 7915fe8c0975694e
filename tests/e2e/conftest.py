"""Processes for the end-to-end tests; whatever a test starts is gone when it ends, or it fails."""

from collections.abc import Generator

import pytest

from tests.support import processes as support
from tests.support.hosts.fixtures import module_processes, processes

__all__ = ["module_processes", "processes"]  # fixtures


@pytest.fixture(scope="module")
def cluster(module_processes: support.Processes) -> support.ProcessCluster:
    """Three servers and a client that all tests of a module share; a module that stops some has its own."""
    cluster = support.ProcessCluster(module_processes, ["s1", "s2", "s3"], ["c1"])
    cluster.start()
    cluster.wait_until_healthy()
    return cluster


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Function) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the logs of the test's processes to the report of a failure."""
    report = yield
    if report.failed and report.when != "teardown":
        for name in item.funcargs.keys() & {"processes", "module_processes"}:
            report.sections.append(("process logs", item.funcargs[name].logs()))
    return report
