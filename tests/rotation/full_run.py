"""`make test-all`: run every test, one step after the other, and resume where an earlier run of this commit stopped.

A step is a make target, or a group of tests (see `shares.py`) that the targets omit.
"""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path
from xml.etree import ElementTree

from tests.rotation.revision import revision
from tests.rotation.shares import group_of
from tests.support.processes import REPO

PYTEST = [sys.executable, "-m", "pytest", "-q"]
#: The tests that `test` and `test-slow WITHOUT=nightly` omit.
OTHER_TESTS = "nightly or long or lab or programs"
#: The tests of this directory cover `mutants`, `sim-links` and `fuzz-*`.
LAST_TARGETS = ["check-ansible", "sim", "torture", "torture-sites"]

Command = list[str]


def main() -> int:
    results = REPO / "build/test-all" / revision(REPO)[:12]
    unfinished = run_steps(all_steps(results), results)
    if unfinished:
        print("\nThese steps failed or skipped tests. `make test-all` repeats only these:", *unfinished, sep="\n  ")
        return 1
    print(f"\nAll steps passed. To run them again, remove {results}.")
    return 0


def all_steps(results: Path) -> dict[str, Command]:
    def reporting(name: str, *command: str) -> Command:
        return ["env", f"PYTEST_ADDOPTS=--junitxml={shlex.quote(str(result_file(results, name, 'xml')))}", *command]

    steps = {
        "test": ["make", "test"],  # its skips are expected, and the next step runs them
        "test-skipped": reporting("test-skipped", "make", "test-skipped"),
        "test-slow": reporting("test-slow", "make", "test-slow", "WITHOUT=nightly"),
    }
    for group in _other_groups():
        # The whole file runs, because a test may depend on those before it.
        steps[group] = reporting(group, *PYTEST, "-m", "", group)
    return steps | {target: ["make", target] for target in LAST_TARGETS}


def run_steps(steps: dict[str, Command], results: Path) -> list[str]:
    """Run the steps that have not passed before. Return those that failed or skipped a test."""
    results.mkdir(parents=True, exist_ok=True)
    unfinished = []
    for number, (name, command) in enumerate(steps.items(), 1):
        passed = result_file(results, name, "passed")
        if passed.exists():
            continue
        print(f"== {number} of {len(steps)}: {name}", flush=True)
        status = subprocess.call(command, cwd=REPO, stdin=subprocess.DEVNULL)
        if status or _has_skips(result_file(results, name, "xml")):
            unfinished.append(name)
        else:
            passed.touch()
    return unfinished


def result_file(results: Path, step: str, suffix: str) -> Path:
    return results / re.sub(r"[^\w.]", "-", f"{step}.{suffix}")


def _other_groups() -> list[str]:
    done = subprocess.run([*PYTEST, "--collect-only", "-m", OTHER_TESTS], cwd=REPO, capture_output=True, text=True)
    if done.returncode:
        sys.exit(done.stdout + done.stderr)
    return sorted({group_of(node_id) for node_id in re.findall(r"(?m)^tests/\S+\.py::.*", done.stdout)})


def _has_skips(junit: Path) -> bool:
    return junit.exists() and any(one.get("type") != "pytest.xfail" for one in ElementTree.parse(junit).iter("skipped"))


if __name__ == "__main__":
    sys.exit(main())
