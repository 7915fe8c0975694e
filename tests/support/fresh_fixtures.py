"""A pytest plugin that discards the shared fixtures after a failure, so that the next test gets new ones.

A failed test may have left its module's cluster with a deny, a stopped process or a partition.
"""

from collections import Counter
from collections.abc import Generator
from pathlib import Path

import pytest

#: A bug may fail hundreds of cases in one file, and a new cluster for each would take hours.
RENEWALS_PER_FILE_MAX = 3

_HAS_FAILED = pytest.StashKey[bool]()
_renewals = Counter[Path]()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    report = yield
    if report.failed:
        item.stash[_HAS_FAILED] = True
    return report


@pytest.hookimpl(wrapper=True, trylast=True)
def pytest_runtest_teardown(item: pytest.Item) -> Generator[None]:
    try:
        yield
    except Exception, pytest.fail.Exception:
        item.stash[_HAS_FAILED] = True
        raise
    finally:
        if item.stash.get(_HAS_FAILED, False):
            _discard_fixtures(item)


def _discard_fixtures(item: pytest.Item) -> None:
    if item.get_closest_marker("lab"):  # its hosts take minutes to install
        return
    _renewals[item.path] += 1
    if _renewals[item.path] <= RENEWALS_PER_FILE_MAX:
        # Without a next test, pytest tears down the fixtures of every scope.
        item.config.pluginmanager.get_plugin("runner").pytest_runtest_teardown(item, nextitem=None)
