"""A pytest plugin that writes the outcome, duration and CPU time of each test to a file, and the reader of that file.

CPU time includes the child processes that have ended. A shared cluster therefore counts for the test that stops it.
"""

import json
import os
from collections import defaultdict
from collections.abc import Generator
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from tests.tiers.definitions import Group

_outside_cpu_s: list[float] = []


@dataclass
class Result:
    """The outcome and times of one group's tests."""

    finished: int = 0  # tests, whatever their outcome
    skipped: int = 0
    failed: list[str] = field(default_factory=list)
    #: The tests that failed only in the group's first run.
    flaky: list[str] = field(default_factory=list)
    seconds: float = 0.0
    cpu_s: float = 0.0


def read_results(file: Path) -> dict[Group, Result]:
    results: dict[Group, Result] = defaultdict(Result)
    lines = file.read_text().splitlines(keepends=True) if file.exists() else []
    for report in (json.loads(line) for line in lines if line.endswith("\n")):
        result = results[Group(report["test"].partition("::")[0], report["is_alone"])]
        result.finished += report["phase"] == "teardown"
        result.skipped += report["outcome"] == "skipped"
        result.seconds += report["seconds"]
        result.cpu_s += report["cpu_s"]
        if report["outcome"] == "failed":
            result.failed.append(report["test"])
    return dict(results)


def last_test(file: Path) -> str:
    """Return the last test that began. If pytest was killed, it is the one that was running."""
    marker = file.with_suffix(".last")
    return (marker.read_text() if marker.exists() else "") or "none"


def read_collected(file: Path) -> dict[Group, int]:
    """Return the number of tests in each group."""
    counts: dict[Group, int] = defaultdict(int)
    for path, is_alone in json.loads(file.read_text()):
        counts[Group(path, is_alone)] += 1
    return dict(counts)


def add_cpu_time(seconds: float) -> None:
    """Count CPU time that no child process reports, such as that of a container."""
    _outside_cpu_s.append(seconds)


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--results", type=Path, metavar="FILE", help="append each test's outcome and times to this file")
    parser.addoption("--collected", type=Path, metavar="FILE", help="list the selected tests in this file")


def pytest_configure(config: pytest.Config) -> None:
    if file := config.getoption("results"):
        config.pluginmanager.register(_CpuMeter())
        if not hasattr(config, "workerinput"):  # xdist's workers send their reports to the main process
            config.pluginmanager.register(_Writer(file))


def pytest_collection_finish(session: pytest.Session) -> None:
    if file := session.config.getoption("collected"):
        file.write_text(json.dumps([(item.nodeid.partition("::")[0], _is_alone(item)) for item in session.items]))


class _CpuMeter:
    def pytest_collection_finish(self) -> None:
        self._counted_s = _cpu_s()

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_makereport(self, item: pytest.Item) -> Generator[None, pytest.TestReport, pytest.TestReport]:
        report = yield
        before_s = self._counted_s
        self._counted_s = _cpu_s()
        report.measured = {"is_alone": _is_alone(item), "cpu_s": self._counted_s - before_s}
        return report


class _Writer:
    def __init__(self, file: Path) -> None:
        self._file = file
        file.with_suffix(".last").unlink(missing_ok=True)

    def pytest_runtest_logstart(self, nodeid: str) -> None:
        self._file.with_suffix(".last").write_text(nodeid)

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        outcome = "passed" if hasattr(report, "wasxfail") else report.outcome
        line = {"test": report.nodeid, "phase": report.when, "outcome": outcome, "seconds": report.duration}
        line |= getattr(report, "measured", {"is_alone": False, "cpu_s": 0})  # a crashed worker has measured nothing
        with self._file.open("a") as file:
            print(json.dumps(line), file=file)


def _is_alone(item: pytest.Item) -> bool:
    return item.get_closest_marker("alone") is not None


def _cpu_s() -> float:
    times = os.times()
    return times.user + times.system + times.children_user + times.children_system + sum(_outside_cpu_s)
