"""Sliced tasks share one budget per loop iteration."""

from __future__ import annotations

import asyncio
import weakref

from rostra.runtime import slices
from rostra.runtime.slices import FREED_AT_ONCE, LargeDict, in_slices


async def test_tasks_share_one_budget_and_lanes_take_turns(monkeypatch):
    done: list[str] = []
    monkeypatch.setattr(slices, "clock", lambda: len(done) * slices.BUDGET_S / 4)

    async def work(lane):
        await slices.work_queue().turn(lane)
        async for _ in in_slices(range(20), 1, lane):
            done.append(lane)

    everything = asyncio.gather(*map(work, ["crowded"] * 50 + ["alone"]))
    while not everything.done():
        before = len(done)
        await asyncio.sleep(0)
        assert len(done) - before <= 10
    assert done[:200].count("alone") == 20


async def test_dropped_dict_is_freed_over_many_iterations():
    rows = LargeDict({number: asyncio.Event() for number in range(5 * FREED_AT_ONCE)})
    alive = weakref.WeakSet(rows.values())
    del rows
    await asyncio.sleep(0)
    assert len(alive) == 4 * FREED_AT_ONCE
    for _ in range(5):
        await asyncio.sleep(0)
    assert not alive
