"""A copy of the checkout, in which tests and the simulator run with one mutant at a time."""

import contextlib
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from importlib.util import cache_from_source
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree

from tests.mutants.catalogue import Mutant
from tests.support.processes import REPO, die_with_parent

LEFT_OUT = shutil.ignore_patterns(
    ".git", ".venv*", ".peers", "build", "*.egg-info", "__pycache__", ".*_cache", ".hypothesis", "node_modules"
)
#: These variables would keep the copy from caching its bytecode, or give it the options of the outer pytest.
WITHHELD_VARIABLES = ("PYTHONDONTWRITEBYTECODE", "PYTHONPYCACHEPREFIX", "PYTEST_ADDOPTS")
PYTEST = [
    *("-m", "pytest", "-q", "-m", "", "--tb=short"),
    *("--disable-plugin-autoload", "-p", "asyncio", "-p", "timeout", "-p", "no:cacheprovider"),
    *("-o", "timeout_func_only=true"),  # a timeout while pytest reports a failure is an internal error
]
#: The exit status of `seeds.py` when an invariant is violated.
VIOLATED = 3


class Failure(NamedTuple):
    test: str
    message: str


class Tree:
    """The copy. Its methods raise AssertionError for a run that shows nothing, such as one that skips a test."""

    def __init__(self, directory: Path, original: Path = REPO) -> None:
        self._root = directory
        shutil.copytree(original, directory, symlinks=True, ignore=LEFT_OUT)

    @contextlib.contextmanager
    def mutated(self, mutant: Mutant) -> Iterator[None]:
        problem = mutant.problem(self._root)
        assert not problem, problem
        path = self._root / mutant.file
        original = path.read_text(encoding="utf-8")
        _replace(path, mutant.mutated(original))
        try:
            yield
        finally:
            _replace(path, original)

    def failures(self, tests: Sequence[str], timeout_s: float, *, stop_early: bool = False) -> list[Failure]:
        """Run the tests in one process, with a time limit for each."""
        report = self._root / "report.xml"
        report.unlink(missing_ok=True)
        flags = [f"--timeout={timeout_s}", f"--junitxml={report}", f"--maxfail={int(stop_early)}"]
        done = self._python(*PYTEST, *flags, *tests)
        assert done.returncode in (0, 1), f"pytest exited with {done.returncode}:\n{done.stdout}"
        results = ElementTree.parse(report)
        assert results.find(".//error") is None, f"a fixture failed:\n{done.stdout}"
        assert results.find(".//skipped") is None, f"a test was skipped:\n{done.stdout}"
        return [
            Failure(case.attrib["name"], failure.attrib["message"])
            for case in results.iter("testcase")
            for failure in case.iter("failure")
        ]

    def violation(self, scenario: str, seeds: range) -> str:
        """Simulate the seeds until one violates an invariant. Return "seed N: invariant", or "" if none does."""
        done = self._python("-m", "tests.mutants.seeds", scenario, str(seeds.start), str(seeds.stop))
        assert done.returncode in (0, VIOLATED), f"the simulator exited with {done.returncode}:\n{done.stdout}"
        return done.stdout.splitlines()[-1] if done.returncode else ""

    def _python(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        environment = {name: value for name, value in os.environ.items() if name not in WITHHELD_VARIABLES}
        return subprocess.run(
            [sys.executable, *arguments],
            cwd=self._root,
            env=environment | {"PYTHONPATH": f"{self._root / 'src'}{os.pathsep}{self._root}"},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            errors="replace",
            preexec_fn=die_with_parent,
            check=False,
        )


def _replace(path: Path, source: str) -> None:
    """Write a module and delete its bytecode, which Python would reuse for a file of the same size and second."""
    path.write_text(source, encoding="utf-8")
    Path(cache_from_source(str(path))).unlink(missing_ok=True)
