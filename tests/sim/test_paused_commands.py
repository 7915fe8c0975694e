"""The simulator's invariants hold if every command pauses, and some take a different time on each server."""

import asyncio
import random

import pytest

from rostra.server.node.early_barriers import EarlyBarriers
from rostra.server.raft.applying import Applier
from rostra.server.state.engine import pacing
from tests.sim.run import run_seed

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def slow_commands(monkeypatch):
    chance = random.Random(1)
    ends = {}
    run = Applier.run

    def run_slowly(self):
        now = asyncio.get_running_loop().time()
        index = self._syncobj.applied_index()
        if self._is_paused and index % 8 == 0 and now < ends.setdefault((self, index), now + chance.uniform(0.05, 0.2)):
            self._apply.__self__._node.early_barriers.command_paused()
        else:
            run(self)

    monkeypatch.setattr(pacing, "STEP_WORK", 0)
    monkeypatch.setattr(Applier, "run", run_slowly)


@pytest.mark.seeds(0, long=[1, 2])
def test_reads_that_pass_a_paused_command_are_linearizable(seed, monkeypatch):
    verdicts = []
    ask = EarlyBarriers._is_nobody_ahead

    async def record(self):
        verdicts.append(await ask(self))
        return verdicts[-1]

    monkeypatch.setattr(EarlyBarriers, "_is_nobody_ahead", record)
    for simulated in (2 * seed, 2 * seed + 1):
        outcome = run_seed(simulated, explain=False)
        assert not outcome.invariant, (simulated, outcome.detail)
    assert set(verdicts) == {True, False}
