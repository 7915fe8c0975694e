"""What every test may rely on, however the run was started."""

from __future__ import annotations

import ast
import gc
import inspect
import signal
import sys
from collections.abc import AsyncIterator, Callable
from functools import partial
from typing import Any

import pytest
from hypothesis import HealthCheck, settings

from tests.support import clock

clock.install()


def pytest_configure(config: pytest.Config) -> None:
    sys.dont_write_bytecode = False  # else every worker of every run rewrites the assertions of all files anew
    gc.set_threshold(20_000)
    if sys.version_info < (3, 12):
        ast.parse = partial(_without_collections, ast.parse)  # type: ignore[assignment]
    # How long an example takes, and how long it takes to make one, depends on what else runs here.
    # Each run tries the same examples, but for one with --hypothesis-seed=N.
    is_fixed = config.getoption("hypothesis_seed", None) is None
    settings.register_profile(
        "rostra", deadline=None, suppress_health_check=[HealthCheck.too_slow], derandomize=is_fixed
    )
    settings.load_profile("rostra")
    # A shell starts its background jobs with Ctrl-C ignored, and whatever they start inherits that.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


@pytest.fixture
async def steady_clock() -> AsyncIterator[None]:
    """Stalls of this process do not count as time, see `support/clock.py`."""
    with clock.steady():
        yield


@pytest.fixture(autouse=True)
def _steady_on_a_loop(request: pytest.FixtureRequest) -> None:
    """A test on a loop has all parties in its process, but for those of e2e and those that ask for `real_time`."""
    is_real = request.path.parent.name in ("e2e", "lab") or request.node.get_closest_marker("real_time")
    if inspect.iscoroutinefunction(request.function) and not is_real:
        request.getfixturevalue("steady_clock")


@pytest.fixture
def caplog(caplog: pytest.LogCaptureFixture) -> pytest.LogCaptureFixture:
    """Tasks and futures that earlier tests left write their lines when they are collected: not into this test's log."""
    gc.collect()
    return caplog


def pytest_collection_finish() -> None:
    gc.freeze()  # six thousand tests and their modules stay: each full collection would walk them again


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """What a test has to tell although it passed: `record_property("told", …)`."""
    for report in terminalreporter.getreports("passed"):
        for name, value in report.user_properties:
            if name == "told":
                terminalreporter.write_line(str(value))


def _without_collections(parse: Callable[..., ast.AST], *args: Any, **named: Any) -> ast.AST:
    """A collected future logs its traceback, which parses too. Python 3.11 then raises SystemError (gh-106905)."""
    was_enabled = gc.isenabled()
    gc.disable()
    try:
        return parse(*args, **named)
    finally:
        if was_enabled:
            gc.enable()
