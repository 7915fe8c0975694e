"""Run a suite of tests from the repository's root, and print the CPU time of each directory.

docs/contributing/ci.md describes the suites.
"""

import argparse
import os
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from pathlib import Path

from tests.tiers.batches import make_batches
from tests.tiers.definitions import QUICK, SUITES, Group, Suite
from tests.tiers.progress import Progress
from tests.tiers.results import Result, read_collected, read_results
from tests.tiers.runner import PYTEST, Runner
from tests.tiers.times import Times, cpu_table


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.tiers", description=__doc__)
    parser.add_argument("suite", choices=SUITES)
    parser.add_argument("paths", nargs="*", type=_existing, help="run only these files and directories")
    options = parser.parse_args()
    suite = SUITES[options.suite]
    sys.stdout.reconfigure(line_buffering=True)
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    logs = Path("build/tests", suite.name).resolve()
    logs.mkdir(parents=True, exist_ok=True)
    if suite is QUICK:
        return run_quick(options.paths, logs)
    with tempfile.TemporaryDirectory(prefix="rostra-builds-") as builds:
        os.environ["ROSTRA_BUILDS"] = builds  # see tests/support/lab/builds.py
        return run_in_batches(suite, options.paths, logs)


def run_quick(paths: list[str], logs: Path) -> int:
    """Run the quick tests with xdist, because most of their files take less time than a start of pytest."""
    results = logs / "results.jsonl"
    results.unlink(missing_ok=True)
    flags = ["-q", "-rfE", "-n", "3", "--dist=loadfile", "--no-loadscope-reorder", "-m", QUICK.markers]
    pytest = subprocess.Popen(
        [PYTEST, *flags, f"--results={results}", "--list-skipped=build/skipped-tests.txt", *paths]
    )
    while pytest.poll() is None:
        with suppress(KeyboardInterrupt):  # pytest gets it too
            pytest.wait()
    _report_times(QUICK, read_results(results), logs, is_complete=not paths and not pytest.returncode)
    return pytest.returncode


def run_in_batches(suite: Suite, paths: list[str], logs: Path) -> int:
    started = time.monotonic()
    counts = _collect(suite, paths, logs)
    progress = Progress(logs / "progress.json", Path.cwd())
    is_resumed = suite.is_release and progress.file.exists()
    keeps_progress = is_resumed or (suite.is_release and not paths)
    results: dict[Group, Result] = {}
    if is_resumed and not paths:
        results = {group: result for group in counts if (result := progress.passed(group))}
        print(f"{len(results)} of {len(counts)} groups have passed since {progress.first_commit or 'the start'}.")
        print(f"To start again instead, remove {progress.file}.")

    def take(group: Group, result: Result) -> None:
        results[group] = result
        if keeps_progress:
            progress.add(group, result)
            progress.save(time.monotonic() - started)

    batches = make_batches(counts.keys() - results.keys(), Times.load(_recorded_times(suite)))
    with suppress(KeyboardInterrupt):
        if any(batch.groups[0].directory == "tests/lab" for batch in batches):
            subprocess.run([sys.executable, "-m", "tests.lab.prepare"], check=False)  # the tests report a failure
        Runner(suite, counts, logs, take).run(batches)

    failed = sorted({test for result in results.values() for test in result.failed})
    not_run = len(counts) - len(results)
    flaky = sorted({test for result in results.values() for test in result.flaky})
    has_passed = not failed and not not_run and not (flaky and suite.is_release)
    _report_times(suite, results, logs, is_complete=has_passed and not paths)
    elapsed_s = time.monotonic() - started + (0 if paths else progress.earlier_s)
    for test in failed:
        print(f"FAILED {test}")
    for test in flaky:
        print(f"FLAKY {test}")
    if flaky:
        print(
            f"A flaky test has failed, and then passed alone. Find the cause before a release; see the logs in {logs}."
        )
    tests = sum(counts[group] for group in results)
    skipped = sum(result.skipped for result in results.values())
    print(
        f"{tests} tests in {elapsed_s / 60:.0f} minutes: {len(failed)} failed, {len(flaky)} flaky, {skipped} skipped."
    )
    if not_run:
        print(f"The run was interrupted. Groups that have not run: {not_run}.")
    if keeps_progress:
        _conclude(suite, progress, is_complete=has_passed and not paths)
    return 0 if has_passed else 1


def _existing(path: str) -> str:
    if not Path(path).exists():
        raise argparse.ArgumentTypeError(f"{path} is neither a file nor a directory; to select tests, use pytest -m ''")
    return path


def _collect(suite: Suite, paths: list[str], logs: Path) -> dict[Group, int]:
    collected = logs / "collected.json"
    command = [PYTEST, "--collect-only", "-qqq", "-m", suite.markers, f"--collected={collected}", *paths]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{done.stdout}{done.stderr}`{suite.command}` has found no tests, or could not collect them.")
    return read_collected(collected)


def _report_times(suite: Suite, results: dict[Group, Result], logs: Path, *, is_complete: bool) -> None:
    measured = Times.of(results)
    print(f"\n{cpu_table(measured, Times.load(_recorded_times(suite)))}")
    if is_complete:
        measured.save(logs / "times.json")


def _conclude(suite: Suite, progress: Progress, *, is_complete: bool) -> None:
    if changed := progress.changed_directories():
        print(f"These directories have changed since the run began: {', '.join(changed)}.")
        print(f'Repeat the tests of these parts with `{suite.command} ONLY="PATH..."`.')
    if is_complete:
        progress.file.unlink(missing_ok=True)
        print(f"`{suite.command}` is complete. The next run starts again.")
    else:
        print(f"`{suite.command}` resumes this run.")


def _recorded_times(suite: Suite) -> Path:
    return Path("tests/tiers/times", f"{suite.name}.json")


if __name__ == "__main__":
    sys.exit(main())
