"""Fixtures and settings that apply to every test, however the run was started."""

import gc
import inspect
import signal
import sys
from collections.abc import AsyncIterator
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from rostra.runtime.observability import conditions
from rostra.wire.transport import dialing

pytest.register_assert_rewrite("tests.support")  # before the first import from there

from tests.support import clock  # noqa: E402

pytest_plugins = ["tests.support.fresh_fixtures", "tests.support.seeds", "tests.support.skips", "tests.tiers.results"]

TESTS = Path(__file__).parent

# Let tests import these packages. The repository's root stays off `sys.path`, where `dns/` would clash with dnspython.
for _package in ("bench", "docs"):
    sys.modules[_package] = module_from_spec(PathFinder.find_spec(_package, [str(TESTS.parent)]))

clock.install()


def pytest_configure(config: pytest.Config) -> None:
    sys.dont_write_bytecode = False  # or every worker would rewrite the assertions of all files in every run
    gc.set_threshold(20_000)
    # Hypothesis has no deadlines, because timing depends on the machine's load. Every run tries the same examples,
    # unless it has --hypothesis-seed=N.
    is_fixed = config.getoption("hypothesis_seed", None) is None
    settings.register_profile(
        "rostra", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=is_fixed
    )
    settings.load_profile("rostra")
    # A shell starts its background jobs with SIGINT and SIGQUIT ignored, and whatever they start inherits that.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGQUIT) is signal.SIG_IGN:
        signal.signal(signal.SIGQUIT, signal.SIG_DFL)


@pytest.fixture
async def steady_clock() -> AsyncIterator[None]:
    """Exclude stalls of this process from the clock (see `support/clock.py`)."""
    with clock.steady():
        yield


@pytest.fixture(autouse=True)
def _steady_on_a_loop(request: pytest.FixtureRequest) -> None:
    """Use the steady clock in async tests, except in e2e tests and those marked `real_time`, which involve other
    processes.
    """
    suite = request.path.relative_to(TESTS).parts[0]
    is_real = suite in ("e2e", "lab") or request.node.get_closest_marker("real_time")
    if inspect.iscoroutinefunction(request.function) and not is_real:
        request.getfixturevalue("steady_clock")


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    """Collect earlier tests' tasks and futures first, so that their log lines do not appear in this test's log."""
    gc.collect()
    return caplog


def pytest_collection_finish() -> None:
    gc.freeze()  # the tests and their modules stay: each full collection would walk them again


@pytest.fixture(autouse=True)
def _no_earlier_conditions() -> None:
    conditions.reset()


@pytest.fixture(autouse=True)
def _no_earlier_source_address() -> None:
    """A command that ran in this process, such as `doctor`, may have set one."""
    dialing.set_source("")


@pytest.fixture(autouse=True, scope="module")
def _free_previous_module() -> None:
    """Free the garbage of the previous test module, and exclude what remains from later collections."""
    gc.collect()
    gc.freeze()


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Print what passing tests recorded with `record_property("told", …)`."""
    for report in terminalreporter.getreports("passed"):
        for name, value in report.user_properties:
            if name == "told":
                terminalreporter.write_line(str(value))
