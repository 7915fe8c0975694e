"""The results of another datacenter, with the interface of the local cache (`caching/cache.py`) but apart from it.

The other site reports no invalidations. Instead, each read asks it whether the copy here is still current, which takes
one round trip with or without a copy (`wire/reads/remote_reads.py`). Indexes are the other site's.

While the site is unreachable, default and consistent reads fail. Stale reads and watches get the last known result from
this site's servers, with its age: see `Barrier.age_s` and `Live.age_s`.
"""

import asyncio
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any

from rostra.agent.cluster.caching.cache import Admission, Barriers, Results
from rostra.agent.cluster.caching.entries import query_id
from rostra.agent.cluster.caching.entry import Entry
from rostra.agent.cluster.caching.live import Live
from rostra.agent.cluster.caching.read_batches import BegunReads
from rostra.agent.cluster.interface import Barrier, Delta, Key, Mode, ReadAnswer, Servers
from rostra.runtime.concurrency.backoff import Backoff
from rostra.runtime.concurrency.rounds import Rounds
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import WireRow
from rostra.server.state.key_value.session import SessionInfo
from rostra.wire.caller import Caller
from rostra.wire.codec import encode_value
from rostra.wire.errors import NoLeader, Timeout
from rostra.wire.progress import next_chunk
from rostra.wire.reads.remote_reads import MISSING, STATUS, UNCHANGED, Status, read_status
from rostra.wire.reads.resume import Held
from rostra.wire.reasons import Reason
from rostra.wire.rpc import DONE, END, FULL, HIDES, Lost, RpcClient, Stream

#: The size limit of the cache of one datacenter.
BYTES_MAX = 32 << 20
#: How long a read waits for a connection to a server of this site.
CONNECT_S = 7.0
#: How long a read may make no progress. The server enforces shorter limits, and explains them.
SILENT_S = 40.0


class RemoteEntry[R](Entry[R]):
    """The result of a remote read. It is never `valid`, because only the other site can tell if it is still current."""

    validator = b""


class RemoteResults(Results):
    """The reads and watches of `datacenter`.

    `local` is this site's cache. `connected_by(deadline)` returns the connection to a server of this site.
    """

    _confirming_mode = "stale"

    def __init__(
        self, datacenter: str, servers: Servers, local: Results, connected_by: Callable[[float], Awaitable[RpcClient]]
    ) -> None:
        super().__init__(servers, bytes_max=BYTES_MAX, idle_s=local.idle_s)
        self.datacenter = datacenter
        self.local = local
        self.site_index = 0  # the highest index of any result
        self.connected_by = connected_by
        self._rounds: Rounds[tuple[Entry[Any], Barrier]] = Rounds(partial(self.tasks.start, "remote read"))

    async def fetch_with_barrier[R](
        self,
        query: Query[R],
        *,
        mode: Mode = "default",
        token: str = "",
        admission: Admission | None = None,
        begun: BegunReads | None = None,
        barriers: Barriers | None = None,
    ) -> tuple[Entry[R], Barrier]:
        """Read across the link, which has its own limits. A result's size is not known in time for `admission`."""
        key = (query, self._token_key(token))
        return await self._rounds.join((key, mode), partial(self._revalidate, key, mode, token))

    async def lease_barrier(self) -> None:
        await self.fetch(SessionInfo(""))  # empty, and public

    async def _revalidate[R](self, key: tuple[Query[R], bytes], mode: Mode, token: str) -> tuple[Entry[R], Barrier]:
        deadline = time.monotonic() + CONNECT_S
        permissions_version = self.local.permissions_version
        cache_key = query_id(key[0]), key[1]
        while True:
            client = await self.connected_by(deadline)
            held = self.entries.get(cache_key)
            validator = held.validator if isinstance(held, RemoteEntry) else b""
            request = *encode_value(key[0]), Caller(token).packed(), mode, validator
            stream = client.stream("dc", self.datacenter, "read", *request, self.site_index)
            try:
                entry, status = await self._receive(stream, held)
                break
            except Timeout, TimeoutError:
                raise NoLeader(f"datacenter {self.datacenter} did not respond to a read in time") from None
            except Lost:
                if time.monotonic() >= deadline:
                    raise
            finally:
                stream.close()
        self.site_index = max(self.site_index, entry.index)
        if status.age_ms is not None and held is not None and held.index > entry.index:
            entry = held  # the server that had this newer result is gone
        entry.permissions_version = max(entry.permissions_version, permissions_version)
        self.entries.store(cache_key, entry)
        self.last_barrier = Barrier(entry.index, status.known_leader, status.last_contact_ms)
        age_s = None if status.age_ms is None else status.age_ms / 1000
        return entry, Barrier(entry.index, status.known_leader, status.last_contact_ms, age_s)

    async def _receive[R](self, stream: Stream, held: Entry[R] | None) -> tuple[Entry[R], Status]:
        head = await next_chunk(stream, SILENT_S)
        status = read_status(head, self.datacenter)
        if head.flags & UNCHANGED and held is not None:
            self.hits += 1
            return held, status
        self.misses += 1
        rows: list[tuple[Key, WireRow[R]]] = []
        while (chunk := await next_chunk(stream, SILENT_S)) is not None:
            rows += chunk.rows
            if chunk.flags & END:
                answer = ReadAnswer(chunk.index, (), rows, bool(chunk.flags & HIDES))
                entry = await RemoteEntry.of(answer, base=held)
                entry.valid = False
                entry.validator = status.validator
                return entry, status
        raise Lost

    def _new_live[R](self, query: Query[R], token: str) -> Live[R]:
        return RemoteLive(self, query, token)

    async def check_permissions(self) -> bool:
        """Learn of the tokens that were changed, deleted or blocked at this site.

        A change at the other site takes effect when it arrives through the watch.
        """
        return await self.local.check_permissions()

    async def close(self) -> None:
        await self._rounds.close()
        await super().close()


class RemoteLive[R](Live[R]):
    """A watch of another datacenter. While that is unreachable, it keeps its rows and is not current.

    Callbacks are also called when the datacenter becomes unreachable or reachable. If there is no last known result,
    `error` says why, until the first result arrives.
    """

    def __init__(self, results: RemoteResults, query: Query[R], token: str) -> None:
        super().__init__(results, query, token)
        self._remote = results
        self._permissions_version = results.local.permissions_version
        self._outdated_at: float | None = self._loop.time()  # when the rows were last current; None while they are
        self._leaderless_at: float | None = None  # set while the other site responds, but has no leader
        self._is_unreachable = False  # as the callbacks were last told
        self._seen = 0  # the highest index so far: a server that is behind responds when it has caught up

    @property
    def is_current(self) -> bool:
        return self.is_ready and self.error is None and self._outdated_at is None

    @property
    def is_confirmed(self) -> bool:
        return self._permissions_version == self._remote.local.permissions_version

    @property
    def age_s(self) -> float:
        since = self._outdated_at if self._leaderless_at is None else self._leaderless_at
        return 0.0 if since is None else self._loop.time() - since

    async def _deltas(self) -> AsyncIterator[Delta[R]]:
        request = "dc", self._remote.datacenter, "watch", *encode_value(self._query), Caller(self._token).packed()
        held = Held()
        delays = Backoff(0.05, 2.0)
        while True:
            offer = await held.offer()
            try:
                client = await self._remote.connected_by(time.monotonic() + CONNECT_S)
            except NoLeader:
                continue
            stream = client.stream(*request, self._seen, offer, self._remote.site_index)
            try:
                async for delta in self._receive(stream, held):
                    yield delta
            except NoLeader as e:
                if e.reason is Reason.NO_PATH and not self.is_ready:
                    raise
            except Timeout:
                self._seen = 0  # the other site's history differs; `epoch` reports it if the index goes back
            finally:
                stream.close()
                was_current = self._outdated_at is None
                if was_current:
                    self._outdated_at = self._loop.time()
            if was_current:
                delays.reset()
            await asyncio.sleep(random.uniform(0.0, 0.01) if was_current else delays.next_s())  # noqa: S311 - jitter

    async def _receive(self, stream: Stream, held: Held) -> AsyncIterator[Delta[R]]:
        outdated_at = None
        has_result = False
        while (came := await stream.next()) is not None:
            if came.flags & STATUS:
                status = read_status(came, self._remote.datacenter)
                if came.flags & MISSING:
                    self._miss(status.problem)
                    continue
                outdated_at = None if status.age_ms is None else self._loop.time() - status.age_ms / 1000
                is_leaderless = outdated_at is None and not status.known_leader
                self._leaderless_at = self._loop.time() - status.last_contact_ms / 1000 if is_leaderless else None
                if has_result:
                    self._outdated_at = outdated_at
                    self._report(outdated_at is not None)
            elif (chunk := held.take(came)) is not None:
                self._seen = max(self._seen, chunk.index)
                self._remote.site_index = max(self._remote.site_index, chunk.index)
                is_done = bool(chunk.flags & DONE)
                if is_done:
                    self._outdated_at = outdated_at
                    has_result = True
                rows = list(chunk.rows)
                removed = list(chunk.removed)
                flags = chunk.flags
                yield Delta(self._seen, bool(flags & FULL), is_done, (), rows, removed, bool(flags & HIDES))
                if is_done:
                    self._report(outdated_at is not None)

    def _miss(self, problem: str) -> None:
        """Note that the datacenter is unreachable, and that the servers have no rows as recent as these."""
        if self.is_ready:
            self._report(True)
        else:
            self.error = NoLeader(problem)
            self._ready_or_error.set()
            self._schedule_wake()
            self._tell()

    def _report(self, is_unreachable: bool) -> None:
        """Tell the callbacks if the datacenter has become unreachable or reachable."""
        self._remote.last_barrier = Barrier(self.index, not is_unreachable, int(self.age_s * 1000))
        if is_unreachable != self._is_unreachable:
            self._is_unreachable = is_unreachable
            self.changed_keys = []
            self._tell()
