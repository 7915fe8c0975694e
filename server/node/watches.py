"""Shared watches: each distinct query is evaluated once per change, however many agents subscribe to it.

A watch keeps the rows of its last result, and the watch keys (names such as `kv:KEY`) that the result depends on. An
applied command reports which watch keys and rows it touched, and only those rows are evaluated again. Changed rows are
sent as a delta, which is encoded once for all subscribers that may see the same rows. If a subscriber is slow, the
watch keeps only the latest value of each row that it has missed, and sends those later.

`watch_rows.py` evaluates the rows in steps, and `watch_queue.py` sends initial results. A large read is served as a
watch that ends after its initial result. Call this module on the event loop only.
"""

import asyncio
from collections.abc import Callable, Coroutine, Generator, Iterable, Iterator
from contextlib import suppress
from functools import partial
from itertools import islice
from typing import Any, Protocol

from msgspec import Struct

from rostra.acl.authorizer import EVERYTHING, Authorizer
from rostra.runtime.concurrency.slices import SLICE_ROWS, LargeDict
from rostra.runtime.concurrency.tasks import on_failure
from rostra.runtime.observability import conditions
from rostra.server.node.forwarding import Spawn
from rostra.server.node.policies import when_compiled
from rostra.server.node.state_reader import StateReader
from rostra.server.node.watch_queue import FILLING, SHORT, UPDATES, Answer, Answers, Offer
from rostra.server.node.watch_rows import Rows, WatchRows
from rostra.server.state.access.acl import PERMISSIONS_KEY
from rostra.server.state.engine.evaluation import Evaluation, for_reader, sees_all
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.transaction import View
from rostra.server.state.engine.watch_keys import parent_directories, watch_key_hash
from rostra.server.state.isolation import PartlyApplied
from rostra.server.state.store import Invalidations, Store
from rostra.wire.caller import Caller
from rostra.wire.errors import Internal, NoLeader, RostraError, Timeout
from rostra.wire.progress import Progress
from rostra.wire.rpc import CHUNK_BYTES, DONE, ServedStream, pack_rows
from rostra.wire.transport.scheduler import get_scheduler

#: The number of subscribers that get a delta in one event loop iteration.
SLICE_SUBSCRIBERS = 64
#: A subscriber with this many unacknowledged chunks gets no more until it has consumed some.
LAG_CHUNKS = 64
#: A subscriber that has missed more keys than this gets a Timeout and must subscribe again.
MISSED_MAX = 65_536
#: An evaluation that had to start again more often than this makes no progress, so its readers time out.
RESTARTS_MAX = 64

#: A slice of a delta: its rows by key, with None for removed ones, and their chunks.
_Part = tuple[Rows, list[bytes]]
#: Returns the authorizer that filters a query's rows for a caller. Raises Denied.
MaySee = Callable[[Query[object], Caller], Authorizer]


_UNEXPECTED = "unexpected error in a watch: retry the request"
#: The previous value of a row that never existed. Its removal is the signal of an empty listing (`signals.py`).
_SIGNAL = object()
_PERMISSIONS_HASH = watch_key_hash(PERMISSIONS_KEY)


def hashes_of(watch_keys: Iterable[str]) -> tuple[int, ...]:
    """Return the hashes of the watch keys that a query's result depends on.

    The hash of one extra watch key is appended. Every ACL change invalidates that key.
    """
    return (*map(watch_key_hash, watch_keys), _PERMISSIONS_HASH)


class Listener(Protocol):
    """A subscriber of watch keys, such as a `SharedWatch`: see `Watches.move`."""

    #: The watch keys that invalidate all rows: see `View.reads_broadly`.
    broad_keys: tuple[str, ...]

    def invalidate(self, key: object, index: int) -> None: ...

    def fail(self, error: RostraError) -> None:
        """End the streams that depend on this listener, because it may have missed a change."""


class _Subscriber:
    """One agent's subscription to a watch.

    A server has several of these per connected agent, so the class avoids closures, which cost 250 bytes each.
    """

    __slots__ = (
        "answering",
        "caller",
        "can",
        "missed",
        "missed_index",
        "offer",
        "once",
        "progress",
        "query",
        "sees",
        "started",
        "stream",
        "watch",
    )

    def __init__(
        self,
        watch: SharedWatch,
        query: Query[object],
        stream: ServedStream,
        can: Authorizer,
        once: bool,
        caller: Caller | None,
        offer: Offer | None,
    ) -> None:
        self.watch = watch
        self.query = query  # before `for_reader` has adapted it to `can`
        self.stream = stream
        self.can = can
        self.once = once
        self.caller = caller
        self.offer = offer
        #: The authorizer that filters its rows. Agents have a token each, and can share encoded results only if
        #: they all get the same authorizer here.
        self.sees = EVERYTHING if sees_all(watch.query, can) else can
        self.answering: asyncio.Task[object] | None = None  # sends the first result
        self.started = False  # its first result has been taken from the watch's rows
        #: The rows that changed while the first result was sent or the stream was blocked, as of `missed_index`. None
        #: once the subscriber is up to date.
        self.missed: Rows | None = LargeDict()
        self.missed_index = 0
        self.progress = Progress(stream, watch.is_progressing) if once else None

    def leave(self) -> None:
        self.watch._unsubscribe(self)


class _Change(Struct):
    """The changed and removed rows of one update of a watch, while the update is being sent to the subscribers."""

    before: Rows  # see `WatchRows.before`
    #: (visible changed keys, removed keys) -> their part. Different authorizers may see the same keys.
    parts: dict[tuple[tuple[object, ...], tuple[object, ...]], _Part]
    #: authorizer -> the parts of its delta
    seen: dict[Authorizer, list[_Part]]


class SharedWatch:
    """The current rows of one query, and its subscribers.

    `_busy` means that a refresh of the rows is scheduled or running. Only one refresh runs at a time, so rows never
    revert to older values.
    """

    def __init__(self, hub: Watches, query: Query[object]) -> None:
        self._hub = hub
        self.query = query
        self._result = WatchRows(hub.store, query)
        self._revision = object()  # replaced after each refresh; see `Answer.edition`
        self.watch_keys: tuple[str, ...] = ()
        self.broad_keys: tuple[str, ...] = ()
        self.index = 0
        self._invalidated_index = 0
        self._signal_key: str | None = None  # set if the current refresh ends with the signal of an empty listing
        self.subscribers: dict[_Subscriber, None] = {}
        self._busy = False
        self._sending: Iterator[None] | None = None  # the next refresh waits until this change is sent
        self._is_due = False  # a refresh is waiting for `_sending`

    # -- invalidation -----------------------------------------------------------------------------------------

    def invalidate(self, key: object, index: int) -> None:
        """Schedule a refresh of the watch, because the command at `index` may have changed its result.

        `key` identifies the row that may have changed. None means that any row may have changed.
        """
        self._invalidated_index = index
        self._result.invalidate(key)
        if not self._busy:
            self._busy = True
            self._hub.turns.queue(self._refresh, of_many=True)

    def touch_all(self) -> None:
        """Schedule a refresh of all rows. The refresh takes the watch's new index from the query's result."""
        self.invalidate(None, self._invalidated_index)

    def subscribe(self, subscriber: _Subscriber) -> None:
        self.subscribers[subscriber] = None
        if subscriber.caller is not None and not subscriber.once:
            self._hub.by_token.setdefault(subscriber.caller.token, set()).add(subscriber)
        subscriber.stream.on_cancel = subscriber.leave
        if self._busy:
            return  # answered when the refresh is done
        if self._result.is_filled:
            self._start_first_answer(subscriber)
        else:
            self._busy = True
            self._refresh()

    def end_streams(self) -> None:
        for subscriber in [s for s in self.subscribers if not s.once]:
            subscriber.stream.fail(NoLeader("the state was replaced: retry the request"))
            self._unsubscribe(subscriber)

    def _check(self, subscriber: _Subscriber) -> bool:
        """Return True if a subscriber's permissions are unchanged. Otherwise end its watch, or restart its read."""
        caller = subscriber.caller
        stream = subscriber.stream
        try:
            if caller is None or self._hub.may_see(subscriber.query, caller) == subscriber.can:
                return True
            raise NoLeader("the token's permissions changed: retry the request")
        except RostraError as e:
            if subscriber.once and caller is not None:
                reading = self._hub.spawn(self._hub.read_again(subscriber.query, stream, caller))
                stream.on_cancel = on_failure(reading, partial(stream.fail, Internal(_UNEXPECTED))).cancel
            else:
                stream.fail(e)
        self._unsubscribe(subscriber)
        return False

    def _unsubscribe(self, subscriber: _Subscriber) -> None:
        self.subscribers.pop(subscriber, None)
        if subscriber.progress is not None:
            subscriber.progress.close()
        if subscriber.caller is not None and (of_token := self._hub.by_token.get(subscriber.caller.token)):
            of_token.discard(subscriber)
            if not of_token:
                del self._hub.by_token[subscriber.caller.token]
        answering, subscriber.answering = subscriber.answering, None
        if answering is not None:
            answering.cancel()  # it may be waiting for a slot, and holds rows meanwhile
        if not self.subscribers:
            self._hub.forget(self)

    # -- evaluating -------------------------------------------------------------------------------------------

    def is_progressing(self) -> bool:
        return self._result.restarts <= RESTARTS_MAX

    def _refresh(self) -> None:
        if not self.subscribers:
            return  # the watch was dropped meanwhile
        if self._sending is not None:
            self._is_due = True
            return
        steps = self._result.refresh(self._follow)
        # Most updates take one step, and need no task.
        if not self._result.is_filled or self._hub.store.is_partly_applied or self._step(steps):
            self._spawn(self._refresh_sliced(steps))

    async def _refresh_sliced(self, steps: Iterator[None]) -> None:
        lane = UPDATES if self._result.is_filled else SHORT
        hidden = None
        while True:
            # A ticket per slice, so that one node's thousands of large watches do not starve other nodes.
            await self._hub.answers.queue.turn(lane)
            if lane == SHORT:
                hidden = self._hub.hidden
            # Only an undisturbed first result may show the state before a large command. If more data is hidden than at
            # its start, its cursor may refer to data that is being changed.
            if self._result.is_filled or self._invalidated_index > self.index or self._hub.hidden is not hidden:
                await self._hub.reader.until_fully_applied()
            if not self.subscribers or not self._step(steps):
                return
            lane = UPDATES if self._result.is_filled else FILLING

    def _step(self, steps: Iterator[None]) -> bool:
        """Run one step of a refresh, and publish the result after the last. Return True if more steps follow."""
        is_first = not self._result.is_filled
        try:
            for _ in steps:
                return True
            self._busy = False
            if is_first and self._invalidated_index > self.index:
                self.index = self._hub.store.evaluate(self.query).index
            self._publish()
            self._answer_waiting()
        except PartlyApplied:
            self._spawn(self._restart())
        except Exception as e:
            self.fail(e)
        return False

    async def _restart(self) -> None:
        await self._hub.reader.until_fully_applied()
        self._result.invalidate(None)
        self._refresh()

    def _spawn(self, work: Coroutine[object, object, None]) -> asyncio.Task[object]:
        return on_failure(self._hub.spawn(work), lambda: self.fail(Internal(_UNEXPECTED)))

    def fail(self, error: Exception) -> None:
        """End the streams of all subscribers with an error."""
        if not isinstance(error, RostraError):
            conditions.report_defect(f"query {self.query.kind}", error)
            error = Internal(f"{self.query.kind}: unforeseen error")
        for subscriber in list(self.subscribers):
            subscriber.stream.fail(error)
            self._unsubscribe(subscriber)
        self._hub.forget(self)

    def _follow(self, evaluation: Evaluation[object]) -> None:
        self._hub.begin_reading(self)
        if not self._result.is_filled:
            self.index = evaluation.index
        self._invalidated_index = max(self._invalidated_index, evaluation.index)
        view = evaluation.view
        if view.empty_prefix is not None:
            view = self._follow_neighbourhood(view.empty_prefix)
        self._set_watch_keys(view.watch_keys)
        self.broad_keys = view.broad_keys

    def _follow_neighbourhood(self, prefix: str) -> View:
        """Return the dependencies of an empty listing's watch, for which only nearby writes are signals."""
        view = self._hub.store.view()
        if directory := view.tables.neighbourhood(prefix):
            view.reads_broadly("kvdir:" + directory)
            if view.index > self.index:
                self._signal_key = prefix
        else:
            view.reads("kvdir:")
        return view

    def _answer_waiting(self) -> None:
        self._revision = object()
        for subscriber in [one for one in self.subscribers if not one.started]:
            if self._check(subscriber):  # the rows may be newer than its authorization
                self._start_first_answer(subscriber)

    def _set_watch_keys(self, watch_keys: Iterable[str]) -> None:
        new = tuple(watch_keys)
        if new != self.watch_keys and self.subscribers:
            self._hub.move(self, self.watch_keys, new)
            self.watch_keys = new

    # -- publishing -------------------------------------------------------------------------------------------

    def _publish(self) -> None:
        """Send the changed and removed rows to the subscribers that may see them.

        The delta is encoded once per group of subscribers that see the same rows. The watch's index advances only when
        a row changes or with a signal, so a KV write just outside a prefix that has keys does not advance it.
        """
        if self._signal_key is not None and not self._result.rows:
            self._result.before[self._signal_key] = _SIGNAL
        self._signal_key = None
        if not self._result.before:
            return
        self.index = max(self.index, self._invalidated_index)
        self._hub.deltas += 1
        change = _Change(self._result.take_changes(), LargeDict(), {})
        self._sending = self._deliver_all([s for s in self.subscribers if s.started and not s.once], change)
        self._send_some()

    def _send_some(self) -> None:
        assert self._sending is not None
        try:
            for _ in self._sending:
                self._hub.turns.queue(self._send_some, of_many=True)
                return
        except Exception as e:
            self.fail(e)
        self._sending = None
        if self._is_due:
            self._is_due = False
            self._hub.turns.queue(self._refresh, of_many=True)

    def _deliver_all(self, subscribers: list[_Subscriber], change: _Change) -> Iterator[None]:
        """Send a change, and yield between the steps."""
        for count, subscriber in enumerate(subscribers, 1):
            if subscriber in self.subscribers:
                yield from self._deliver(subscriber, change)
            if count % SLICE_SUBSCRIBERS == 0:
                yield

    def _deliver(self, subscriber: _Subscriber, change: _Change) -> Iterator[None]:
        if self._hub.is_checking and not self._check(subscriber):
            return  # its permissions changed, so it must not see this change
        parts = change.seen.get(subscriber.sees)
        if parts is None:
            parts = change.seen[subscriber.sees] = yield from self._encode(subscriber.sees, change)
        if not parts:
            return
        if subscriber.missed is not None or subscriber.stream.credit <= -LAG_CHUNKS:
            self._defer(subscriber, parts)
            return
        is_first = True
        for _, chunks in parts:
            for chunk in chunks:
                if not is_first:
                    yield
                is_first = False
                self._send(subscriber.stream, chunk)

    def _encode(self, can: Authorizer, change: _Change) -> Generator[None, None, list[_Part]]:
        """Return the delta that an authorizer may see, and yield between the steps."""
        parts: list[_Part] = []
        is_short = len(change.before) <= SLICE_ROWS
        rest = iter(change.before.items())
        while some := list(islice(rest, SLICE_ROWS)):
            shown, gone = self._filter_change(can, some)
            keys = tuple(shown), tuple(gone)
            if (shown or gone) and keys not in change.parts:
                chunks = []
                for chunk in self._delta(list(shown.items()), gone, self.index, done=is_short):
                    chunks.append(chunk)
                    if len(chunks) > 1:
                        yield
                change.parts[keys] = shown | dict.fromkeys(gone), chunks
            if shown or gone:
                parts.append(change.parts[keys])
            if not is_short:
                yield
        if parts and not is_short:
            parts.append(({}, [pack_rows(DONE, self.index, hashes_of(self.watch_keys), (), ())]))
        return parts

    def _filter_change(self, can: Authorizer, before: list[tuple[object, object]]) -> tuple[Rows, list[object]]:
        """Return the visible changed rows and removed keys. A row that is no longer visible counts as removed."""
        visible = self.query.visible
        shown: Rows = {}
        gone = []
        for key, old in before:
            row = self._result.rows.get(key)
            if row is not None and (can is EVERYTHING or visible(can, key, row)):
                shown[key] = row
            elif old is not None and (can is EVERYTHING or old is _SIGNAL or visible(can, key, old)):
                gone.append(key)
        return shown, gone

    def _defer(self, subscriber: _Subscriber, parts: list[_Part]) -> None:
        """Add a whole delta to the rows that a slow subscriber has missed."""
        if subscriber.missed is None:
            subscriber.missed = LargeDict()
            self._spawn(self._catch_up(subscriber))
        subscriber.missed_index = self.index
        for rows, _ in parts:
            subscriber.missed.update(rows)
            if len(subscriber.missed) > MISSED_MAX:
                subscriber.stream.fail(Timeout("the watch fell too far behind its changes"))
                self._unsubscribe(subscriber)
                return

    def _send(self, stream: ServedStream, chunk: bytes) -> None:
        counts = self._hub.counts
        counts["watch_deltas_sent"] += 1
        counts["watch_bytes_deltas"] += len(chunk)
        stream.send(chunk)

    def _delta(
        self, changed: list[tuple[object, object]], removed: list[object], index: int, *, done: bool
    ) -> Iterator[bytes]:
        return delta_chunks(changed, removed, index, hashes_of(self.watch_keys), done=done)

    def _start_first_answer(self, subscriber: _Subscriber) -> None:
        """Start sending a subscriber's initial result."""
        subscriber.started = True
        index = self.index
        if subscriber.once:  # a watch's index advances only with its rows, and may be behind that of a fresh read
            with suppress(PartlyApplied):
                index = max(index, self._hub.store.evaluate(self.query).index)
        if subscriber.caller is not None:
            index = max(index, self._hub.permissions_index(subscriber.query, subscriber.caller))
        visible = None if subscriber.sees is EVERYTHING else partial(self.query.visible, subscriber.sees)
        offer, subscriber.offer = subscriber.offer, None
        hashes = hashes_of(self.watch_keys)
        is_shared = len(self.subscribers) > 1
        edition = self._revision, subscriber.sees
        answer = Answer(self._result.lend(), index, hashes, visible, offer, subscriber.once, is_shared, edition)
        subscriber.answering = self._spawn(self._first_answer(subscriber, answer))

    async def _first_answer(self, subscriber: _Subscriber, answer: Answer) -> None:
        await self._hub.answers.send(subscriber.stream, answer)
        del answer
        subscriber.answering = None
        if subscriber.once:
            self._unsubscribe(subscriber)
        else:
            await self._catch_up(subscriber)

    async def _catch_up(self, subscriber: _Subscriber) -> None:
        """Send the rows that a subscriber missed, as fast as it accepts them."""
        stream = subscriber.stream
        while subscriber.missed:
            if not await stream.more():
                return
            missed, subscriber.missed = subscriber.missed, LargeDict()  # later changes go into the next delta
            index = subscriber.missed_index
            while missed:
                part = [missed.popitem() for _ in range(min(SLICE_ROWS, len(missed)))]
                changed = [(key, row) for key, row in part if row is not None]
                removed = [key for key, row in part if row is None]
                for chunk in self._delta(changed, removed, index, done=not missed):
                    if not await stream.more():
                        return
                    self._send(stream, chunk)
                    await self._hub.turns.wait_turn()
        subscriber.missed = None


def delta_chunks(
    changed: list[tuple[object, object]],
    removed: list[object],
    index: int,
    hashes: tuple[int, ...],
    *,
    done: bool = True,
) -> Iterator[bytes]:
    """Encode changed rows and removed keys as chunks. Without `done`, the update continues in later chunks."""
    if len(changed) + len(removed) == 1:  # it cannot be split, so its size does not matter
        yield pack_rows(DONE if done else 0, index, hashes, changed, removed)
        return
    parts: list[tuple[object, object]] = [(part, ()) for part in _slices(changed)]
    parts += [((), [key for key, _ in part]) for part in _slices([(key, ()) for key in removed])]
    for i, (rows, gone) in enumerate(parts, 1):
        yield pack_rows(DONE if done and i == len(parts) else 0, index, hashes, rows, gone)


def _slices(rows: list[tuple[Any, object]]) -> Iterable[list[tuple[object, object]]]:
    """Split rows so that each chunk stays near CHUNK_BYTES and is quick to encode."""
    part: list[tuple[object, object]] = []
    size = 0
    for n, (key, row) in enumerate(rows, 1):
        part.append((key, row))
        size += 100 + len(key) + bytes_of(row)
        if size >= CHUNK_BYTES or n % SLICE_ROWS == 0:
            yield part
            part = []
            size = 0
    if part:
        yield part


def bytes_of(row: Any) -> int:
    """Estimate the encoded size of a row, including its nested lists and maps."""
    size = 0
    for value in row.values() if type(row) is dict else row:
        kind = type(value)
        if kind is str or kind is bytes:
            size += 2 + len(value)
        elif value and isinstance(value, (tuple, list, dict)):
            size += 3 + bytes_of(value)
        else:
            size += 3
    return size


class Watches:
    """All shared watches of a server, indexed by query and by watch key."""

    def __init__(self, store: Store, spawn: Spawn, may_see: MaySee = lambda *_: EVERYTHING) -> None:
        self.store = store
        self.spawn = spawn
        self.may_see = may_see
        self.turns = get_scheduler()
        self._by_query: dict[object, SharedWatch] = {}
        self._by_watch_key: dict[str, set[Listener]] = {}
        self._recheck_task: asyncio.Task[object] | None = None  # rechecks the subscribers' permissions
        self._needs_recheck = False
        self._rechecked_index = 0
        #: Returns the tokens that may have changed since an index, or None for all: see `TokenCache.dropped_since`.
        self.changed_tokens: Callable[[int], Iterable[str] | None] = lambda index: None
        #: Returns the index at which a caller's permissions for the rows of a query last changed, or 0.
        self.permissions_index: Callable[[Query[object], Caller], int] = lambda query, caller: 0
        self.by_token: dict[str, set[_Subscriber]] = {}
        self.reader = StateReader(store)
        self._read_during_apply: dict[SharedWatch, None] = {}
        self._kv_watch_keys = 0  # how many keys of `_by_watch_key` are KV keys or directories
        self.deltas = 0
        self.answers = Answers()
        self.counts = self.answers.counts

    def __len__(self) -> int:
        return len(self._by_query)

    def subscribe(
        self,
        query: Query[object],
        stream: ServedStream,
        can: Authorizer,
        *,
        once: bool = False,
        caller: Caller | None = None,
        offer: Offer | None = None,
    ) -> None:
        """Stream the rows of a query that the caller may see, and then stream the changes to those rows.

        The stream ends if the caller's permissions change. If `once` is true, the stream ends after the initial result.
        `offer` has fingerprints of the rows that the agent already has, and the initial result omits those rows.
        """
        adapted = for_reader(query, can)
        watch = self._by_query.get(adapted)
        if watch is None:
            watch = self._by_query[adapted] = SharedWatch(self, adapted)
        watch.subscribe(_Subscriber(watch, query, stream, can, once, caller, offer))

    async def read_again(self, query: Query[object], stream: ServedStream, caller: Caller) -> None:
        """Restart a one-time read with the caller's current permissions."""
        try:
            can = await when_compiled(partial(self.may_see, query, caller))
        except RostraError as e:
            stream.fail(e)
            return
        if not stream.cancelled:
            self.subscribe(query, stream, can, once=True, caller=caller)

    def forget(self, watch: SharedWatch) -> None:
        if self._by_query.get(watch.query) is watch:
            del self._by_query[watch.query]
        self._read_during_apply.pop(watch, None)
        self.move(watch, watch.watch_keys, ())

    def move(self, watch: Listener, old: Iterable[str], new: Iterable[str]) -> None:
        """Tell `watch` of the invalidations of the watch keys `new`, and no longer of those of `old`."""
        for watch_key in old:
            watches = self._by_watch_key.get(watch_key)
            if watches is not None:
                watches.discard(watch)
                if not watches:
                    del self._by_watch_key[watch_key]
                    self._kv_watch_keys -= watch_key.startswith(_KV_PREFIXES)
        for watch_key in new:
            if watch_key not in self._by_watch_key:
                self._by_watch_key[watch_key] = set()
                self._kv_watch_keys += watch_key.startswith(_KV_PREFIXES)
            self._by_watch_key[watch_key].add(watch)

    @property
    def hidden(self) -> object:
        """A value that changes whenever a large command hides more data."""
        return self.store.isolation and self.store.isolation.extent

    def begin_reading(self, watch: SharedWatch) -> None:
        """Refresh a watch again later if it begins during a large command, because it misses invalidations."""
        if self.store.is_partly_applied:
            self._read_during_apply[watch] = None

    def applied(self, touches: Iterable[Invalidations]) -> None:
        """Notify each watch of the rows that newly applied entries have touched, in log order."""
        while self._read_during_apply and not self.store.is_partly_applied:
            self._read_during_apply.popitem()[0].touch_all()
        if self.reader.waiters and not self.store.is_partly_applied:
            self.reader.wake()
        if self._by_watch_key:
            try:
                self._invalidate(touches)
            except Exception as error:
                self._fail_closed(error)

    def _fail_closed(self, error: Exception) -> None:
        """End all watches, because some may have missed a change or a revocation. Their clients subscribe again."""
        conditions.report_defect("watches", error)
        listeners: set[Listener] = set(self._by_query.values())
        for listener in listeners.union(*self._by_watch_key.values()):
            listener.fail(Internal(_UNEXPECTED))

    def _invalidate(self, touches: Iterable[Invalidations]) -> None:
        by_watch_key = self._by_watch_key
        for index, touched, keys in touches:
            for watch_key, row_key in touched:
                for watch in by_watch_key.get(watch_key, ()):
                    watch.invalidate(None if watch_key in watch.broad_keys else row_key, index)
            if keys and self._kv_watch_keys:
                for key in keys:
                    for watch in by_watch_key.get("kv:" + key, ()):
                        watch.invalidate(key, index)
                    for directory in parent_directories(key):
                        watch_key = "kvdir:" + directory
                        for watch in by_watch_key.get(watch_key, ()):
                            watch.invalidate(None if watch_key in watch.broad_keys else key, index)

    def touch_all(self) -> None:
        """Re-evaluate every watch and send the differences, after the whole state was replaced."""
        for watch in self._by_query.values():
            watch.touch_all()

    def permissions_changed(self) -> None:
        """End the streams whose permissions an ACL change has altered. Their agents then subscribe again."""
        if self._by_query and not self.is_checking:
            self._recheck_task = self.spawn(self._recheck_permissions())
        self._needs_recheck = True

    @property
    def is_checking(self) -> bool:
        """Return whether some subscribers have not yet been checked against changed permissions."""
        return self._recheck_task is not None and not self._recheck_task.done()

    async def _recheck_permissions(self) -> None:
        while self._needs_recheck:
            self._needs_recheck = False
            try:
                changed = self.changed_tokens(self._rechecked_index)
                self._rechecked_index = self.store.index
                tokens = list(self.by_token) if changed is None else changed
                subscribers = (one for token in tokens for one in list(self.by_token.get(token, ())))
                for at, subscriber in enumerate(subscribers):
                    if at % SLICE_SUBSCRIBERS == 0:
                        await self.turns.wait_turn()
                    if subscriber in subscriber.watch.subscribers:
                        subscriber.watch._check(subscriber)
            except Exception as error:
                self._fail_closed(error)

    def end_streams(self) -> None:
        """End all watch streams, so that agents subscribe again and get a new index even if no row has changed.

        The streams of one-time reads stay open.
        """
        for watch in list(self._by_query.values()):
            watch.end_streams()


_KV_PREFIXES = ("kv:", "kvdir:")
