"""Takes the samples of a row. The sides take turns, so that a change in the machine's speed affects both alike."""

import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from itertools import count
from statistics import median

from bench.processes import Failure, OutOfTime
from bench.wide.clients import Reply
from bench.wide.deployment import Deployment
from bench.wide.results import Result, Timing
from bench.wide.rows import Mode, Row
from bench.wide.table.steps import Case, Change, Cli, Step, Variables, delete, fill, fresh_variables, get, put

SAMPLES_MIN = 3
#: A sample of a repeated read has this many requests, unless they take longer than `_BATCH_S_MAX`.
_BATCH = 20
_BATCH_S_MAX = 0.02
#: Its service identity gives this token permissions of its own, so that it shares no cached result.
_NEW_TOKEN = put("acl/token", Policies=[{"Name": "caller"}], ServiceIdentities=[{"ServiceName": "$new"}]).keeping(
    caller_token="SecretID", new_token_id="AccessorID"
)
#: Makes the client agent and the server resolve a token, so that a first read does not pay for that.
_RESOLVE_TOKEN = (get("agent/service/$service_id"), get("kv/resolve"))
_numbers = count()


@dataclass(frozen=True, slots=True)
class Effort:
    """A row gets `samples` samples. After `SAMPLES_MIN`, it ends early once it has taken `row_s`."""

    samples: int
    row_s: float


@dataclass(frozen=True, slots=True)
class Sample:
    wall_s: float
    cpu_s: float
    reply: Reply


def measure(row: Row, size: str, deployments: Sequence[Deployment], effort: Effort) -> Result:
    """Time a row on each side that has it. A failure is part of the result.

    One further sample comes first, as a warm-up. Commands take too long for that, and rely on the median.
    """
    sides = [one for one in deployments if row.is_shared or not one.side.is_consul]
    samples: dict[str, list[Sample]] = {one.side.name: [] for one in sides}
    ends = time.monotonic() + effort.row_s
    warm_ups = 0 if row.mode is Mode.COMMAND else 1
    for one in sides:
        _reconnect(one)
    for number in range(warm_ups + effort.samples):
        if number >= warm_ups + SAMPLES_MIN and time.monotonic() > ends:
            break
        fresh = fresh_variables(next(_numbers))
        for one in sides:
            try:
                samples[one.side.name].append(take_sample(row, one, fresh))
            except OutOfTime:
                raise
            except Failure as e:
                return Result(row, size, failure=f"{one.side.name}: {e}")
    return Result(row, size, *(_timing(taken[warm_ups:]) for taken in samples.values()))


def take_sample(row: Row, deployment: Deployment, fresh: Variables) -> Sample:
    """Prepare, time and check one sample. Raises Failure."""
    case = row.case.first if row.mode is Mode.FIRST and row.case.first else row.case
    run = _Run(deployment, deployment.variables | fresh)
    if isinstance(case.step, Cli):
        shutil.rmtree(deployment.caller.directory)
        deployment.caller.directory.mkdir()
    with run.prepared(case):
        if row.mode is Mode.REPEATED:
            return run.timed(case.step, _BATCH)
        if row.mode is Mode.FIRST and case.is_read:
            return run.first(case)
        if case.change:
            return run.after_change(case.step, case.change)
        return run.timed(case.step)


@dataclass(frozen=True, slots=True)
class _Run:
    """The steps of one sample, which share their variables."""

    deployment: Deployment
    variables: Variables

    @contextmanager
    def prepared(self, case: Case) -> Iterator[None]:
        self._operate(*case.before)
        yield
        self._operate(*case.after)

    def timed(self, step: Step, requests: int = 1) -> Sample:
        before_s = self.deployment.cpu_s_when_idle()
        ends = time.monotonic() + _BATCH_S_MAX
        replies = [self._call(step)]
        while len(replies) < requests and time.monotonic() < ends:
            replies.append(self._call(step))
        cpu_s = self.deployment.cpu_s_when_idle() - before_s + sum(reply.cpu_s for reply in replies)
        return Sample(median(reply.wall_s for reply in replies), cpu_s / len(replies), replies[-1])

    def first(self, case: Case) -> Sample:
        """Time a read by a new token. The change outdates what other tokens have cached."""
        with ExitStack() as stack:
            if case.change:
                stack.enter_context(self._changed(case.change))
            self._operate(_NEW_TOKEN)
            stack.callback(self._operate, delete("acl/token/$new_token_id"))
            for step in _RESOLVE_TOKEN:
                self._call(step)
            return self.timed(case.step)

    def after_change(self, step: Step, change: Change) -> Sample:
        """Time a read whose previous result differs in one row.

        The previous sample has read that result, unless its change was undone.
        """
        previous = self._call(step) if change.undo or not change.shows else None
        with self._changed(change):
            sample = self.timed(step)
        if previous and not change.shows:
            is_shown = sample.reply.text != previous.text
        else:
            is_shown = str(fill(change.shows, self.variables)) in sample.reply.text
        if not is_shown:
            raise Failure(f"the result does not show the change {change.write}")
        return sample

    @contextmanager
    def _changed(self, change: Change) -> Iterator[None]:
        self._operate(change.write)
        try:
            yield
        finally:
            if change.undo:
                self._operate(change.undo)

    def _call(self, step: Step) -> Reply:
        return self.deployment.caller.send(step, self.variables, self.variables["caller_token"])

    def _operate(self, *steps: Step) -> None:
        for step in steps:
            self.deployment.operator.send(step, self.variables, self.deployment.management_token)


def _reconnect(deployment: Deployment) -> None:
    """Drop the connections, which the agent may have closed while they were idle."""
    deployment.caller.close()
    deployment.operator.close()


def _timing(samples: Sequence[Sample]) -> Timing:
    reply = samples[-1].reply
    return Timing(
        wall_ms=1000 * median(sample.wall_s for sample in samples),
        cpu_ms=1000 * median(sample.cpu_s for sample in samples),
        samples=len(samples),
        size_bytes=len(reply.data),
        items=reply.items,
    )
