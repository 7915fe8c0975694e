"""Runs long computations in slices, which share one time budget per event loop iteration.

    async for part in in_slices(rows):
        encoded += map(encode, part)

Any other loop calls `next_slice` between its steps.

However many tasks do this, they hold the loop for about `BUDGET_S` per iteration. Network input has budgets of its own
(`wire/transport/scheduler.py`), so it never queues behind them.
"""

import asyncio
import heapq
import itertools
import time
from bisect import bisect
from collections import deque
from collections.abc import AsyncIterator, Callable, Hashable, Iterable
from contextlib import suppress
from io import BytesIO
from operator import itemgetter
from typing import Any
from weakref import WeakKeyDictionary

#: The number of rows in one slice: about 0.3 ms for joined rows.
SLICE_ROWS = 100
#: The time budget of all slices in one loop iteration.
BUDGET_S = 0.001
#: The number of waiting tasks that are woken to use one iteration's budget.
WOKEN_AT_ONCE = 8
#: The number of entries that a discarded `LargeDict` frees in one iteration.
FREED_AT_ONCE = 256

#: How long `each_in_slices` runs before it asks for a turn. Shorter work never waits.
SLICE_S = 0.00025
#: The number of items that are sorted in one step.
RUN_ITEMS = 1024
#: The number of bytes that are joined in one step.
JOIN_BYTES = 1 << 20
#: The lane of work that must not queue behind reads, such as the leader's duties. It gets one slice per iteration.
ESSENTIAL = "essential"

#: Measures the budget, in seconds. A test may replace it with a counter of work.
clock: Callable[[], float] = time.perf_counter


class WorkQueue:
    """The tasks that wait for their next slice.

    Each task waits in a *lane*, and the lanes take turns, so a crowded lane does not starve the others. Within a lane,
    the lowest ticket goes first.
    """

    def __init__(self) -> None:
        self.tickets = itertools.count()
        self.waits = 0  # how often any task had to wait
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
        if lane == ESSENTIAL:
            await asyncio.sleep(0)
            return
        if ticket is None:
            ticket = next(self.tickets)
        waiting = self._lanes.get(lane)
        if (not waiting or ticket < waiting[0][0]) and self._has_budget():
            return
        self.waits += 1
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


async def next_slice(lane: Hashable = "") -> None:
    """Wait until the calling task may run its next slice."""
    await work_queue().turn(lane)


async def in_slices[T](items: Iterable[T], size: int = SLICE_ROWS, lane: Hashable = "") -> AsyncIterator[list[T]]:
    """Yield the items in lists of up to `size`, and wait for a turn after each full list.

    A short input never waits. Other tasks run between the lists, so `items` must tolerate their changes.
    """
    rest = iter(items)
    while part := list(itertools.islice(rest, size)):
        yield part
        if len(part) < size:
            return
        await work_queue().turn(lane)


async def each_in_slices[T](items: Iterable[T]) -> AsyncIterator[T]:
    """Yield the items, and let other tasks run whenever producing and consuming them has taken `SLICE_S`.

    Unlike `in_slices`, this suits items of unknown cost. `items` must tolerate the changes that other tasks make.
    """
    until = clock() + SLICE_S
    for item in items:
        yield item
        if clock() > until:
            await work_queue().turn()
            until = clock() + SLICE_S


async def sorted_in_slices[T](items: Iterable[T], key: Callable[[T], Any] | None = None) -> list[T]:
    """Return what `sorted` returns. `key` must be cheap. Items that are already in order need no merging."""
    rank: Callable[[T], Any] = key or (lambda item: item)
    runs: list[list[Any]] = []
    part: list[Any]
    async for part in in_slices(items, RUN_ITEMS):
        part.sort(key=key)
        if runs and rank(runs[-1][-1]) <= rank(part[0]):
            runs[-1] += part
        else:
            runs.append(part)
    if len(runs) == 1:
        return runs[0]
    merged: list[T] = []
    async for part in in_slices(heapq.merge(*runs, key=key)):
        merged += part
    return merged


async def by_rank[T](ranked: Iterable[tuple[Any, T]]) -> list[T]:
    """Return the items of (rank, item) pairs, lowest rank first. Producing a pair may take any time."""
    pairs = await sorted_in_slices([pair async for pair in each_in_slices(ranked)], itemgetter(0))
    return list(map(itemgetter(1), pairs))


async def joined(parts: list[bytes], separator: bytes = b"", start: bytes = b"", end: bytes = b"") -> bytes:
    """Return `start + separator.join(parts) + end`. A large result is copied only once."""
    if len(parts) <= RUN_ITEMS and sum(map(len, parts)) <= JOIN_BYTES:
        return b"".join((start, separator.join(parts), end))
    out = BytesIO()
    before = start
    at = 0
    while some := parts[at : at + RUN_ITEMS]:
        if sum(map(len, some)) > JOIN_BYTES:
            del some[max(1, bisect(list(itertools.accumulate(map(len, some))), JOIN_BYTES)) :]
        out.writelines((before, separator.join(some)))
        before = separator
        at += len(some)
        await work_queue().turn()
    out.write(end)
    return out.getvalue()


class LargeDict[K, T](dict[K, T]):
    """A dict that frees its entries over many loop iterations once its last user has dropped it."""

    __slots__ = ()

    def __del__(self) -> None:
        free_in_slices(self)


def free_in_slices[K, T](unused: dict[K, T]) -> None:
    """Free the entries of a dict over many loop iterations. The caller must drop the dict, and not use it again."""
    if len(unused) > FREED_AT_ONCE:
        with suppress(RuntimeError):  # there is no loop to block
            asyncio.get_running_loop().call_soon(_free_some, unused)


def _free_some[K, T](unused: dict[K, T]) -> None:
    deque(itertools.starmap(unused.popitem, itertools.repeat((), FREED_AT_ONCE)), maxlen=0)
    free_in_slices(unused)
