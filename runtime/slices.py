"""Runs long computations in slices, which share one time budget per event loop iteration.

    async for part in in_slices(rows):
        encoded += map(encode, part)

However many tasks do this, they hold the loop for about `BUDGET_S` per iteration. Network input has budgets of its own
(`wire/scheduler.py`), so it never queues behind them.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import time
from collections.abc import AsyncIterator, Callable, Hashable, Iterable
from contextlib import suppress
from typing import TypeVar
from weakref import WeakKeyDictionary

K = TypeVar("K")
T = TypeVar("T")

#: The number of rows in one slice: about 0.3 ms for joined rows.
SLICE_ROWS = 100
#: The time budget of all slices in one loop iteration.
BUDGET_S = 0.001
#: The number of waiting tasks that are woken to use one iteration's budget.
WOKEN_AT_ONCE = 8
#: The number of entries that a discarded `LargeDict` frees in one iteration.
FREED_AT_ONCE = 256

#: Measures the budget, in seconds. A test may replace it with a counter of work.
clock: Callable[[], float] = time.perf_counter


class WorkQueue:
    """The tasks that wait for their next slice.

    Each task waits in a *lane*, and the lanes take turns, so a crowded lane does not starve the others. Within a lane,
    the lowest ticket goes first.
    """

    def __init__(self) -> None:
        self.tickets = itertools.count()
        self._lanes: dict[Hashable, list[tuple[int, asyncio.Future[bool]]]] = {}
        self._ends: float | None = None  # the end of this iteration's budget; None until it is first used
        self._is_armed = False

    def __len__(self) -> int:
        return sum(map(len, self._lanes.values()))

    async def turn(self, lane: Hashable = "", ticket: int | None = None) -> None:
        """Wait until the calling task may run its next slice. Return without yielding while the budget lasts.

        A task that passes the same `ticket`, drawn from `tickets`, for all its slices finishes before younger tasks.
        Without a ticket, the task goes to the end of its lane.
        """
        if ticket is None:
            ticket = next(self.tickets)
        waiting = self._lanes.get(lane)
        if (not waiting or ticket < waiting[0][0]) and self._has_budget():
            return
        while True:
            woken: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
            heapq.heappush(self._lanes.setdefault(lane, []), (ticket, woken))
            self._arm()
            is_first = await woken
            if self._has_budget() or is_first:  # new tasks may have spent the budget, but must not starve this one
                return

    def _has_budget(self) -> bool:
        if self._ends is None:
            self._ends = clock() + BUDGET_S
            self._arm()
            return True
        return clock() < self._ends

    def _arm(self) -> None:
        if not self._is_armed:
            self._is_armed = True
            asyncio.get_running_loop().call_soon(self._next_iteration)

    def _next_iteration(self) -> None:
        self._ends = None
        self._is_armed = False
        if not self._lanes:
            return
        lane = next(iter(self._lanes))
        waiting = self._lanes.pop(lane)
        for place in range(min(WOKEN_AT_ONCE, len(waiting))):
            _, woken = heapq.heappop(waiting)
            if not woken.done():
                woken.set_result(place == 0)
        if waiting:
            self._lanes[lane] = waiting
        self._arm()


_of_loop: WeakKeyDictionary[asyncio.AbstractEventLoop, WorkQueue] = WeakKeyDictionary()


def work_queue() -> WorkQueue:
    """Return the running loop's queue."""
    loop = asyncio.get_running_loop()
    queue = _of_loop.get(loop)
    if queue is None:
        queue = _of_loop[loop] = WorkQueue()
    return queue


async def in_slices(items: Iterable[T], size: int = SLICE_ROWS, lane: Hashable = "") -> AsyncIterator[list[T]]:
    """Yield the items in lists of up to `size`, and wait for a turn after each full list.

    A short input never waits. Other tasks run between the lists, so `items` must tolerate their changes.
    """
    rest = iter(items)
    while part := list(itertools.islice(rest, size)):
        yield part
        if len(part) < size:
            return
        await work_queue().turn(lane)


class LargeDict(dict[K, T]):
    """A dict that frees its entries over many loop iterations once its last user has dropped it."""

    __slots__ = ()

    def __del__(self) -> None:
        self._free_later()

    def _free_later(self) -> None:
        if len(self) > FREED_AT_ONCE:
            with suppress(RuntimeError):  # there is no loop to block
                asyncio.get_running_loop().call_soon(self._free_some)

    def _free_some(self) -> None:
        for _ in range(FREED_AT_ONCE):
            self.popitem()
        self._free_later()
