"""Batch sizes that keep the leader's periodic tasks from blocking the event loop, however large the cluster is."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterable
from itertools import islice
from typing import TypeVar

T = TypeVar("T")

#: The number of members or sessions that are examined or reported in one event loop step.
SLICE = 256
#: The most members or sessions that a duty writes about per round, so that a cold start does not delay other duties.
WRITES_PER_ROUND = 256


async def in_slices(items: Iterable[T]) -> AsyncIterator[list[T]]:
    """Yield the items in lists of up to `SLICE` items, and let the event loop run between lists.

    The last list may be empty.
    """
    rest = iter(items)
    while len(part := list(islice(rest, SLICE))) == SLICE:
        yield part
        await asyncio.sleep(0)
    yield part
