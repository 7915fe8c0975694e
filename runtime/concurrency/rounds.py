"""Overlapping rounds: concurrent requests with the same key share one call, which always starts after they arrived.

`single_flight.py` runs one call at a time, so a request may wait a whole round trip before its own begins. That is too
slow between datacenters. Here the next call starts a tenth of a round trip after the previous one, without waiting for
its end.
"""

import asyncio
from collections.abc import Awaitable, Callable, Hashable
from dataclasses import dataclass, field
from functools import partial

from rostra.wire.errors import NoLeader, RostraError

#: The pause between the starts of overlapping calls, as a fraction of the latest call's duration.
GAP_SHARE = 0.1
#: The limits of that pause.
GAP_MIN_S = 0.001
GAP_MAX_S = 0.025
#: The limit on calls in flight for one key.
OVERLAP_MAX = 16


@dataclass(slots=True, eq=False)
class _Key[T]:
    waiting: list[asyncio.Future[T]] | None = None  # the requests of the round that has not started yet
    rounds: int = 0  # started or not
    started_at: float = 0.0
    slots: asyncio.Semaphore = field(default_factory=lambda: asyncio.Semaphore(OVERLAP_MAX))


class Rounds[T]:
    """Coalesces requests by key. `spawn` runs a coroutine as a task."""

    def __init__(self, spawn: Callable[..., asyncio.Task[object]]) -> None:
        self._spawn = spawn
        self._keys: dict[Hashable, _Key[T]] = {}
        self._tasks: set[asyncio.Task[object]] = set()
        self._gap_s = 5 * GAP_MIN_S

    def __len__(self) -> int:
        """Return the number of rounds that are in flight or about to start."""
        return len(self._tasks)

    def join(self, key: Hashable, run: Callable[[], Awaitable[T]]) -> asyncio.Future[T]:
        """Return a future of the result of the next call for `key`. All requests with that key pass an equal `run`.

        If the call raises a RostraError, so does the future. If it fails in any other way, the future raises NoLeader.
        """
        state = self._keys.get(key) or _Key()
        if state.waiting is None:
            waiters: list[asyncio.Future[T]] = []
            task = self._spawn(self._round(state, waiters, run))
            self._keys[key] = state
            state.waiting = waiters
            state.rounds += 1
            self._tasks.add(task)
            task.add_done_callback(partial(self._ended, key, waiters))
        waiter: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        state.waiting.append(waiter)
        return waiter

    async def _round(self, state: _Key[T], waiters: list[asyncio.Future[T]], run: Callable[[], Awaitable[T]]) -> None:
        loop = asyncio.get_running_loop()
        if state.rounds > 1:
            await asyncio.sleep(state.started_at + self._gap_s - loop.time())
        async with state.slots:
            state.waiting = None
            if all(waiter.done() for waiter in waiters):
                return
            began = state.started_at = loop.time()
            try:
                result = await run()
            except RostraError as e:
                _fail(waiters, e)
                return
        self._gap_s = min(GAP_MAX_S, max(GAP_MIN_S, GAP_SHARE * (loop.time() - began)))
        for waiter in waiters:
            if not waiter.done():
                waiter.set_result(result)

    def _ended(self, key: Hashable, waiters: list[asyncio.Future[T]], task: asyncio.Task[object]) -> None:
        self._tasks.discard(task)
        state = self._keys[key]
        if state.waiting is waiters:  # cancelled before it started
            state.waiting = None
        state.rounds -= 1
        if not state.rounds:
            del self._keys[key]
        _fail(waiters, NoLeader("the request was interrupted: retry it"))

    async def close(self) -> None:
        """Cancel all rounds."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)


def _fail[T](waiters: list[asyncio.Future[T]], error: RostraError) -> None:
    for waiter in waiters:
        if not waiter.done():
            waiter.set_exception(error)
