"""A watch at the agent: a query result that a server keeps current by sending the rows that change."""

import asyncio
import math
import time
import weakref
from collections.abc import AsyncIterator, Callable, Hashable
from itertools import islice
from typing import Any, Protocol

from msgspec import Struct, field

from rostra.agent.cluster.caching.entries import query_bytes
from rostra.agent.cluster.caching.entry import Entry
from rostra.agent.cluster.caching.row_set import RowSet
from rostra.agent.cluster.caching.watch_views import WatchViews
from rostra.agent.cluster.interface import Delta, Key, Servers
from rostra.agent.cluster.server_lag import Freshness
from rostra.agent.cluster.watch_failures import WatchFailures
from rostra.runtime.concurrency.backoff import NO_JITTER, Backoff
from rostra.runtime.concurrency.slices import (
    SLICE_ROWS,
    LargeDict,
    each_in_slices,
    in_slices,
    next_slice,
    sorted_in_slices,
)
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability import conditions
from rostra.server.state.access.acl import token_hash
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import WireRow
from rostra.server.state.engine.signals import gets_signals
from rostra.wire.errors import Denied, Internal, RostraError

#: Waiters are resumed in batches of at most this many, and of at most so many bytes of bodies, per turn of the loop.
WAKE_BATCH = 25
WAKE_BYTES = 512 << 10
#: A query and its token are *long* if they take more memory than this.
LONG_QUERY_BYTES = 1024
#: An update of up to this many rows is applied in place. A larger one is applied to a copy, in slices.
IN_PLACE_ROWS = 128


class WatchOwner(Protocol):
    """What a watch needs from the result cache that starts it (`cache.Results`)."""

    servers: Servers
    tasks: Tasks
    watch_views: WatchViews
    on_broken_watch: Callable[[Live[Any], Query[object], str], None]

    @property
    def permissions_version(self) -> int: ...

    def has_token_changed(self, token_hash: int, version: int) -> bool: ...


class WatchedRows[R](RowSet[R]):
    """The side of a watch that DNS and the proxies' configuration read."""

    def __init__(self, query: Query[R]) -> None:
        super().__init__()
        self._query = query
        self._loop = asyncio.get_running_loop()
        self.is_ready = False
        self._ready_or_error = asyncio.Event()
        self._loading_for = 0  # the number of callers that wait in `ready`
        self.error: RostraError | None = None
        self.refusal: Denied | None = None  # set while the token is denied; the rows stay unchanged
        self.last_used = self._loop.time()
        self._callbacks: dict[object, Callable[[], None]] = {}

    @property
    def is_current(self) -> bool:
        raise NotImplementedError

    @property
    def age_s(self) -> float:
        raise NotImplementedError

    @property
    def held(self) -> bool:
        return bool(self._callbacks)

    async def ready(self, timeout_s: float) -> bool:
        """Wait for the first result; return False on timeout. Raises the servers' error if they refuse the watch."""
        self.touch()
        if self.is_ready:
            return True
        self._loading_for += 1
        try:
            async with asyncio.timeout(timeout_s):
                while not self.is_ready:
                    if self.error is not None:
                        raise self.error.detached()
                    await self._ready_or_error.wait()
        except TimeoutError:
            return False
        finally:
            self._loading_for -= 1
        return True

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

    def _tell(self) -> None:
        for callback in list(self._callbacks.values()):
            try:
                callback()
            except Exception as error:
                conditions.report_defect(f"observer of {type(self._query).__name__}", error)


class Watches(Protocol):
    """A source of shared watches: the result cache, or the stored watches of `agent/offline/`."""

    def live[R](self, query: Query[R], *, token: str = "") -> WatchedRows[R]: ...


class _Update[R](Struct):
    """The chunks of one update that have arrived so far. Readers see none of it until it is complete."""

    is_full: bool
    freshness: Freshness
    rows: dict[Key, WireRow[R]]
    changed: list[Key] = field(default_factory=list)  # the keys of `rows` that are new or differ
    removed: dict[Key, None] = field(default_factory=dict)


class Live[R](WatchedRows[R]):
    """A watch shared by all readers of the same query and token. Rows are replaced, never modified in place.

    `version` is incremented whenever rows change. `epoch` is incremented when rows change without an increase of the
    Raft index, as after a snapshot restore or a change of permissions.
    """

    def __init__(self, results: WatchOwner, query: Query[R], token: str) -> None:
        super().__init__(query)
        self._results = results
        self._token = token
        self._token_hash = token_hash(token)
        size = query_bytes(query) + len(token)
        self.long_query_bytes = size if size > LONG_QUERY_BYTES else 0
        self.epoch = 0
        self.failures = WatchFailures()
        self.full_results = 0  # each new connection brings one
        self._permissions_version = results.permissions_version  # the last one at which its token could see these rows
        #: Keys of the rows that the latest change added, replaced or removed. For callbacks of `on_change`.
        self.changed_keys: list[Key] = []
        self.watch_keys: tuple[int, ...] = ()
        self._freshness = Freshness(time.monotonic(), is_current=False)
        self._current_at = -math.inf  # according to earlier connections
        self._waiters: dict[asyncio.Future[bool], int] = {}  # → the version that it has seen
        self._waking = False
        self._building: _Update[R] | None = None
        self._task = results.tasks.supervise(f"watch {type(query).__name__}", self._follow)

    # -- for readers ----------------------------------------------------------------------------------------------

    @property
    def is_current(self) -> bool:
        """True if the watch has a result, no error, and a connection to a server."""
        return self.is_ready and self.error is None and self._results.servers.connected

    @property
    def is_closed(self) -> bool:
        return self._task.done()

    @property
    def is_confirmed(self) -> bool:
        """True if the token's permissions are not known to have changed since the watch began or was last confirmed."""
        return not self._results.has_token_changed(self._token_hash, self._permissions_version)

    async def confirm(self, entry: Entry[Any]) -> bool:
        """Confirm that the token may still see the watch's rows after a change of permissions. Return `is_confirmed`.

        `entry` is a fresh read of the same query with the same token. The watch is confirmed if both have the same
        rows.
        """
        version = self.version
        allowed_at = self._results.permissions_version if entry.valid else entry.permissions_version
        is_newer = not self.is_confirmed and allowed_at > self._permissions_version
        if is_newer and (self.hides, len(self.rows)) == (entry.hides, len(entry.rows)):
            same = [dict(rows).items() <= self.rows.items() async for rows in in_slices(entry.rows.items())]
            if all(same) and self.version == version:
                self._permissions_version = max(self._permissions_version, allowed_at)
        return self.is_confirmed

    @property
    def age_s(self) -> float:
        """Seconds since the rows were last known to be up to date, or 0 while a server with a leader updates them."""
        if self._freshness.is_current:
            return 0.0
        return time.monotonic() - max(self._current_at, self._freshness.current_at)

    async def wait_change(self, version: int, timeout_s: float) -> bool:
        """Wait until the version differs from `version`; return False on timeout. Raises the watch's error."""
        self.touch()
        if self.version != version:
            return True
        if self.error is not None:
            raise self.error.detached()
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
            raise self.error.detached()
        return moved

    def _adding_view(self, key: Hashable) -> None:
        self._results.watch_views.add(self, key)

    @property
    def held(self) -> bool:
        return bool(self._callbacks or self._waiters or self._loading_for)

    # -- the watch ------------------------------------------------------------------------------------------------

    def _deltas(self) -> AsyncIterator[Delta[R]]:
        return self._results.servers.watch(self._query, token=self._token)

    async def _follow(self) -> None:
        self._building = None
        backoff = Backoff(0.2, 5.0, jitter=NO_JITTER)
        while True:
            try:
                async for delta in self._deltas():
                    version = self.version
                    was_refused = self.is_ready and self.refusal is not None
                    if not self.is_ready:  # readers wait for the rest of the result
                        self.error = self.refusal = None
                        self._ready_or_error.clear()
                    await self._take(delta)
                    if delta.done:
                        backoff.reset()
                        was_broken = bool(self.failures.reason)
                        if self.failures.count:
                            self.failures = WatchFailures()
                        if was_broken or (was_refused and self.version == version):
                            self._tell()
            except RostraError as e:
                self._note_failure(e)
                self._show_error(e)
            except Exception as e:
                self._note_failure(e)
                if self.failures.reason:
                    self._show_error(Internal(self.failures.reason))
                raise
            self._building = None
            await asyncio.sleep(backoff.next_s())

    def _note_failure(self, error: Exception) -> None:
        self._freshness = Freshness(self._freshness.current_at, is_current=False)
        if self.failures.note(error):
            self._results.on_broken_watch(self, self._query, self._token)

    def _show_error(self, error: RostraError) -> None:
        self.error = error.detached()
        self._ready_or_error.set()
        self._schedule_wake()
        before, self.refusal = self.refusal, self.error if isinstance(self.error, Denied) else self.refusal
        if not self.is_ready or (self.refusal and not before):
            self._tell()

    async def _take(self, delta: Delta[R]) -> None:
        if delta.full or self._building is None:
            self._building = _Update(delta.full, self._results.servers.lag.freshness, LargeDict() if delta.full else {})
        update = self._building
        old = self.rows
        for number, (key, row) in enumerate(delta.rows, 1):
            # Unchanged rows keep their identity, so that data derived from them stays valid.
            if old.get(key) == row:
                update.rows[key] = old[key]
            else:
                update.rows[key] = row
                update.changed.append(key)
            if not number % SLICE_ROWS:
                await next_slice()
        update.removed.update(dict.fromkeys(delta.removed))
        if not delta.done:
            return
        self._building = None
        is_small = not update.is_full and len(update.changed) + len(update.removed) <= IN_PLACE_ROWS
        removed = self._change(update) if is_small else await self._replace(update)
        self._publish(delta, update, update.changed + removed)
        while not self._forget_some():
            await next_slice()

    def _change(self, update: _Update[R]) -> list[Key]:
        """Apply an update in place, and return the keys that it removed."""
        gone = [key for key in update.removed if key in self.rows and key not in update.rows]
        self.change_rows({key: update.rows[key] for key in update.changed}, gone)
        return gone

    async def _replace(self, update: _Update[R]) -> list[Key]:
        """Build the rows after an update, replace the current ones in the last step, and return the removed keys."""
        rows = update.rows
        kept: list[Key] = []
        gone: list[Key] = []
        async for key in each_in_slices(self.keys):
            if not update.is_full and key not in update.removed:
                rows.setdefault(key, self.rows[key])
            (kept if key in rows else gone).append(key)
        async for keys in in_slices(rows):
            kept += [key for key in keys if key not in self.rows]
        self.keys = await sorted_in_slices(kept)
        self.rows = rows
        return gone

    def _publish(self, delta: Delta[R], update: _Update[R], changed: list[Key]) -> None:
        """Tell the readers of an update that has just been applied. `delta` is its last chunk."""
        is_full = update.is_full
        # Different rows at the same index mean a restored state or changed permissions. Waiters would miss them.
        is_older = delta.index < self.index or (delta.index == self.index and bool(changed))
        went_back = is_full and self.is_ready and is_older
        self.epoch += went_back
        is_signal = not changed and self.is_ready and delta.index > self.index and gets_signals(self._query, self.rows)
        self.error = self.refusal = None
        self.index = max(1, delta.index)
        self.watch_keys = delta.watch_keys or self.watch_keys
        if is_full:
            self.full_results += 1
            self.hides = delta.hides
            self._current_at = max(self._current_at, self._freshness.current_at) if self.is_ready else -math.inf
            self._freshness = update.freshness
        if changed or went_back or is_signal:
            self.changed_keys = changed
            self._outdated += changed
            self._changed()
        self._ready_or_error.set()
        if not self.is_ready:
            self.is_ready = True
            self._tell()

    def _changed(self) -> None:
        self.version += 1
        if self.is_ready:
            self._tell()
        self._schedule_wake()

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

    def cancel(self) -> None:
        self._task.cancel()
        for waiter in list(self._waiters):
            _resolve(waiter, False)

    async def close(self) -> None:
        self.cancel()
        await asyncio.gather(self._task, return_exceptions=True)


class Moment:
    """A marker for testing later whether a watch has changed.

    `valid` is true while the watch is unchanged and has no age. Reading `valid` also resets the watch's idle timeout.
    A new connection counts as a change, because its server may have begun to enforce ACLs.
    """

    __slots__ = ("_has_acls", "_live", "_shown")

    def __init__(self, live: Live[Any], *, has_acls: bool = False) -> None:
        """Mark the watch's current state. With `has_acls`, a change of permissions also invalidates the marker."""
        self._has_acls = has_acls
        self._live = weakref.ref(live)  # do not keep the rows of an ended watch alive
        self._shown = live.version, live.index, live.full_results

    @property
    def valid(self) -> bool:
        live = self._live()
        if live is None or live.is_closed or live.error or live.age_s:
            return False
        if self._has_acls and not live.is_confirmed:
            return False
        live.touch()
        return (live.version, live.index, live.full_results) == self._shown


def _resolve(waiter: asyncio.Future[bool], value: bool) -> None:
    if not waiter.done():
        waiter.set_result(value)
