"""Batches of cache misses: the reads that arrive together share one round trip, which is also their barrier.

One batch is in flight at a time, and the reads that arrive meanwhile form the next. A read therefore never joins a
round trip that began before it arrived. Under overload, the newest reads wait longest.
"""

import asyncio
import math
import time
from collections import OrderedDict
from collections.abc import Callable, Hashable
from typing import Any

from msgspec import Struct, field

from rostra.agent.cluster.caching.entries import Entries
from rostra.agent.cluster.caching.entry import Entry
from rostra.agent.cluster.interface import Barrier, Mode, Read, ReadAnswer, Servers
from rostra.server.state.engine.protocols import Query
from rostra.wire.errors import NoLeader, RostraError, from_wire
from rostra.wire.reads.fetch import READS_MAX

ReadKey = tuple[Hashable, bytes]  # the `query_id`, and the hash of the token
#: A read in flight. Its entry is None if the server ran only the barrier, for example because the result is large.
Reading = asyncio.Future[tuple[Entry[Any] | None, Barrier]]
#: The reads that were begun for one request, by query, mode and token.
BegunReads = dict[tuple[Query[object], Mode, str], Reading]


class _Queued(Struct, eq=False):
    """One read, and the requests that wait for it."""

    query: Query[object]
    token: str
    queued_at: float
    waiters: dict[Reading, None] = field(default_factory=dict)
    base: Entry[Any] | None = None  # as of the last time that it was sent

    def finish(self, entry: Entry[Any] | None, barrier: Barrier) -> None:
        if entry is not None and not entry.is_settled and len(self.waiters) > 1:
            entry.is_settled = True  # it is read more often than it changes
        for waiter in self.waiters:
            if not waiter.done():
                waiter.set_result((entry, barrier))

    def fail(self, error: RostraError) -> None:
        for waiter in self.waiters:
            if not waiter.done():
                waiter.set_exception(from_wire(*error.to_wire()))  # a copy: each gets its own traceback
        self.waiters.clear()


class ReadBatches:
    """The queue of reads in one consistency mode. It adds their results to `entries`."""

    def __init__(
        self, servers: Servers, mode: Mode, entries: Entries, spawn: Callable[..., asyncio.Task[None]]
    ) -> None:
        self._servers = servers
        self._mode = mode
        self._entries = entries
        self._spawn = spawn
        self._queue: OrderedDict[ReadKey, _Queued] = OrderedDict()  # oldest first
        self._task: asyncio.Task[None] | None = None

    def begin(self, query: Query[object], token: str, key: ReadKey) -> Reading:
        """Queue a barrier and a read of `query`, which take one round trip."""
        queued = self._queue.setdefault(key, _Queued(query, token, time.monotonic()))
        if self._task is None or self._task.done():
            self._task = self._spawn(self._send_all())
        reading: Reading = asyncio.get_running_loop().create_future()
        queued.waiters[reading] = None
        return reading

    async def read[R](self, query: Query[R], token: str, key: ReadKey) -> tuple[Entry[R] | None, Barrier]:
        """Begin a read and wait for it. A cancelled read leaves the queue. Raises RostraError."""
        reading = self.begin(query, token, key)
        try:
            return await reading
        except asyncio.CancelledError:
            if (queued := self._queue.get(key)) is not None:
                queued.waiters.pop(reading, None)
                if not queued.waiters:
                    del self._queue[key]
            raise
        finally:
            del reading  # its error holds this frame: that would be a cycle

    async def _send_all(self) -> None:
        batch: list[tuple[ReadKey, _Queued]] = []
        while batch or self._queue:
            while self._queue and len(batch) < READS_MAX:
                batch.append(self._queue.popitem(last=False))
            sent_at = time.monotonic()
            try:
                del batch[: await self._send(batch)]
            except RostraError as e:
                self._fail(batch, sent_at, e)
            except BaseException:
                self._fail(batch, math.inf, NoLeader())
                raise

    async def _send(self, batch: list[tuple[ReadKey, _Queued]]) -> int:
        """Send a batch, and return how many of its reads the server answered in its time slice."""
        reads = []
        for key, queued in batch:
            wants_rules, base = self._entries.prepare(*key)
            queued.base = base
            offer = None if base is None else self._entries.offer(base)
            reads.append(Read(queued.query, queued.token, wants_rules, offer))
        barrier, answers = await self._servers.fetch(self._mode, reads, batch[0][1].queued_at)
        # Nothing else has run since the barrier's invalidations were applied, so the answers are still current.
        for (key, queued), answer in zip(batch, answers):
            if isinstance(answer, RostraError):
                queued.fail(answer)
            else:
                queued.finish(None if answer is None else self._entry(key, queued.base, answer, barrier), barrier)
        return len(answers)

    def _entry[R](
        self, key: ReadKey, base: Entry[R] | None, answer: ReadAnswer[R], barrier: Barrier
    ) -> Entry[R] | None:
        """Return the cache's entry for `answer`, or None if it has the changes of a base that is no longer usable.

        A valid entry that the token may use is kept, with its rendered bodies.
        """
        query, reader = key
        if answer.authorizer is not None:
            self._entries.remember_rules(reader, answer.authorizer, answer.token_index)
        if (entry := self._entries.find(query, reader)) is not None:
            entry.is_settled = True
            return entry
        if answer.gone is not None and (base is None or not self._entries.has_same_token(base)):
            return None
        entry = Entry(answer, reader) if base is None else Entry.after(base, answer, reader)
        entry.permissions_version = self._entries.permissions_version
        self._entries.add(query, entry, barrier.index)
        return entry

    def _fail(self, batch: list[tuple[ReadKey, _Queued]], until: float, error: RostraError) -> None:
        """Fail and empty `batch`. Also fail the reads that were queued behind it before the time `until`."""
        while self._queue and next(iter(self._queue.values())).queued_at <= until:
            batch.append(self._queue.popitem(last=False))
        for _, queued in batch:
            queued.fail(error)
        batch.clear()

    async def close(self) -> None:
        """Fail all reads with NoLeader."""
        if self._task is not None:
            self._task.cancel()
            await asyncio.gather(self._task, return_exceptions=True)
        self._fail([], math.inf, NoLeader())
