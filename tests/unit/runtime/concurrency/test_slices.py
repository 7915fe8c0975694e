"""Sliced tasks share one budget per loop iteration."""

import asyncio
import random
import weakref
from operator import itemgetter

import pytest

from rostra.runtime.concurrency import slices
from rostra.runtime.concurrency.slices import FREED_AT_ONCE, LargeDict, in_slices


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


@pytest.mark.parametrize("count", [0, 1, 8, 9, 250])
async def test_sort_is_stable(count, monkeypatch):
    monkeypatch.setattr(slices, "RUN_ITEMS", 8)
    chance = random.Random(count)
    pairs = [(chance.randrange(20), -number) for number in range(count)]
    for given in (pairs, sorted(pairs), sorted(pairs) + pairs[:3]):
        assert await slices.sorted_in_slices(given) == sorted(given)
        assert await slices.by_rank(given) == [item for _, item in sorted(given, key=itemgetter(0))]


@pytest.mark.parametrize("parts", [[], [b"a"], [b"a", b""] * 1000, [b"a" * 600_000, b"b" * 600_000]])
async def test_join_puts_the_separator_between_all_parts(parts):
    assert await slices.joined(parts, b",", b"[", b"]") == b"[" + b",".join(parts) + b"]"
