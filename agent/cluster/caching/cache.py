"""The agent's cache of query results, which the HTTP API, DNS and proxy configuration all read from.

A query runs on a server again only after its data has changed. Each result lists its watch keys, which identify the
data that the query read. A read barrier returns the index that a read must reflect, and the watch keys that were
invalidated since the previous barrier.

- `Results.fetch` runs a barrier, and reuses the cached result (`entries.py`) if none of its watch keys was invalidated.
  Without a cached result, the read and its barrier are one round trip (`read_batches.py`). After a change, that
  read starts from the outdated result (`entry.py`).
- `Results.live` returns a shared watch (`live.py`), which the server keeps current by sending the changed rows.
- `Results.cached` returns such a watch for `?cached` reads. A watch learns of a revoked permission only shortly after
  the revocation was acknowledged. With ACLs, it is therefore used only after a barrier has shown that permissions are
  unchanged.
"""

import asyncio
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Protocol, get_args

from msgspec import Struct
from msgspec.structs import replace

from rostra.agent.cluster.caching.entries import Entries, query_id
from rostra.agent.cluster.caching.entry import Entry
from rostra.agent.cluster.caching.live import Live
from rostra.agent.cluster.caching.read_batches import BegunReads, ReadBatches, Reading
from rostra.agent.cluster.caching.watch_views import WatchViews
from rostra.agent.cluster.contact import HOLD_S, PROBE_S
from rostra.agent.cluster.interface import Barrier, Mode, ReadAnswer, Servers
from rostra.runtime.caches.eviction import EvictionQueue
from rostra.runtime.concurrency.tasks import Tasks, shield
from rostra.runtime.observability.metrics import Metrics
from rostra.server.state.access.acl import token_digest, token_hash
from rostra.server.state.engine.protocols import Query
from rostra.wire.caller import TOKEN_CHARS_MAX
from rostra.wire.errors import NoLeader, RostraError

#: Size limit of the cache. One entry may take half of it, which a list of 100,000 keys needs.
BYTES_MAX = 64 << 20
LIVES_MAX = 4096
TOKEN_KEYS_MAX = 1024
#: Size limit of the long queries of all watches. Beyond it, unused watches with a long query end.
LIVE_QUERY_BYTES_MAX = 4 << 20
#: An unused watch whose token is refused ends this soon, so that it does not keep retrying.
REFUSED_IDLE_S = 2.0

_CacheKey = tuple[Query[object], bytes]  # the query, and the hash of the token
#: Barriers that were sent after a request arrived. One is enough for all reads of the request in its mode.
Barriers = dict[Mode, Barrier]


class _Read(Struct, eq=False):
    """A streamed read in flight. A later request may share its result if `min_index` is recent enough for it."""

    min_index: int
    permissions_version: int
    task: asyncio.Task[Entry[Any]]


class Admission(Protocol):
    """Lets a large read wait for its turn: see `agent/http/reading/large_reads.py`."""

    async def admit(self) -> None: ...

    def hold_during(self, transfer: asyncio.Future[Any]) -> None: ...


class Results:
    #: The mode of the read that confirms a watch after a change of permissions.
    _confirming_mode: Mode = "default"

    def __init__(self, servers: Servers, *, bytes_max: int = BYTES_MAX, idle_s: float = 600.0) -> None:
        self.servers = servers
        self.idle_s = idle_s
        self.hits = 0
        self.misses = 0
        self.last_barrier = Barrier(index=0, known_leader=False, last_contact_ms=0)
        self.entries = Entries(bytes_max)
        self._awaiting_servers: asyncio.Task[None] | None = None  # since a barrier of `check_permissions` was late
        self._reads: dict[_CacheKey, _Read] = {}
        self._lives: dict[_CacheKey, Live[Any]] = {}
        self._evictions: EvictionQueue[_CacheKey] = EvictionQueue(LIVES_MAX)
        self._long_evictions: EvictionQueue[_CacheKey] = EvictionQueue(LIVE_QUERY_BYTES_MAX)
        self.watch_views = WatchViews()
        self._token_keys: dict[str, bytes] = {"": b""}
        self._janitor: asyncio.Task[None] | None = None
        #: Called with the query and the token of each watch that is started.
        self.on_new_watch: Callable[[object, str], None] = lambda query, token: None
        #: Called with a watch that keeps failing, its query and its token. Its callbacks report its recovery.
        self.on_broken_watch: Callable[[Live[Any], Query[object], str], None] = lambda watch, query, token: None
        self.tasks = Tasks("agent.results")
        spawn = partial(self.tasks.start, "read batches")
        self._batches = {mode: ReadBatches(servers, mode, self.entries, spawn) for mode in get_args(Mode)}
        servers.on_invalidated(self.entries.invalidate)

    @property
    def permissions_version(self) -> int:
        """Grows whenever the permissions of any token may have changed, which includes every new connection."""
        return self.entries.permissions_version

    def has_token_changed(self, token_hash: int, version: int) -> bool:
        return self.entries.token_changes.has_changed(token_hash, version)

    # -- one answer -----------------------------------------------------------------------------------------------

    def measure(self, metrics: Metrics) -> None:
        metrics.total("cache.hits", lambda: self.hits)
        metrics.total("cache.misses", lambda: self.misses)
        metrics.gauge("cache.bytes", lambda: self.entries.bytes_used)
        metrics.gauge("cache.entries_count", lambda: len(self.entries))
        metrics.gauge("cache.watches", lambda: len(self._lives))

    def size_in_rows(self) -> int:
        """Estimate the memory of all results and watches, in the unit of `tuning.MEMORY_PER_ROW`."""
        return self.entries.bytes_used // 1024 + sum(8 + 2 * len(live.rows) for live in self._lives.values())

    async def fetch[R](
        self, query: Query[R], *, mode: Mode = "default", token: str = "", barriers: Barriers | None = None
    ) -> Entry[R]:
        """Return the rows of `query` in key order, as fresh as the consistency `mode` requires. Raises RostraError."""
        entry, _ = await self.fetch_with_barrier(query, mode=mode, token=token, barriers=barriers)
        if not entry.is_in_order:
            await entry.put_in_order()
        return entry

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
        """Return the rows of `fetch` in any order, and the barrier reply, which has the server's leader status.

        If `begun` has this read, it is taken from there and completed. A cached result needs no round trip if
        `barriers` has one for `mode`. Otherwise this read's barrier is added to them.
        """
        reader = self._token_key(token)
        key = query_id(query), reader
        if begun and (query, mode, token) in begun:
            entry, barrier = await begun.pop((query, mode, token))
        else:
            if (entry := self.entries.find(*key)) is not None:
                known = barriers[mode] if barriers and mode in barriers else self.servers.barrier_now(mode)
                if known is None and entry.is_settled:
                    known = await self.servers.barrier(mode)
                if known is not None and entry.valid and not known.is_behind:
                    self.hits += 1
                    self.last_barrier = known
                    entry.is_settled = True
                    if barriers is not None:
                        barriers[mode] = known
                    return entry, known
            self.misses += 1
            entry, barrier = await self._batches[mode].read(query, token, key)
        self.last_barrier = barrier
        if barrier.is_behind:
            if (last_known := await self._last_known(query, reader, barrier)) is not None:
                return last_known
            await self.servers.lag.caught_up_by(time.monotonic() + HOLD_S)
            return await self.fetch_with_barrier(query, mode=mode, token=token, admission=admission)
        if barriers is not None:
            barriers[mode] = barrier
        if entry is None and (entry := self.entries.find(*key)) is not None:
            entry.is_settled = True
        elif entry is None:
            entry = await self._read_large((query, reader), token, barrier.index, admission)
        return entry, barrier

    async def lease_barrier(self) -> None:
        """Wait for a default barrier from the datacenter of these results. Raises RostraError."""
        await self.servers.lease_barrier()

    def begin_unless_cached(self, query: Query[object], mode: Mode, token: str) -> Reading | None:
        """Add a read to the next batch, or return None if its result is cached and settled."""
        key = query_id(query), self._token_key(token)
        if (entry := self.entries.find(*key)) is not None and entry.is_settled:
            return None
        self.misses += 1
        return self._batches[mode].begin(query, token, key)

    async def _last_known[R](self, query: Query[R], reader: bytes, barrier: Barrier) -> tuple[Entry[R], Barrier] | None:
        """Return the agent's own result with its age, or None if the agent may have seen a later change of it."""
        lag = self.servers.lag
        entry = self.entries.find(query_id(query), reader)
        if entry is not None and lag.barrier_index >= lag.highest_index:
            age_s = time.monotonic() - lag.barrier_at
        else:
            live = self._lives.get((query, reader))
            if live is None or not live.is_ready or live.error is not None:
                return None
            age_s = live.age_s
            if entry is None or entry.index < live.index:
                if not live.is_confirmed:
                    return None
                entry = await Entry.of(ReadAnswer(live.index, (), list(live.rows.items()), live.hides), reader)
                entry.valid = False
        return entry, replace(barrier, index=lag.highest_index, last_contact_ms=0, age_s=age_s)

    async def _read_large[R](
        self, key: tuple[Query[R], bytes], token: str, min_index: int, admission: Admission | None
    ) -> Entry[R]:
        """Read a result that was not part of a batch. Callers share a read in flight if it is recent enough."""
        if admission is not None and self._in_flight(key, token, min_index) is None:
            await admission.admit()
            if (entry := self.entries.find(query_id(key[0]), key[1])) is not None:
                return entry
        return await self._read_by_stream(key, token, min_index, admission)

    def _read_by_stream[R](
        self, key: tuple[Query[R], bytes], token: str, min_index: int, admission: Admission | None
    ) -> asyncio.Future[Entry[R]]:
        read = self._in_flight(key, token, min_index)
        if read is None:
            min_index = max(min_index, self.last_barrier.index)  # recent enough for all who have waited
            task = asyncio.create_task(self._read(key, token, min_index, self.permissions_version), name="read")
            started = read = self._reads[key] = _Read(min_index, self.permissions_version, task)
            task.add_done_callback(lambda _: self._read_done(key, started))
            if admission is not None:
                admission.hold_during(task)
        return shield(read.task)

    def _in_flight(self, key: _CacheKey, token: str, min_index: int) -> _Read | None:
        read = self._reads.get(key)
        if read is None or read.min_index < min_index:
            return None
        return None if self.has_token_changed(token_hash(token), read.permissions_version) else read

    async def _read[R](
        self, key: tuple[Query[R], bytes], token: str, min_index: int, permissions_version: int
    ) -> Entry[R]:
        query, reader = key
        answer = await self.servers.read(query, min_index=min_index, token=token)
        _, base = self.entries.prepare(query_id(query), reader)
        entry = await Entry.of(answer, reader, base)
        entry.permissions_version = permissions_version
        # The answer was evaluated at min_index or later, and every change up to there was reported before it was sent.
        self.entries.add(query_id(query), entry, max(answer.index, min_index))
        return entry

    def _read_done(self, key: _CacheKey, read: _Read) -> None:
        if self._reads.get(key) is read:
            del self._reads[key]
        if not read.task.cancelled():
            read.task.exception()  # mark it as retrieved: no waiter may be left

    def may_use(self, entry: Entry[Any], token: str) -> bool:
        """Return whether `token` is known to have the permissions that a valid `entry` requires."""
        reader = self._token_keys.get(token)
        return reader is not None and self.entries.may_use(entry, reader)

    def _token_key(self, token: str) -> bytes:
        found = self._token_keys.get(token)
        if found is None:
            if len(self._token_keys) > TOKEN_KEYS_MAX:
                self._token_keys = {"": b""}
            found = token_digest(token)
            if len(token) <= TOKEN_CHARS_MAX:  # the servers refuse a longer one
                self._token_keys[token] = found
        return found

    # -- watches --------------------------------------------------------------------------------------------------

    def live[R](self, query: Query[R], *, token: str = "") -> Live[R]:
        """Return the shared watch of `query`, starting it if needed. It ends after `idle_s` without use."""
        key = (query, self._token_key(token))
        found = self._lives.get(key)
        if found is None:
            found = self._lives[key] = self._new_live(query, token)
            for unused in self._evictions.add(key, found):
                self._end_live(unused)
            if found.long_query_bytes:
                for unused in self._long_evictions.add(key, found, found.long_query_bytes):
                    self._end_live(unused)
            self.on_new_watch(query, token)
            if self._janitor is None:
                self._janitor = self.tasks.supervise("watch janitor", self._sweep)
        else:
            found.touch()
        return found

    def _new_live[R](self, query: Query[R], token: str) -> Live[R]:
        return Live(self, query, token)

    def is_watched[R](self, query: Query[R], *, token: str = "") -> bool:
        """Return whether the shared watch of `query` exists, without keeping it alive."""
        return (query, self._token_key(token)) in self._lives

    def live_if_ready[R](self, query: Query[R], *, token: str = "") -> Live[R] | None:
        """Return the shared watch of `query` if it exists and has a result. Never starts one."""
        found = self._lives.get((query, self._token_key(token)))
        if found is None or not found.is_ready:
            return None
        found.touch()
        return found

    async def cached[R](self, query: Query[R], *, token: str = "", has_acls: bool) -> Live[R] | None:
        """Start the shared watch of `query` if needed, and return the watch if it can serve a `?cached` read.

        Return None if it cannot, for example because it has no result yet. If `has_acls` is true, the token's
        permissions are checked first, and Denied is raised if the token may no longer run the query. That check is
        skipped while the servers are unreachable.
        """
        is_checked = has_acls and await self.check_permissions()
        live = self.live(query, token=token)
        if not live.is_ready or live.error is not None:
            return None
        if is_checked and not live.is_confirmed:
            with suppress(NoLeader):
                if not await live.confirm(await self.fetch(query, mode=self._confirming_mode, token=token)):
                    return None
        return live

    async def check_permissions(self) -> bool:
        """Ask a server whether any ACL permissions have changed, and update `permissions_version` accordingly.

        The reply covers all acknowledged writes. Return False if no server responds in time. No later call
        waits until one responds again.
        """
        if not self.servers.connected or self._awaiting_servers is not None:
            return False
        if (barrier := self.servers.barrier_now("default")) is not None:
            self.last_barrier = barrier
            return True
        try:
            async with asyncio.timeout(PROBE_S):
                self.last_barrier = await self.servers.barrier("default")
        except NoLeader, TimeoutError:
            if self._awaiting_servers is None:
                self._awaiting_servers = self.tasks.start("await servers", self._await_servers())
            return False
        return True

    async def _await_servers(self) -> None:
        try:
            while True:
                with suppress(RostraError):
                    await self.servers.barrier("default")
                    return
                await asyncio.sleep(0.05)
        finally:
            self._awaiting_servers = None

    async def _sweep(self) -> None:
        while True:
            await asyncio.sleep(min(1.0, self.idle_s))
            now = asyncio.get_running_loop().time()
            if self.servers.lag.freshness.is_current:  # the responses from watches report this status
                self.last_barrier = Barrier(self.last_barrier.index, known_leader=True, last_contact_ms=0)
            for key, live in list(self._lives.items()):
                idle_s = self.idle_s if live.refusal is None else min(self.idle_s, REFUSED_IDLE_S)
                if not live.held and now - live.last_used > idle_s and self._lives.get(key) is live:
                    self._end_live(key)
                    await live.close()

    def _end_live(self, key: _CacheKey) -> None:
        live = self._lives.pop(key)
        self._evictions.discard(live)
        self._long_evictions.discard(live)
        live.cancel()

    async def close(self) -> None:
        """End every watch and read."""
        tasks: list[asyncio.Task[object]] = [read.task for read in self._reads.values()]
        tasks += filter(None, (self._janitor, self._awaiting_servers))
        for task in tasks:
            task.cancel()
        closing = [part.close() for part in self._batches.values()] + [live.close() for live in self._lives.values()]
        await asyncio.gather(*tasks, *closing, return_exceptions=True)
        for key in list(self._lives):
            self._end_live(key)
        self.entries.invalidate(0, None)
