"""The clock of the tests on a loop."""

from __future__ import annotations

import asyncio
import time

import pytest

from rostra.server.raft.elections import boottime_ns

STALL_S = 0.1


def across_a_stall() -> list[float]:
    """What the clocks of the loop, of the parts and of leases say of it."""
    clocks = (asyncio.get_running_loop().time, time.monotonic, lambda: boottime_ns() / 1e9)
    before = [clock() for clock in clocks]
    time.sleep(STALL_S)
    return [clock() - was for clock, was in zip(clocks, before)]


async def test_a_stall_is_no_time() -> None:
    assert max(across_a_stall()) < STALL_S


@pytest.mark.real_time
async def test_a_stall_counts_for_a_test_that_is_about_it() -> None:
    assert min(across_a_stall()) >= STALL_S
