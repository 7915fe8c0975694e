"""The clock of the tests on a loop."""

import asyncio
import time

import pytest

from rostra.server.raft.elections import boottime_ns
from tests.support.clock import _clock

STALL_S = 0.1


def across_a_stall() -> list[float]:
    """Return how long a stall lasted by the clocks of the loop, the components and the leases."""
    clocks = (asyncio.get_running_loop().time, time.monotonic, lambda: boottime_ns() / 1e9)
    before = [clock() for clock in clocks]
    with _clock.lock:  # a real stall also keeps other threads from reading the clock
        time.sleep(STALL_S)
    return [clock() - was for clock, was in zip(clocks, before)]


async def test_stall_does_not_advance_the_clock() -> None:
    assert max(across_a_stall()) < STALL_S


@pytest.mark.real_time
async def test_stall_advances_the_clock_in_a_real_time_test() -> None:
    assert min(across_a_stall()) >= STALL_S
