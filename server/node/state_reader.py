"""Reads the whole state, including its indexes and large tables, which a paused command may be changing.

This is the only way from `Lookups` to `Tables`. A function that gets the tables must not keep them, or return an index
or an iterator over one: the caller could use it during the next pause.
"""

import asyncio
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from rostra.runtime.concurrency.slices import next_slice
from rostra.server.state.engine import pacing
from rostra.server.state.isolation import PartlyApplied
from rostra.server.state.store import Store
from rostra.server.state.tables import Tables


class StateReader:
    """The reads of one store. Call `wake` after each command that has paused."""

    def __init__(self, store: Store) -> None:
        self._store = store
        self.waiters: list[asyncio.Future[None]] = []

    async def read[T](self, function: Callable[[Tables], T], *, once: bool = False) -> T:
        """Return `function(tables)`. If it needs data that a large command is changing, call it again afterwards.

        Pass `once` if the function has side effects. It then waits for any large command, and is never interrupted.
        """
        if not once:
            with suppress(PartlyApplied):
                return function(self._store.tables)
        await self.until_fully_applied()
        return function(self._store.tables)

    async def read_in_slices[T](self, function: Callable[[Tables], T]) -> T:
        """Return `function(tables)`, for a long function that pauses like a command (`state/engine/pacing.py`).

        Whole commands may be applied during its pauses.
        """
        results: list[T] = []
        resume: pacing.Resume | None = partial(pacing.start, lambda: results.append(function(self._store.tables)))
        while resume is not None:
            await next_slice()
            await self.until_fully_applied()
            resume = resume()
        return results[0]

    async def until_fully_applied(self) -> None:
        """Wait until no command is paused."""
        while self._store.is_partly_applied:
            waiter = asyncio.get_running_loop().create_future()
            self.waiters.append(waiter)
            await waiter

    def wake(self) -> None:
        for waiter in self.waiters:
            if not waiter.done():
                waiter.set_result(None)
        self.waiters.clear()
