"""The agent's cache of query results, which the HTTP API, DNS and proxy configuration all read from.

A query runs on a server again only after its data has changed. Each result lists its watch keys, which identify the
data that the query read. A read barrier is a round trip to a server that returns the index that a read must reflect,
and the watch keys that were invalidated since the previous barrier.

- `Results.fetch` runs a barrier, and reuses the cached result if none of its watch keys was invalidated. Otherwise
  all concurrent callers share one new read.
- `Results.live` returns a shared watch, which the server keeps current by sending the changed rows.
- `Results.cached` returns such a watch for `?cached` reads. A watch learns of a revoked permission only shortly after
  the revocation was acknowledged. With ACLs, it is therefore used only after a barrier has shown that permissions are
  unchanged.

Cached results and watches are both a `RowSet`, which also caches the response bodies that are rendered from its rows.
Each row is encoded once and each body is assembled once per change, in time slices that do not block the event loop.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
import weakref
from bisect import bisect_left, insort
from collections.abc import AsyncIterator, Callable, Hashable, Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from itertools import islice
from operator import itemgetter
from typing import Any, Generic, TypeVar

from rostra.agent.cluster.interface import Barrier, Delta, Key, Mode, ReadAnswer, Row, Servers
from rostra.runtime.log import get
from rostra.runtime.metrics import Metrics
from rostra.runtime.tasks import Tasks
from rostra.server.state.acl import PERMISSIONS_KEY
from rostra.server.state.protocols import Query
from rostra.server.state.rows import WireRow
from rostra.server.state.watch_keys import watch_key_hash
from rostra.wire.errors import Denied, NoLeader, RostraError

log = get("agent.results")

#: A slice of encoding or filtering ends after so many rows or so long, whichever is first.
SLICE_ROWS = 50
SLICE_S = 0.0005
#: Waiters are resumed in batches of at most this many, and of at most so many bytes of bodies, per turn of the loop.
WAKE_BATCH = 25
WAKE_BYTES = 512 << 10
#: Maximum number of views (filters) cached per row set.
VIEWS_MAX = 64
#: Size limit of the cache. One entry may take half of it, which a list of 100,000 keys needs.
BYTES_MAX = 64 << 20
LIVES_MAX = 4096
INVALIDATED_MAX = 65536
#: An unused watch whose token is refused ends this soon, so that it does not keep retrying.
REFUSED_IDLE_S = 2.0
#: How long a cached read waits for the barrier that reports changed permissions. After that, the servers count as
#: unreachable and no cached read waits until they answer again.
CHECK_S = 0.5
_PERMISSIONS_HASH = watch_key_hash(PERMISSIONS_KEY)

R = TypeVar("R", covariant=True)
_CacheKey = tuple[Query[object], bytes]  # the query, and the hash of the token


@dataclass(frozen=True, slots=True, eq=False)
class Rendering:
    """A recipe for turning rows into a response body.

    `keep(key, row)` filters the rows, according to `rules`. `encode(key, row)` returns a row's fragment of the body; an
    empty fragment omits the row. `join` builds the body from the remaining fragments, in key order.

    Renderings with an equal `key` share the body. Renderings with an equal `shape` share the fragments, so a row is
    encoded once per shape and change. If `shape` is None, fragments are not shared.
    """

    shape: Any
    key: Hashable
    encode: Callable[[Key, Row], bytes]
    join: Callable[[list[bytes]], bytes]
    keep: Callable[[Key, Row], bool] | None = None
    rules: tuple[Any, ...] = ()


@dataclass(slots=True, eq=False, repr=False)
class Rendered:
    """A rendered body and its row count. The object is reused as long as the body does not change."""

    body: bytes
    count: int


@dataclass(slots=True, eq=False, repr=False)
class _ViewState:
    view: Rendering
    stale: dict[Key, None]  # rows whose part is missing or old
    parts: dict[Key, bytes] = field(default_factory=dict)  # b"" where the row is not in the view
    rendered: Rendered | None = None
    version: int = -1  # of the row set, when `rendered` was made
    task: asyncio.Task[None] | None = None


class RowSet(Generic[R]):
    """The rows of a query result at one index, in key order, and the cached response bodies rendered from them."""

    def __init__(self) -> None:
        self.rows: dict[Key, WireRow[R]] = {}
        self.keys: list[Key] = []
        self.index = 0
        self.version = 0
        self.hides = False  # ACLs hid some rows; for a watch, as of its first result
        self._encoded: dict[Hashable, dict[Key, bytes]] = {}
        self._views: dict[Hashable, _ViewState] = {}

    def rendered(self, view: Rendering) -> Rendered | None:
        """Return the cached body for the rendering `view`, or None if it is missing or outdated."""
        state = self._views.get(view.key)
        return state.rendered if state is not None and state.version == self.version else None

    async def render(self, view: Rendering) -> tuple[Rendered, int]:
        """Render the rows as `view` specifies, and return the body and the index of the rows.

        Concurrent callers with the same rendering share one encoding task.
        """
        while True:
            state = self._views.get(view.key)
            if state is None:
                if len(self._views) >= VIEWS_MAX:
                    del self._views[next(iter(self._views))]
                state = self._views[view.key] = _ViewState(view, dict.fromkeys(self.keys))
            if state.version == self.version and state.rendered is not None:
                return state.rendered, self.index
            if state.task is None and len(state.stale) <= SLICE_ROWS:
                self._encode(state, SLICE_ROWS, SLICE_S)
                if not state.stale:
                    return self._join(state), self.index
            if state.task is None:
                state.task = asyncio.create_task(self._encode_in_slices(state), name="render slices")
            task = state.task
            try:
                await asyncio.shield(task)
            finally:
                if task.done() and state.task is task:
                    state.task = None

    async def _encode_in_slices(self, state: _ViewState) -> None:
        while state.stale:
            self._encode(state, SLICE_ROWS, SLICE_S)
            if state.stale:
                await asyncio.sleep(0)
        self._join(state)

    def _encode(self, state: _ViewState, rows_max: int, seconds_max: float) -> None:
        view, rows, parts, stale = state.view, self.rows, state.parts, state.stale
        shape = self._encoded.setdefault(view.shape, {}) if view.shape is not None else {}
        keep, encode = view.keep, view.encode
        until = time.perf_counter() + seconds_max
        for _ in range(min(rows_max, len(stale))):
            # `popitem`, not `del`: after `del`, finding each next key would rescan the dict.
            key, _ = stale.popitem()
            try:
                row = rows[key]
                if keep is not None and not keep(key, row):
                    parts[key] = b""
                else:
                    part = shape.get(key)
                    if part is None:
                        # A copy: what orjson returns keeps the 4 KiB that were reserved for it.
                        part = shape[key] = bytes(memoryview(encode(key, row)))
                    parts[key] = part
            except BaseException:
                stale[key] = None  # the next caller tries again
                raise
            if time.perf_counter() > until:
                return

    def _join(self, state: _ViewState) -> Rendered:
        parts = state.parts
        kept = [part for part in map(parts.__getitem__, self.keys) if part]
        body = state.view.join(kept)
        if state.rendered is None or state.rendered.body != body:
            state.rendered = Rendered(body, len(kept))
        state.version = self.version
        self._joined(state)
        return state.rendered

    def _joined(self, state: _ViewState) -> None:
        """Hook called after a response body was rendered.

        Subclasses override it to account for the body's memory, and to free the cached encodings of single rows.
        """

    def _forget_rows(self, changed: Iterable[Key], removed: Iterable[Key]) -> None:
        """Invalidate the cached JSON of changed and removed rows."""
        for shape in self._encoded.values():
            for key in changed:
                shape.pop(key, None)
            for key in removed:
                shape.pop(key, None)
        for state in self._views.values():
            for key in changed:
                state.stale[key] = None
            for key in removed:
                state.stale.pop(key, None)
                state.parts.pop(key, None)


class Entry(RowSet[R]):
    """The immutable result of one read. `valid` becomes False when one of its watch keys is invalidated."""

    def __init__(self, answer: ReadAnswer[R]) -> None:
        super().__init__()
        self.index = max(1, answer.index)
        self.hides = answer.hides
        # A server that keeps the list for watches has new keys at its end.
        self.rows = dict(sorted(answer.rows, key=itemgetter(0)))
        self.keys = list(self.rows)
        self.watch_keys = answer.watch_keys
        self.valid = True
        self.permissions_version = -1  # that of `Results` when the read was sent
        self.bytes_used = 256 + _estimate(answer.rows)
        self._on_grown: Callable[[Entry[object], int], None] | None = None

    def _joined(self, state: _ViewState) -> None:
        state.parts.clear()
        assert state.rendered is not None
        shape = self._encoded.get(state.view.shape, {})
        if len(shape) <= 1:
            self._encoded.pop(state.view.shape, None)  # one fragment is the body again
        grown = 200 + 2 * len(state.rendered.body)
        self.bytes_used += grown
        if self._on_grown is not None:
            self._on_grown(self, grown)


def _estimate(rows: list[tuple[Key, WireRow[R]]]) -> int:
    """Estimate the memory use of decoded rows from a sample, plus the size of all byte values."""
    if not rows:
        return 0
    step = max(1, len(rows) // 16)
    sample = rows[::step]
    size = sum(sum(60 + len(f) if isinstance(f, (str, bytes)) else 120 for f in row) + 200 for _, row in sample)
    size = size * len(rows) // len(sample)
    if any(isinstance(f, bytes) for f in rows[0][1]):
        size += sum(len(f) for _, row in rows for f in row if isinstance(f, bytes))
    return size


class Live(RowSet[R]):
    """A watch shared by all readers of the same query and token. Rows are replaced, never modified in place.

    `version` is incremented whenever rows change. `epoch` is incremented when rows change without an increase of the
    Raft index, as after a snapshot restore or a change of permissions.
    """

    def __init__(self, results: Results, query: Query[R], token: str) -> None:
        super().__init__()
        self._results = results
        self._query = query
        self._token = token
        self._loop = asyncio.get_running_loop()
        self.is_ready = False
        self._ready_or_error = asyncio.Event()
        self.error: RostraError | None = None
        self.refusal: Denied | None = None  # set while the token is denied; the rows stay unchanged
        self.epoch = 0
        self._permissions_version = results.permissions_version  # the last one at which its token could see these rows
        self.last_used = self._loop.time()
        #: Keys of the rows that the latest change added, replaced or removed. For callbacks of `on_change`.
        self.changed_keys: list[Key] = []
        self.watch_keys: tuple[int, ...] = ()
        self._fresh_at = self._loop.time()
        self._callbacks: dict[object, Callable[[], None]] = {}
        self._waiters: dict[asyncio.Future[bool], int] = {}  # → the version that it has seen
        self._waking = False
        self._building: tuple[bool, list[tuple[Key, WireRow[R]]], list[Key]] | None = None
        self._task = results.tasks.supervise(f"watch {type(query).__name__}", self._follow)

    # -- for readers ----------------------------------------------------------------------------------------------

    @property
    def is_current(self) -> bool:
        """True if the watch has a result, no error, and a connection to a server."""
        return self.is_ready and self.error is None and self._results.servers.connected

    @property
    def is_confirmed(self) -> bool:
        """True if the token's permissions are not known to have changed since the watch began or was last confirmed."""
        return self._permissions_version == self._results.permissions_version

    def confirm(self, entry: Entry[object]) -> bool:
        """Confirm that the token may still see the watch's rows after a change of permissions. Return `is_confirmed`.

        `entry` is a fresh read of the same query with the same token. The watch is confirmed if both have the same
        rows.
        """
        if entry.permissions_version > self._permissions_version and (self.hides, self.rows) == (
            entry.hides,
            entry.rows,
        ):
            self._permissions_version = entry.permissions_version
        return self.is_confirmed

    @property
    def age_s(self) -> float:
        """Seconds since the rows were last known to be up to date. This is 0 while the watch is connected and has no
        error.
        """
        if self.is_current:
            return 0.0
        return self._loop.time() - max(self._fresh_at, self._results.connected_at if self.is_ready else 0.0)

    async def ready(self, timeout_s: float) -> bool:
        """Wait for the first result; return False on timeout. Raises the servers' error if they refuse the watch."""
        self.touch()
        if self.is_ready:
            return True
        try:
            async with asyncio.timeout(timeout_s):
                while not self.is_ready:
                    if self.error is not None:
                        raise self.error
                    await self._ready_or_error.wait()
        except TimeoutError:
            return False
        return True

    async def wait_change(self, version: int, timeout_s: float) -> bool:
        """Wait until the version differs from `version`; return False on timeout. Raises the watch's error."""
        self.touch()
        if self.version != version:
            return True
        if self.error is not None:
            raise self.error
        waiter: asyncio.Future[bool] = self._loop.create_future()
        timer = self._loop.call_later(max(0.0, timeout_s), _resolve, waiter, False)
        self._waiters[waiter] = version
        try:
            moved = await waiter
        finally:
            timer.cancel()
            self._waiters.pop(waiter, None)
            self.touch()
        if moved and self.version == version and self.error is not None:
            raise self.error
        return moved

    def on_change(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Register a callback, and return a function that removes it. The watch stays open while it has a callback.

        The callback is called after the first result or error, after each change, and when the servers begin or cease
        to refuse the watch's token.
        """
        handle = object()
        self._callbacks[handle] = callback

        def remove() -> None:
            self._callbacks.pop(handle, None)
            self.touch()

        return remove

    def touch(self) -> None:
        self.last_used = self._loop.time()

    @property
    def held(self) -> bool:
        return bool(self._callbacks or self._waiters)

    # -- the watch ------------------------------------------------------------------------------------------------

    def _deltas(self) -> AsyncIterator[Delta[R]]:
        return self._results.servers.watch(self._query, token=self._token)

    async def _follow(self) -> None:
        self._building, pause_s, was_refused = None, 0.2, False
        while True:
            try:
                async for delta in self._deltas():
                    pause_s = 0.2
                    version = self.version
                    was_refused |= self.is_ready and self.refusal is not None
                    if self.error is not None:
                        self.error = self.refusal = None
                        if not self.is_ready:
                            self._ready_or_error.clear()
                    self._take(delta)
                    if was_refused and delta.done:
                        was_refused = False
                        if self.version == version:
                            self._tell()
            except RostraError as e:
                self.error = e
                self._ready_or_error.set()
                self._schedule_wake()
                before, self.refusal = self.refusal, e if isinstance(e, Denied) else self.refusal
                if not self.is_ready or (self.refusal and not before):
                    self._tell()
            self._building = None
            await asyncio.sleep(pause_s)
            pause_s = min(5.0, pause_s * 2)

    def _take(self, delta: Delta[R]) -> None:
        if delta.full or self._building is None:
            self._building = (delta.full, [], [])
        full, rows, removed = self._building
        if full:
            # Compare a full result chunk by chunk. Unchanged rows keep their identity, so that data derived from them
            # stays valid.
            old = self.rows
            rows.extend(
                (key, row if (known := old.get(key)) != row or known is None else known) for key, row in delta.rows
            )
        else:
            rows.extend(delta.rows)
        removed.extend(delta.removed)
        if not delta.done:
            return
        self._building = None
        if full:
            self.hides = delta.hides
        self.watch_keys = delta.watch_keys or self.watch_keys
        if full:
            self._replace(delta.index, rows)
        else:
            self._change(max(1, delta.index), rows, removed)
        self._fresh_at = self._loop.time()
        self._ready_or_error.set()
        if not self.is_ready:
            self.is_ready = True
            self._tell()

    def _replace(self, index: int, rows: list[tuple[Key, WireRow[R]]]) -> None:
        new = dict(rows)
        changed = [key for key, row in rows if self.rows.get(key) is not row]
        removed = [key for key in self.keys if key not in new]
        # Different rows at the same index mean a restored state or changed permissions. Waiters would miss them.
        went_back = self.is_ready and (index < self.index or (index == self.index and bool(changed or removed)))
        self.rows, self.keys, self.index = new, sorted(new), max(1, index)
        self.changed_keys = [*changed, *removed]
        self._forget_rows(changed, removed)
        if went_back:
            self.epoch += 1
        if changed or removed or went_back:
            self._changed()

    def _change(self, index: int, rows: list[tuple[Key, WireRow[R]]], removed: list[Key]) -> None:
        came = {key for key, _ in rows}
        gone = [key for key in dict.fromkeys(removed) if key in self.rows and key not in came]
        changed = [(key, row) for key, row in rows if self.rows.get(key) != row]
        self.index = index
        if not gone and not changed:
            return
        new_keys = [key for key, _ in changed if key not in self.rows]
        for key in gone:
            del self.rows[key]
        for key, row in changed:
            self.rows[key] = row
        if len(gone) + len(new_keys) > 64:
            self.keys = sorted(self.rows)
        else:
            for key in gone:
                del self.keys[bisect_left(self.keys, key)]
            for key in new_keys:
                insort(self.keys, key)
        self.changed_keys = [*(key for key, _ in changed), *gone]
        self._forget_rows([key for key, _ in changed], gone)
        self._changed()

    def _changed(self) -> None:
        self.version += 1
        if self.is_ready:
            self._tell()
        self._schedule_wake()

    def _tell(self) -> None:
        for callback in list(self._callbacks.values()):
            try:
                callback()
            except Exception:
                log.err("a watch's callback failed", query=type(self._query).__name__, exc_info=True)

    def _schedule_wake(self) -> None:
        if self._waiters and not self._waking:
            self._waking = True
            self._loop.call_soon(self._wake)

    def _wake(self) -> None:
        """Resume one batch of the waiters that have not seen the latest version.

        If more are waiting, schedule the next batch for the next iteration of the event loop.
        """
        heaviest = max((len(s.rendered.body) for s in self._views.values() if s.rendered), default=0)
        batch = max(1, min(WAKE_BATCH, WAKE_BYTES // (heaviest + 1)))
        behind = (w for w, seen in self._waiters.items() if (seen != self.version or self.error) and not w.done())
        due = list(islice(behind, batch + 1))
        for waiter in due[:batch]:
            waiter.set_result(True)
        self._waking = len(due) > batch
        if self._waking:
            self._loop.call_soon(self._wake)

    async def close(self) -> None:
        self._task.cancel()
        for waiter in list(self._waiters):
            _resolve(waiter, False)
        await asyncio.gather(self._task, return_exceptions=True)


class Moment:
    """A marker for testing later whether a watch has changed.

    `valid` is true while the watch is unchanged and connected. Reading `valid` also resets the watch's idle timeout.
    """

    __slots__ = ("_has_acls", "_live", "_shown")

    def __init__(self, live: Live[object], *, has_acls: bool = False) -> None:
        """Mark the watch's current state. With `has_acls`, a change of permissions also invalidates the marker."""
        self._has_acls = has_acls
        self._live = weakref.ref(live)  # do not keep the rows of an ended watch alive
        self._shown = live.version, live.index, live.hides

    @property
    def valid(self) -> bool:
        live = self._live()
        if live is None or live._task.done() or not live.is_current:
            return False
        if self._has_acls and not live.is_confirmed:
            return False
        live.touch()
        return (live.version, live.index, live.hides) == self._shown


def _resolve(waiter: asyncio.Future[bool], value: bool) -> None:
    if not waiter.done():
        waiter.set_result(value)


@dataclass(slots=True, eq=False)
class _Read:
    """A read in flight. A later request may share its result if `min_index` is recent enough for that request."""

    min_index: int
    permissions_version: int
    task: asyncio.Task[Entry[Any]]


class Results:
    #: True if a read is so costly that blocking queries rely on their watch alone, as long as it is current.
    is_remote = False

    def __init__(self, servers: Servers, *, bytes_max: int = BYTES_MAX, idle_s: float = 600.0) -> None:
        self.servers = servers
        self.bytes_max = bytes_max
        self.idle_s = idle_s
        self.connected_at = 0.0
        self.hits = 0
        self.misses = 0
        self.bytes_used = 0
        self.last_barrier = Barrier(index=0, known_leader=False, last_contact_ms=0)
        self._entries: dict[_CacheKey, Entry[Any]] = {}  # least recently used first
        self._by_watch_key: dict[int, dict[_CacheKey, None]] = {}
        self._invalidated: dict[int, int] = {}  # watch key → index at or after its last invalidation; oldest first
        self._floor = 0  # any other watch key may have been invalidated up to this index
        #: Grows whenever the permissions of any token may have changed, which includes every new connection.
        self.permissions_version = 0
        self._awaiting_servers: asyncio.Task[None] | None = None  # since a barrier of `check_permissions` was late
        self._reads: dict[_CacheKey, _Read] = {}
        self._lives: dict[_CacheKey, Live[Any]] = {}
        self._token_keys: dict[str, bytes] = {"": b""}
        self._janitor: asyncio.Task[None] | None = None
        #: Called with the query and the token of each watch that is started.
        self.on_new_watch: Callable[[object, str], None] = lambda query, token: None
        self.tasks = Tasks("agent.results")
        servers.on_invalidated(self._on_invalidated)

    # -- one answer -----------------------------------------------------------------------------------------------

    def measure(self, metrics: Metrics) -> None:
        metrics.total("cache.hits", lambda: self.hits)
        metrics.total("cache.misses", lambda: self.misses)
        metrics.gauge("cache.bytes", lambda: self.bytes_used)
        metrics.gauge("cache.entries_count", lambda: len(self._entries))
        metrics.gauge("cache.watches", lambda: len(self._lives))

    async def fetch(self, query: Query[R], *, mode: Mode = "default", token: str = "") -> Entry[R]:
        """Return the rows of `query`, as fresh as the consistency `mode` requires. Raises RostraError."""
        entry, _ = await self.fetch_with_barrier(query, mode=mode, token=token)
        return entry

    async def fetch_with_barrier(
        self, query: Query[R], *, mode: Mode = "default", token: str = ""
    ) -> tuple[Entry[R], Barrier]:
        """Return the same rows as `fetch`, together with the barrier reply, which has the server's leader status."""
        barrier = self.last_barrier = await self.servers.barrier(mode)
        key = (query, self._token_key(token))
        entry = self._entries.get(key)
        if entry is not None and entry.valid:
            self.hits += 1
            self._entries[key] = self._entries.pop(key)
            return entry, barrier
        self.misses += 1
        read = self._reads.get(key)
        if read is None or read.min_index < barrier.index or read.permissions_version != self.permissions_version:
            task = asyncio.create_task(self._read(key, token, barrier.index, self.permissions_version), name="read")
            read = self._reads[key] = _Read(barrier.index, self.permissions_version, task)
            task.add_done_callback(lambda _: self._read_done(key, read))
        return await asyncio.shield(read.task), barrier

    async def _read(
        self, key: tuple[Query[R], bytes], token: str, min_index: int, permissions_version: int
    ) -> Entry[R]:
        answer = await self.servers.read(key[0], min_index=min_index, token=token)
        entry = Entry(answer)
        entry.permissions_version = permissions_version
        # The answer was evaluated at min_index or later, and every touch up to there was reported before the read left.
        evaluated_at = max(answer.index, min_index)
        is_outdated = permissions_version != self.permissions_version or not self._is_valid_since(
            answer.watch_keys, evaluated_at
        )
        if is_outdated or not answer.watch_keys:
            entry.valid = False
        else:
            self._store(key, entry)
        return entry

    def _read_done(self, key: _CacheKey, read: _Read) -> None:
        if self._reads.get(key) is read:
            del self._reads[key]
        if not read.task.cancelled():
            read.task.exception()  # mark it as retrieved: no waiter may be left

    # -- validity -------------------------------------------------------------------------------------------------

    def _is_valid_since(self, watch_keys: tuple[int, ...], index: int) -> bool:
        invalidated, floor = self._invalidated, self._floor
        return all(invalidated.get(watch_key, floor) <= index for watch_key in watch_keys)

    def _on_invalidated(self, index: int, hashes: frozenset[int] | None) -> None:
        if hashes is None:
            self._forget_everything(index)
            return
        if _PERMISSIONS_HASH in hashes:
            self.permissions_version += 1
        invalidated, by_watch_key = self._invalidated, self._by_watch_key
        for watch_key in hashes:
            # Barriers of two modes can overlap: what the later one reports may be older.
            invalidated[watch_key] = max(index, invalidated.pop(watch_key, 0))
            keys = by_watch_key.get(watch_key)
            if keys:
                for key in list(keys):
                    self._drop(key)
        if len(invalidated) > INVALIDATED_MAX:
            # Many at once: to find the first key of a dict costs as much as there were keys before it.
            for oldest in list(islice(invalidated, len(invalidated) - INVALIDATED_MAX + INVALIDATED_MAX // 64)):
                self._floor = max(self._floor, invalidated.pop(oldest))

    def _forget_everything(self, index: int) -> None:
        for entry in self._entries.values():
            entry.valid = False
            entry._on_grown = None
        self._entries.clear()
        self._by_watch_key.clear()
        self._invalidated.clear()
        self._floor = index
        self.permissions_version += 1
        self.bytes_used = 0

    def _store(self, key: _CacheKey, entry: Entry[object]) -> None:
        if key in self._entries:
            self._drop(key)
        if entry.bytes_used > self.bytes_max // 2:
            entry.valid = False
            return
        self._entries[key] = entry
        self.bytes_used += entry.bytes_used
        entry._on_grown = self._grown
        for watch_key in entry.watch_keys:
            self._by_watch_key.setdefault(watch_key, {})[key] = None
        self._evict()

    def _grown(self, entry: Entry[object], n: int) -> None:
        self.bytes_used += n
        self._evict()

    def _evict(self) -> None:
        while self.bytes_used > self.bytes_max and self._entries:
            self._drop(next(iter(self._entries)))

    def _drop(self, key: _CacheKey) -> None:
        entry = self._entries.pop(key)
        entry.valid = False
        entry._on_grown = None
        self.bytes_used -= entry.bytes_used
        for watch_key in entry.watch_keys:
            keys = self._by_watch_key.get(watch_key)
            if keys is not None:
                keys.pop(key, None)
                if not keys:
                    del self._by_watch_key[watch_key]

    def _token_key(self, token: str) -> bytes:
        found = self._token_keys.get(token)
        if found is None:
            if len(self._token_keys) > 1024:
                self._token_keys = {"": b""}
            found = self._token_keys[token] = hashlib.sha256(token.encode()).digest()
        return found

    # -- watches --------------------------------------------------------------------------------------------------

    def live(self, query: Query[R], *, token: str = "") -> Live[R]:
        """Return the shared watch of `query`, starting it if needed. It ends after `idle_s` without use."""
        key = (query, self._token_key(token))
        found = self._lives.get(key)
        if found is None:
            if len(self._lives) >= LIVES_MAX:
                self._end_one()
            found = self._lives[key] = self._new_live(query, token)
            self.on_new_watch(query, token)
            if self._janitor is None:
                self._janitor = self.tasks.supervise("watch janitor", self._sweep)
        found.touch()
        return found

    def _new_live(self, query: Query[R], token: str) -> Live[R]:
        return Live(self, query, token)

    def is_watched(self, query: Query[R], *, token: str = "") -> bool:
        """Return whether the shared watch of `query` exists, without keeping it alive."""
        return (query, self._token_key(token)) in self._lives

    def live_if_ready(self, query: Query[R], *, token: str = "") -> Live[R] | None:
        """Return the shared watch of `query` if it exists and is current. Never starts one."""
        found = self._lives.get((query, self._token_key(token)))
        if found is None or not found.is_current:
            return None
        found.touch()
        return found

    async def cached(self, query: Query[R], *, token: str = "", has_acls: bool) -> Live[R] | None:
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
                if not live.confirm(await self.fetch(query, token=token)):
                    return None
        return live

    async def check_permissions(self) -> bool:
        """Ask a server whether any ACL permissions have changed, and update `permissions_version` accordingly.

        The reply covers all acknowledged writes. Return False if no server responds in time.
        """
        if not self.servers.connected or self._awaiting_servers is not None:
            return False
        try:
            async with asyncio.timeout(CHECK_S):
                self.last_barrier = await self.servers.barrier("default")
        except (NoLeader, TimeoutError):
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
            if self.servers.connected:
                self.connected_at = now
            for key, live in list(self._lives.items()):
                idle_s = self.idle_s if live.refusal is None else min(self.idle_s, REFUSED_IDLE_S)
                if not live.held and now - live.last_used > idle_s:
                    del self._lives[key]
                    await live.close()

    def _end_one(self) -> None:
        idle = [(live.last_used, i, key) for i, (key, live) in enumerate(self._lives.items()) if not live.held]
        if idle:
            live = self._lives.pop(min(idle)[2])
            live._task.cancel()

    async def close(self) -> None:
        """End every watch and read."""
        tasks: list[asyncio.Task[object]] = [read.task for read in self._reads.values()]
        tasks += filter(None, (self._janitor, self._awaiting_servers))
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, *(live.close() for live in self._lives.values()), return_exceptions=True)
        self._lives.clear()
        self._forget_everything(0)
