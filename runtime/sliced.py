"""Iterates over, sorts and joins collections of any size within the time budget of `slices.py`."""

from __future__ import annotations

import heapq
from collections.abc import AsyncIterator, Callable, Iterable
from io import BytesIO
from operator import itemgetter
from typing import Any, TypeVar

from rostra.runtime import slices
from rostra.runtime.slices import SLICE_ROWS, in_slices, work_queue

T = TypeVar("T")

#: How long `paced` runs before it asks for a turn. Shorter work never waits.
SLICE_S = 0.00025
#: The number of items that are sorted in one step.
RUN_ITEMS = 1024
#: The number of bytes that are joined in one step.
JOIN_BYTES = 1 << 20


async def paced(items: Iterable[T]) -> AsyncIterator[T]:
    """Yield the items, and let other tasks run whenever producing and consuming them has taken `SLICE_S`.

    Unlike `in_slices`, this suits items of unknown cost. `items` must tolerate the changes that other tasks make.
    """
    clock = slices.clock
    until = clock() + SLICE_S
    for item in items:
        yield item
        if clock() > until:
            await work_queue().turn()
            until = clock() + SLICE_S


async def sorted_in_slices(items: Iterable[T], key: Callable[[T], Any] | None = None) -> list[T]:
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


async def by_rank(ranked: Iterable[tuple[Any, T]]) -> list[T]:
    """Return the items of (rank, item) pairs, lowest rank first. Producing a pair may take any time."""
    pairs = await sorted_in_slices([pair async for pair in paced(ranked)], itemgetter(0))
    return list(map(itemgetter(1), pairs))


async def joined(parts: list[bytes], separator: bytes = b"", start: bytes = b"", end: bytes = b"") -> bytes:
    """Return `start + separator.join(parts) + end`. A large result is copied only once."""
    if len(parts) <= RUN_ITEMS and sum(map(len, parts)) <= JOIN_BYTES:
        return b"".join((start, separator.join(parts), end))
    out = BytesIO()
    before = start
    async for some in in_slices(parts, SLICE_ROWS):
        is_large = sum(map(len, some)) > JOIN_BYTES
        for part in some if is_large else [separator.join(some)]:
            out.writelines((before, part))
            before = separator
            if is_large:
                await work_queue().turn()
    out.write(end)
    return out.getvalue()
