"""Runs a row on both sides in turn, so that a change in the machine's speed affects both alike."""

import http.client
import os
import shutil
import time
from collections.abc import Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from bench.compare import programs
from bench.compare.floors import FLOORS
from bench.compare.row import Result, Row
from bench.compare.samples import Run
from bench.compare.side import Side
from bench.processes import Failure, OutOfTime, cpu_s
from tests.support.processes import descendants

#: The lowest acceptable ratio to another build of Rostra. Smaller differences are noise.
REGRESSION_RATIO = 0.85
_QUIET_CORES = 0.5
_QUIET_STEP_S = 0.1
_QUIET_WAIT_S_MAX = 3


@dataclass(frozen=True, slots=True)
class Plan:
    """`directory` holds the prepared requests. With `keeps_files`, they stay there after their run."""

    sides: Sequence[Side]
    runs: int
    duration_s: int
    warm_up_s: int
    directory: Path
    keeps_files: bool = False


def measure(row: Row, plan: Plan) -> Result:
    """Measure one row. A missing program or a failure is part of the result, so that the other rows still run."""
    is_before_after = len(plan.sides) == 2 and not plan.sides[1].is_consul
    if is_before_after and not row.peer:
        result = Result(row, floor=REGRESSION_RATIO)
    else:
        result = Result(row, row.target, FLOORS[row.name])
    try:
        for name in row.needs:
            programs.find(name)
        _alternate(result, plan)
    except programs.Missing as e:
        result.skipped = str(e)
    except OutOfTime:
        raise
    except (Failure, OSError, http.client.HTTPException) as e:
        result.failure = str(e) if isinstance(e, Failure) else repr(e)
    return result


def _alternate(result: Result, plan: Plan) -> None:
    row = result.row
    ours = plan.sides[0]
    turns = {side.name: row.measurement(side) for side in ([ours] if row.peer else plan.sides)}
    if row.peer:
        turns["Envoy"] = row.peer(ours)
    with ExitStack() as stack:
        samplers = {name: stack.enter_context(turn) for name, turn in turns.items()}
        for number in range(0 if row.has_warm_up else 1, plan.runs + 1):
            duration_s = plan.duration_s if number else plan.warm_up_s
            run = Run(number, duration_s, plan.directory / f"{row.name}.{number}")
            run.directory.mkdir()
            for name, sampler in samplers.items():
                wait_until_quiet(descendants(os.getpid()), _QUIET_WAIT_S_MAX)
                sample = sampler(run)
                if number:
                    result.samples.setdefault(name, []).append(sample)
            if not plan.keeps_files:
                shutil.rmtree(run.directory)


def wait_until_quiet(pids: Sequence[int], wait_s_max: float) -> None:
    """Let the background work of these processes end, such as a garbage collection or a snapshot."""
    for _ in range(round(wait_s_max / _QUIET_STEP_S)):
        before_s = cpu_s(pids)
        time.sleep(_QUIET_STEP_S)
        if cpu_s(pids) - before_s < _QUIET_CORES * _QUIET_STEP_S:
            return
