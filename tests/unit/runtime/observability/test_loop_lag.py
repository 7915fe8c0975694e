import asyncio
import time

from rostra.runtime.observability.loop_lag import LoopSteps
from rostra.runtime.observability.metrics import Histogram


async def ticks(steps: LoopSteps, n: int) -> None:
    """Wait until so many were seen."""
    async with asyncio.timeout(30):
        while steps.seen.count < n:
            await asyncio.sleep(0.001)


async def started() -> LoopSteps:
    steps = LoopSteps(tick_s=0.005)
    steps.start()
    await ticks(steps, 2)
    steps.seen = Histogram()
    return steps


async def test_a_loop_that_works_long_is_seen():
    steps = await started()
    until = time.thread_time() + 0.03
    while time.thread_time() < until:
        pass
    await ticks(steps, 1)
    steps.stop()
    assert steps.seen.high > 15


async def test_waiting_is_not_work():
    steps = await started()
    time.sleep(0.03)
    await ticks(steps, 1)
    steps.stop()
    assert steps.seen.high < 10


async def test_it_stops():
    steps = LoopSteps(tick_s=0.001)
    steps.start()
    await ticks(steps, 1)
    steps.stop()
    count = steps.seen.count
    await asyncio.sleep(0.01)
    assert steps.seen.count == count
