"""Runs batches of tests in pytest processes, as many at a time as keep the cores busy.

A group that fails is repeated once, alone, after all others.
"""

import os
import shutil
import signal
import subprocess
import sys
import time
from collections import deque
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from tests.tiers.batches import Batch, may_start, time_left_s
from tests.tiers.definitions import Group, Suite
from tests.tiers.results import Result, last_test, read_results

#: Unlike `python -m pytest`, this keeps the repository's root off `sys.path`.
PYTEST = str(Path(sys.executable).with_name("pytest"))
_POLL_S = 0.2
#: The time over which idle cores are measured. It restarts with each batch, so that the batch is part of it.
_WINDOW_S = 4
_PRINTED_CHARS_MAX = 60_000


class Runner:
    """`counts` has the number of tests in each group. `on_result` is called whenever a run of a group has ended."""

    def __init__(
        self, suite: Suite, counts: Mapping[Group, int], logs: Path, on_result: Callable[[Group, Result], None]
    ) -> None:
        self._suite = suite
        self._counts = counts
        self._logs = logs
        self._on_result = on_result
        self._waiting: deque[Batch] = deque()
        self._running: list[_Process] = []
        self._first_failures: dict[Group, list[str]] = {}
        self._started = time.monotonic()
        self._ended = 0
        self._ended_s = 0.0

    def run(self, batches: Sequence[Batch]) -> None:
        """Run the batches. After Ctrl-C, let pytest clean up, and report the groups that had finished."""
        self._waiting.extend(batches)
        cores = os.sched_getaffinity(0)
        per_core_max = self._suite.batches_per_core_max
        meter = _IdleMeter(cores)
        try:
            while self._waiting or self._running:
                running = [process.batch for process in self._running]
                if self._waiting and may_start(self._waiting[0], running, len(cores), meter.idle_cores(), per_core_max):
                    self._running.append(_Process(self._waiting.popleft(), self._suite.markers, self._logs))
                    meter = _IdleMeter(cores)
                time.sleep(_POLL_S)
                for process in [one for one in self._running if one.pytest.poll() is not None]:
                    self._running.remove(process)
                    self._finish(process)
        finally:
            self._interrupt()

    def _finish(self, process: _Process) -> None:
        status = process.pytest.returncode
        found = read_results(process.results)
        results = {group: found.get(group, Result()) for group in process.batch.groups}
        is_explained = status == 0 or any(result.failed for result in results.values())
        for group, result in results.items():
            if not result.failed and (result.finished < self._counts[group] or not is_explained):
                ending = f"pytest ended with status {status} after {result.finished} tests"
                result.failed.append(f"{group}: {ending}; the last to begin: {last_test(process.results)}")
            if process.batch.is_repeat:
                result.flaky = [] if result.failed else self._first_failures[group]
            elif result.failed:
                self._first_failures[group] = result.failed
                self._waiting.append(Batch((group,), result.seconds, is_repeat=True))
            self._on_result(group, result)
        has_failed = any(result.failed for result in results.values())
        if has_failed:
            kept = shutil.copy(process.log, process.log.with_suffix(".failed.log"))  # a later run reuses the name
            print(f"{process.log.read_text(errors='replace')[-_PRINTED_CHARS_MAX:]}\nThe whole output: {kept}")
        self._ended += 1
        self._ended_s += process.age_s()
        print(f"{self._progress()} {'FAILED' if has_failed else 'ok':6} {process.age_s():4.0f} s  {process.batch}")

    def _progress(self) -> str:
        elapsed_s = time.monotonic() - self._started
        unfinished = [(one.batch, one.age_s()) for one in self._running] + [(batch, 0.0) for batch in self._waiting]
        parallelism = (self._ended_s + sum(spent_s for _, spent_s in unfinished)) / elapsed_s
        left_s = time_left_s(unfinished, max(1, parallelism))
        total = self._ended + len(unfinished)
        return f"[{self._ended:3} of {total}, {elapsed_s / 60:3.0f} min, about {left_s / 60:3.0f} left]"

    def _interrupt(self) -> None:
        for process in self._running:
            process.pytest.send_signal(signal.SIGINT)
        for process in self._running:
            process.pytest.wait()
            for group, result in read_results(process.results).items():
                if not process.batch.is_repeat and (result.failed or result.finished == self._counts[group]):
                    self._on_result(group, result)


class _Process:
    def __init__(self, batch: Batch, markers: str, logs: Path) -> None:
        self.batch = batch
        first = batch.groups[0]
        name = first.path.removesuffix(".py").replace("/", "-") + "-alone" * first.is_alone
        name += "-repeated" * batch.is_repeat
        self.log = logs / f"{name}.log"
        self.results = logs / f"{name}.jsonl"
        self.results.unlink(missing_ok=True)
        self._started = time.monotonic()
        selection = f"({markers}) and {'' if first.is_alone else 'not '}alone"
        flags = ["-q", "--durations=10", "-p", "no:xdist", "-m", selection, f"--results={self.results}"]
        with self.log.open("w") as log:
            # Linux divides CPU time among sessions, so a batch with many processes does not starve the others.
            self.pytest = subprocess.Popen(
                [PYTEST, *flags, *(group.path for group in batch.groups)],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def age_s(self) -> float:
        return time.monotonic() - self._started


class _IdleMeter:
    def __init__(self, cores: set[int]) -> None:
        self._names = {f"cpu{core}" for core in cores}
        self._samples: deque[tuple[float, float]] = deque()

    def idle_cores(self) -> float:
        """Return the average over the last window, or 0 until a window has passed."""
        rows = (line.split() for line in Path("/proc/stat").read_text().splitlines())
        idle_s = sum(int(row[4]) + int(row[5]) for row in rows if row[0] in self._names) / os.sysconf("SC_CLK_TCK")
        now = time.monotonic()
        self._samples.append((now, idle_s))
        while len(self._samples) > 1 and now - self._samples[1][0] >= _WINDOW_S:
            self._samples.popleft()
        then, earlier_idle_s = self._samples[0]
        return (idle_s - earlier_idle_s) / (now - then) if now - then >= _WINDOW_S else 0.0
