"""Each module gets one network namespace with one Rostra server in it."""

from collections.abc import Generator, Iterator

import pytest

from tests.programs.isolation import isolated_network
from tests.programs.site import Site
from tests.support.processes import processes


@pytest.fixture(scope="module")
def site() -> Iterator[Site]:
    with isolated_network(), processes() as started:
        site = Site(started)
        yield site
        site.kill_programs()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Function) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Add the logs of the module's processes to the report of a failure."""
    report = yield
    if report.failed and report.when != "teardown":
        for name in item.funcargs.keys() & {"site", "cluster"}:
            report.sections.append(("process logs", item.funcargs[name].processes.logs()))
    return report
