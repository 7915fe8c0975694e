"""What every test may rely on, however the run was started."""

from __future__ import annotations

import ast
import gc
import signal
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

from hypothesis import settings


def pytest_configure() -> None:
    sys.dont_write_bytecode = False  # else every worker of every run rewrites the assertions of all files anew
    gc.set_threshold(20_000)
    if sys.version_info < (3, 12):
        ast.parse = partial(_without_collections, ast.parse)  # type: ignore[assignment]
    settings.register_profile("rostra", deadline=None)  # how long an example takes depends on what else runs here
    settings.load_profile("rostra")
    # A shell starts its background jobs with Ctrl-C ignored, and whatever they start inherits that.
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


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
