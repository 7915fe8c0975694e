"""A pytest plugin that keeps skipped tests from going unnoticed.

`--list-skipped=FILE` writes their IDs to a file, from which CI runs them in a richer environment.
If ROSTRA_ALLOWED_SKIPS is set, as in CI, every skip is a failure unless the file in that variable lists it.
"""

import os
import tomllib
from collections.abc import Generator
from pathlib import Path
from typing import NamedTuple

import pytest

Report = pytest.TestReport | pytest.CollectReport


class AllowedSkip(NamedTuple):
    test: str  # the start of a node ID
    message: str
    reason: str


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--list-skipped", type=Path, metavar="FILE", help="write the IDs of skipped tests to this file")


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter, config: pytest.Config) -> None:
    path = config.getoption("list_skipped")
    if path is None or hasattr(config, "workerinput"):
        return
    skipped = dict.fromkeys(report.nodeid for report in terminalreporter.getreports("skipped"))
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("".join(f"{test}\n" for test in skipped))
    if skipped:
        terminalreporter.write_line("Some tests need root or more software: see docs/contributing/ci.md.")


def pytest_configure(config: pytest.Config) -> None:
    if path := os.environ.get("ROSTRA_ALLOWED_SKIPS"):
        config.pluginmanager.register(SkipGuard(Path(path)))


class SkipGuard:
    """The hooks for skipped tests, and for modules that skip while they are collected."""

    def __init__(self, path: Path) -> None:
        self._path = path
        try:
            self._allowed = [AllowedSkip(**entry) for entry in tomllib.loads(path.read_text()).get("skip", [])]
        except (OSError, TypeError, ValueError) as error:
            raise pytest.UsageError(f"cannot read the allowed skips in {path}: {error}") from None

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_runtest_makereport(self) -> Generator[None, Report, Report]:
        return self._checked((yield))

    @pytest.hookimpl(wrapper=True, tryfirst=True)
    def pytest_make_collect_report(self) -> Generator[None, Report, Report]:
        return self._checked((yield))

    def _checked(self, report: Report) -> Report:
        if not report.skipped or hasattr(report, "wasxfail"):
            return report
        message = report.longrepr[2].removeprefix("Skipped: ")
        if not any(report.nodeid.startswith(skip.test) and message == skip.message for skip in self._allowed):
            report.outcome = "failed"
            report.longrepr = f"unexpected skip: {message}\nInstall what the test needs, or list it in {self._path}."
        return report
