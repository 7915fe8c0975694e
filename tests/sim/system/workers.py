"""Runs plans in forked processes, so that each run starts from the same memory."""

import os
import pickle
import shutil
import signal
import tempfile
import traceback
from collections.abc import Iterable, Iterator
from pathlib import Path

from tests.sim.system.kernel.install import exit_process
from tests.sim.system.plan import Plan
from tests.sim.system.run import run
from tests.sim.system.world import DEFECT, Record, Violation

#: A run that takes this much CPU time is stuck in a loop that never blocks.
CPU_MAX_S = 180
_MEMORY_DIRECTORY = "/dev/shm"


def run_all(plans: Iterable[Plan], workers: int, *, is_traced: bool = False) -> Iterator[Record]:
    """Yield the record of each plan as its run ends."""
    running: dict[int, tuple[Plan, Path]] = {}
    parent = _MEMORY_DIRECTORY if os.access(_MEMORY_DIRECTORY, os.W_OK) else None
    try:
        for plan in plans:
            directory = Path(tempfile.mkdtemp(prefix="rostra-sim-", dir=parent))
            if (pid := os.fork()) == 0:
                _work(plan, directory, is_traced=is_traced)
            running[pid] = plan, directory
            if len(running) >= workers:
                yield _collect(running)
        while running:
            yield _collect(running)
    finally:
        while running:  # after Ctrl-C, which the runs have also got
            _collect(running)


def _work(plan: Plan, directory: Path, *, is_traced: bool) -> None:
    try:
        os.umask(0o077)
        signal.setitimer(signal.ITIMER_VIRTUAL, CPU_MAX_S)
        trace = (lambda line: os.write(1, f"{line}\n".encode())) if is_traced else None
        (directory / "record").write_bytes(pickle.dumps(run(plan, directory, trace)))
    except Exception:
        os.write(2, traceback.format_exc().encode())
    finally:
        exit_process(0)


def _collect(running: dict[int, tuple[Plan, Path]]) -> Record:
    pid, status = os.wait()
    plan, directory = running.pop(pid)
    try:
        return pickle.loads((directory / "record").read_bytes())
    except FileNotFoundError:
        detail = f"the run ended with status {os.waitstatus_to_exitcode(status)}; a trace shows how far it came"
        return Record(plan.seed, Violation(DEFECT, 0.0, detail))
    finally:
        shutil.rmtree(directory)
