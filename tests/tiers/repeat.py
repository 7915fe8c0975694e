"""`make repeat`: runs each new or changed end-to-end test many times under load, to find races before a merge.

The tests that are marked `alone` are repeated without load, as in CI.
"""

import argparse
import ast
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from pathlib import Path

from tests.support.processes import die_with_parent
from tests.tiers.results import last_test, read_results
from tests.tiers.runner import PYTEST

#: The tests that use real processes or real Raft.
DIRECTORIES = ("tests/attack", "tests/cluster", "tests/e2e", "tests/lab", "tests/programs")
LOGS = Path("build/tests/repeat")
_SUMMARY = re.compile(r"^\d+ \w+.* in \d+\.\d+s", re.MULTILINE)
_HUNK = re.compile(r"^@@ \S+ \+(\d+)(?:,(\d+))? @@", re.MULTILINE)


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tiers.repeat", description=__doc__)
    parser.add_argument("--base", required=True, help="the commit into which the change will be merged")
    parser.add_argument("--runs", type=int, required=True)
    options = parser.parse_args()
    if options.runs < 1:
        parser.error("RUNS must be at least 1")
    tests = changed_tests(options.base)
    if not tests:
        print(f"No end-to-end test differs from {options.base}.")
        return 0
    print("Repeating these tests:", *tests, sep="\n  ", flush=True)
    shutil.rmtree(LOGS, ignore_errors=True)
    LOGS.mkdir(parents=True)
    cores = len(os.sched_getaffinity(0))
    with _busy_loops(cores), ThreadPoolExecutor(2 * cores) as pool:
        outcomes = list(pool.map(partial(_run, tests, "not alone"), range(options.runs)))
    failures: dict[str, list[Path]] = {}
    for number, under_load in enumerate(outcomes):
        for test, log in (_run(tests, "alone", number) | under_load).items():
            failures.setdefault(test, []).append(log)
    for test, logs in sorted(failures.items()):
        print(f"FAILED {test} in {len(logs)} of {options.runs} runs; see {logs[0]}")
    print(f"{len(tests)} tests ran {options.runs} times each: {len(failures)} failed. The logs are in {LOGS}.")
    return 1 if failures else 0


def changed_tests(base: str) -> list[str]:
    """Return the IDs of the test functions and classes that are new, or have a changed line."""
    ancestor = _git("merge-base", base, "HEAD").strip()
    edited = _git("diff", "--name-only", "--diff-filter=d", ancestor, "--", *DIRECTORIES).splitlines()
    untracked = _git("ls-files", "--others", "--exclude-standard", "--", *DIRECTORIES).splitlines()
    tests = []
    for path in sorted(name for name in edited + untracked if Path(name).match("test_*.py")):
        hunks = _HUNK.findall(_git("diff", "--unified=0", ancestor, "--", path))
        changed = {int(start) + offset for start, count in hunks for offset in range(max(1, int(count or 1)))}
        tests += [f"{path}::{name}" for name, lines in _tests_in(path) if path in untracked or changed & lines]
    return tests


def _tests_in(path: str) -> Iterator[tuple[str, set[int]]]:
    for node in ast.parse(Path(path).read_text()).body:
        if getattr(node, "name", "").startswith(("test_", "Test")):
            first_line = min(part.lineno for part in (node, *node.decorator_list))
            yield node.name, set(range(first_line, node.end_lineno + 1))


def _run(tests: Sequence[str], markers: str, number: int) -> dict[str, Path]:
    """Run the tests once, and return those that failed, each with the log."""
    log = LOGS / f"{number}-{markers.replace(' ', '-')}.log"
    results = log.with_suffix(".jsonl")
    command = [PYTEST, "-q", "-p", "no:xdist", "-m", markers, f"--results={results}", *tests]
    with log.open("w") as output:
        status = subprocess.call(command, stdin=subprocess.DEVNULL, stdout=output, stderr=output)
    failed = {test for result in read_results(results).values() for test in result.failed}
    has_finished = _SUMMARY.search(log.read_text(errors="replace"))  # a test may have ended pytest with status 0
    is_explained = failed or (has_finished and status in (0, 5))  # 5: no test has these markers
    early_end = f"pytest, which ended with status {status} in the test {last_test(results)},"
    return dict.fromkeys(failed if is_explained else [early_end], log)


@contextmanager
def _busy_loops(count: int) -> Iterator[None]:
    """Keep cores busy. Each loop has its own session, because Linux divides CPU time among sessions."""
    command = [sys.executable, "-c", "while True: pass"]
    loops = [subprocess.Popen(command, start_new_session=True, preexec_fn=die_with_parent) for _ in range(count)]
    try:
        yield
    finally:
        for loop in loops:
            loop.kill()
            loop.wait()


def _git(*arguments: str) -> str:
    done = subprocess.run(["git", *arguments], capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"`git {' '.join(arguments)}` failed; BASE must name a commit. {done.stderr}")
    return done.stdout


if __name__ == "__main__":
    sys.exit(main())
