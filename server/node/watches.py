"""Shared watches: each distinct query is evaluated once per change, whoever and however many watch it.

A watch keeps the rows of its last answer. The granules that apply touched say which row keys to look at again. The
changed rows go to every subscriber as one packed chunk, made once for all that may see the same. A first answer is
filled in slices, between which the loop runs. Rows that were touched meanwhile are looked at again before it counts as
complete. So an answer is always that of one index. For a subscriber that cannot take changes as they come, only the
keys that it missed are kept. Large one-shot reads are watches that end after the first answer, which `watch_queue.py`
sends. Called on the loop only.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from typing import Any

from rostra.acl.authorizer import EVERYTHING, Authorizer
from rostra.runtime.log import RateLimited, get
from rostra.server.node.forwarding import Spawn
from rostra.server.node.watch_queue import SLICE_ROWS, Answer, Answers, Offer
from rostra.server.state.acl import PERMISSIONS_KEY
from rostra.server.state.store import Invalidations, Store
from rostra.server.state.watch_keys import parent_directories, watch_key_hash
from rostra.wire.caller import Caller
from rostra.wire.errors import Internal, NoLeader, RostraError, Timeout
from rostra.wire.rpc import CHUNK_BYTES, DONE, ServedStream, pack_rows
from rostra.wire.scheduler import get_scheduler

#: Deltas are sent to this many subscribers in one step of the loop.
SLICE_SUBSCRIBERS = 64
#: A subscriber that owes credit for this many chunks gets no more until it has taken some.
LAG_CHUNKS = 64
#: One that has missed more keys than this has to begin anew.
MISSED_MAX = 65_536


#: (key, the row, the one before or None) of what changed; (key, the row that was there) of what went.
Changes = list[tuple[Any, Any, Any]]
Removals = list[tuple[Any, Any]]
#: What a caller may see now of the rows of a query. Raises Denied.
MaySee = Callable[[Any, Caller], Authorizer]

_PERMISSIONS_HASH = watch_key_hash(PERMISSIONS_KEY)


def hashes_of(watch_keys: Iterable[str]) -> tuple[int, ...]:
    """What an answer depends on, as agents are told: on rights in any case."""
    return (*map(watch_key_hash, watch_keys), _PERMISSIONS_HASH)


class _Subscriber:
    """Each agent has several for as long as it is connected, so it holds no closures: each would cost 250 bytes."""

    __slots__ = ("answering", "caller", "can", "missed", "offer", "once", "started", "stream", "watch")

    def __init__(
        self,
        watch: SharedWatch,
        stream: ServedStream,
        can: Authorizer,
        once: bool,
        caller: Caller | None,
        offer: Offer | None,
    ) -> None:
        self.watch, self.stream, self.can, self.once, self.caller, self.offer = watch, stream, can, once, caller, offer
        self.answering: asyncio.Task[object] | None = None  # while its first answer goes out
        self.started = False  # its first answer has been taken
        #: keys that changed while the first answer went out, or while it took nothing; None: it gets every change
        self.missed: set[Any] | None = set()

    def leave(self) -> None:
        self.watch._unsubscribe(self)


@dataclass(slots=True)
class _Change:
    """One change on its way to the subscribers."""

    changed: Changes
    removed: Removals
    to: list[_Subscriber]  # those that do not have it yet
    #: (the keys that somebody sees of it, those that have gone for it) -> the chunks. Other rights may see the same.
    chunks: dict[tuple[tuple[Any, ...], tuple[Any, ...]], list[bytes]]
    #: By rights: all of these keys, and the chunks.
    seen: dict[Authorizer, tuple[tuple[Any, ...], list[bytes]]]


class SharedWatch:
    """One query's rows, kept current, and those who want to know.

    `_busy` means that a refresh is scheduled or running; there is never more than one, so rows never go back.
    """

    def __init__(self, hub: Watches, query: Any) -> None:
        self._hub, self.query = hub, query
        self.rows: dict[Any, tuple[Any, ...]] = {}
        self._copy: dict[Any, Any] | None = None  # of `rows`, for those who get their first answer
        self._moment = object()  # another one after each refresh
        self.watch_keys: tuple[str, ...] = ()
        self.index = 0
        self._touched_index = 0
        self.subscribers: dict[_Subscriber, None] = {}
        self._dirty: set[Any] = set()
        self._dirty_all = True
        self._filled = False
        self._busy = False
        self._sending: _Change | None = None  # the next change waits until all have this one
        self._is_due = False  # a refresh waits for that

    # -- being told -------------------------------------------------------------------------------------------

    def touched(self, key: Any, index: int) -> None:
        """Apply touched one of our granules at `index`; `key` None means: any row may have changed."""
        self._touched_index = index
        if key is None:
            self._dirty_all = True
        else:
            self._dirty.add(key)
        if not self._busy:
            self._busy = True
            self._hub.turns.queue(self._refresh, of_many=True)

    def touch_all(self) -> None:
        """Everything may differ, and nothing is known of when it changed: the next evaluation says."""
        self.touched(None, self._touched_index)

    def subscribe(self, subscriber: _Subscriber) -> None:
        self.subscribers[subscriber] = None
        subscriber.stream.on_cancel = subscriber.leave
        if self._busy:
            return  # answered when the refresh is done
        if self._filled:
            self._call(subscriber)
        else:
            self._busy = True
            self._refresh()

    def end_followers(self) -> None:
        for subscriber in [s for s in self.subscribers if not s.once]:
            subscriber.stream.fail(NoLeader("the state was replaced: retry the request"))
            self._unsubscribe(subscriber)

    async def permissions_changed(self) -> None:
        """Who may see something else now asks again, and is refused where it may see nothing."""
        for at, subscriber in enumerate([s for s in self.subscribers if s.caller is not None]):
            if at % SLICE_SUBSCRIBERS == 0:
                await self._hub.turns.wait_turn()
            if subscriber in self.subscribers:
                self._check(subscriber)

    def _check(self, subscriber: _Subscriber) -> bool:
        """End the stream of a subscriber whose permissions have changed. True if it goes on."""
        if subscriber.caller is None:
            return True
        try:
            if self._hub.may_see(self.query, subscriber.caller) == subscriber.can:
                return True
            subscriber.stream.fail(NoLeader("the token's permissions changed: retry the request"))
        except RostraError as e:
            subscriber.stream.fail(e)
        self._unsubscribe(subscriber)
        return False

    def _unsubscribe(self, subscriber: _Subscriber) -> None:
        self.subscribers.pop(subscriber, None)
        answering, subscriber.answering = subscriber.answering, None
        if answering is not None:
            answering.cancel()  # it may wait for a place, and holds rows meanwhile
        if not self.subscribers:
            self._hub.forget(self)

    # -- evaluating -------------------------------------------------------------------------------------------

    def _refresh(self) -> None:
        if not self.subscribers:
            return  # forgotten meanwhile
        if self._sending is not None:
            self._is_due = True
        elif self._filled and not self._dirty_all and len(self._dirty) <= SLICE_ROWS and not self._hub.store.is_partly:
            keys, self._dirty = self._dirty, set()
            try:
                changed, removed = self._look_again(keys)
            except Exception as e:
                self._fail(e)
                return
            self._busy = False
            self._publish(changed, removed)
            self._answer_waiting()
        else:
            self._hub.spawn(self._refresh_sliced())

    async def _refresh_sliced(self) -> None:
        """Evaluate in slices, then look again at what was touched meanwhile, until nothing was."""
        before: dict[Any, Any] = {}  # of each key that differs, the row that was published; None: there was none
        first = not self._filled
        try:
            while self.subscribers and (self._dirty_all or self._dirty or self._hub.store.is_partly):
                await self._hub.until_whole()
                if self._dirty_all:
                    self._dirty_all = False
                    self._dirty.clear()
                    fresh = await self._evaluate()
                    for key, row in fresh.items():
                        if (old := self.rows.get(key)) != row:
                            before.setdefault(key, old)
                    for key, row in self.rows.items():
                        if key not in fresh:
                            before.setdefault(key, row)
                    self.rows = fresh
                dirty, self._dirty = list(self._dirty), set()
                for at in range(0, len(dirty), SLICE_ROWS):
                    if at:  # and not after the last: where something is touched in every turn, this has to end
                        await self._hub.turns.wait_turn()
                    some, gone = self._look_again(dirty[at : at + SLICE_ROWS])
                    for key, _, old in some:
                        before.setdefault(key, old)
                    for key, old in gone:
                        before.setdefault(key, old)
        except Exception as e:
            self._fail(e)
            return
        if not self.subscribers:
            return  # forgotten meanwhile
        self._filled = True
        self._busy = False
        if not first:
            rows = self.rows
            changed = [(key, rows[key], old) for key, old in before.items() if key in rows and rows[key] != old]
            removed = [(key, old) for key, old in before.items() if key not in rows and old is not None]
            self._publish(changed, removed)
        self._answer_waiting()

    def _fail(self, error: Exception) -> None:
        """No answer can be made: all who ask are told. A defect in one query must not end the server for all others."""
        if not isinstance(error, RostraError):
            self._hub.defects.err("a query failed", key=self.query.kind, query=self.query.kind, exc_info=error)
            error = Internal(f"{self.query.kind}: unforeseen error")
        for subscriber in list(self.subscribers):
            subscriber.stream.fail(error)
            self._unsubscribe(subscriber)
        self._hub.forget(self)

    async def _evaluate(self) -> dict[Any, tuple[Any, ...]]:
        rows: dict[Any, tuple[Any, ...]] = {}
        answers = self._hub.answers
        evaluation = self._hub.store.evaluate(self.query)
        self._listen(evaluation.watch_keys)
        if not self._filled:
            self.index = evaluation.index
        self._touched_index = max(self._touched_index, evaluation.index)
        while self.subscribers and (part := evaluation.step(SLICE_ROWS)):
            rows.update(part)
            if self._filled:
                await self._hub.turns.wait_turn()
            else:  # a ticket for each slice: else one node's thousands of large watches would all go before the next
                await (answers.short if len(rows) < SLICE_ROWS else answers.filling).turn(next(answers.tickets))
        return rows

    def _answer_waiting(self) -> None:
        self._copy, self._moment = None, object()
        for subscriber in self.subscribers:
            if not subscriber.started:
                self._call(subscriber)

    def _listen(self, watch_keys: Iterable[str]) -> None:
        new = tuple(watch_keys)
        if new != self.watch_keys and self.subscribers:
            self._hub.move(self, self.watch_keys, new)
            self.watch_keys = new

    def _look_again(self, keys: Iterable[Any]) -> tuple[Changes, Removals]:
        """Bring `rows` up to date for `keys`; what changed and what went."""
        view, rows, query = self._hub.store.view(), self.rows, self.query
        changed: Changes = []
        removed: Removals = []
        for key in keys:
            row = query.row(view, key)
            if row is None:
                if (old := rows.pop(key, None)) is not None:
                    removed.append((key, old))
            elif (old := rows.get(key)) != row:
                rows[key] = row
                changed.append((key, row, old))
        return changed, removed

    # -- telling ----------------------------------------------------------------------------------------------

    def _publish(self, changed: Changes, removed: Removals) -> None:
        """One packed delta for each group of those that may see the same; nothing for those that see none of it.

        The index moves with the rows; a directory's neighbours do not move it.
        """
        if not changed and not removed:
            return
        self.index = max(self.index, self._touched_index)
        self._hub.deltas += 1
        everybody = list(self.subscribers)
        change = _Change(changed, removed, [s for s in reversed(everybody) if s.missed is None], {}, {})
        for subscriber in everybody:
            # At once for those that catch up: the index that they are told next stands for this change, too.
            if subscriber.missed is not None and subscriber.started and not subscriber.once:
                self._tell(subscriber, change)
        if change.to:
            self._sending = change
            self._send_some()

    def _tell(self, subscriber: _Subscriber, change: _Change) -> None:
        if self._hub.is_checking and not self._check(subscriber):
            return  # the change is newer than the write that took its permission
        seen = change.seen.get(subscriber.can)
        if seen is None:
            shown, gone = self._seen(subscriber.can, change.changed, change.removed)
            part = tuple([key for key, _ in shown]), tuple(gone)
            if part not in change.chunks:
                change.chunks[part] = list(self._delta(shown, gone, self.index))
            seen = change.seen[subscriber.can] = part[0] + part[1], change.chunks[part]
        keys, chunks = seen
        if not chunks:
            return
        if subscriber.missed is None:
            if subscriber.stream.credit > -LAG_CHUNKS:
                self._send(subscriber.stream, chunks)
                return
            subscriber.missed = set()
            self._hub.spawn(self._catch_up(subscriber))
        subscriber.missed.update(keys)
        if len(subscriber.missed) > MISSED_MAX:
            subscriber.stream.fail(Timeout("the watch fell too far behind its changes"))
            self._unsubscribe(subscriber)

    def _send(self, stream: ServedStream, chunks: Iterable[bytes]) -> None:
        counts = self._hub.counts
        for chunk in chunks:
            counts["watch_deltas_sent"] += 1
            counts["watch_bytes_deltas"] += len(chunk)
            stream.send(chunk)

    def _seen(self, can: Authorizer, changed: Changes, removed: Removals) -> tuple[list[tuple[Any, Any]], list[Any]]:
        """The part of a change that `can` sees: a row that it may not see any more has gone."""
        if can is EVERYTHING:
            return [(key, row) for key, row, _ in changed], [key for key, _ in removed]
        visible = self.query.visible
        shown: list[tuple[Any, Any]] = []
        gone = [key for key, row in removed if visible(can, key, row)]
        for key, row, old in changed:
            if visible(can, key, row):
                shown.append((key, row))
            elif old is not None and visible(can, key, old):
                gone.append(key)
        return shown, gone

    def _shows(self, can: Authorizer, key: Any) -> bool:
        """Whether there is such a row, for `can`."""
        row = self.rows.get(key)
        return row is not None and (can is EVERYTHING or self.query.visible(can, key, row))

    def _delta(
        self, changed: list[tuple[Any, Any]], removed: list[Any], index: int, *, done: bool = True
    ) -> Iterator[bytes]:
        hashes = hashes_of(self.watch_keys)
        parts: list[tuple[Any, Any]] = [(part, ()) for part in _slices(changed)]
        parts += [((), [key for key, _ in part]) for part in _slices([(key, ()) for key in removed])]
        for i, (rows, gone) in enumerate(parts, 1):
            yield pack_rows(DONE if done and i == len(parts) else 0, index, hashes, rows, gone)

    def _send_some(self) -> None:
        change = self._sending
        assert change is not None
        for _ in range(min(SLICE_SUBSCRIBERS, len(change.to))):
            if (subscriber := change.to.pop()) in self.subscribers:
                self._tell(subscriber, change)
        if change.to:
            self._hub.turns.queue(self._send_some, of_many=True)
            return
        self._sending = None
        if self._is_due:
            self._is_due = False
            self._hub.turns.queue(self._refresh, of_many=True)

    def _call(self, subscriber: _Subscriber) -> None:
        """Now, before anything changes: a refresh in slices leaves `rows` between two moments."""
        subscriber.started = True
        if self._copy is None:
            self._copy = self.rows.copy()
        visible = None if subscriber.can is EVERYTHING else partial(self.query.visible, subscriber.can)
        offer, subscriber.offer = subscriber.offer, None
        hashes, is_shared = hashes_of(self.watch_keys), len(self.subscribers) > 1
        edition = self._moment, subscriber.can
        answer = Answer(self._copy, self.index, hashes, visible, offer, subscriber.once, is_shared, edition)
        subscriber.answering = self._hub.spawn(self._first_answer(subscriber, answer))

    async def _first_answer(self, subscriber: _Subscriber, answer: Answer) -> None:
        await self._hub.answers.send(subscriber.stream, answer)
        del answer
        self._copy = subscriber.answering = None
        if subscriber.once:
            self._unsubscribe(subscriber)
        else:
            await self._catch_up(subscriber)

    async def _catch_up(self, subscriber: _Subscriber) -> None:
        """Send what `subscriber` missed, as it is now, at the pace at which it takes it."""
        stream = subscriber.stream
        while missed := subscriber.missed:
            subscriber.missed = set()  # a key comes once in a delta: what it misses meanwhile is for the next
            keys = list(missed)
            index = self.index  # not that of the last part: a change that comes meanwhile is for the next delta
            for at in range(0, len(keys), SLICE_ROWS):
                if not await stream.more():
                    return
                part = keys[at : at + SLICE_ROWS]
                shown = {key for key in part if self._shows(subscriber.can, key)}
                changed = [(key, self.rows[key]) for key in part if key in shown]
                removed = [key for key in part if key not in shown]
                self._send(stream, self._delta(changed, removed, index, done=at + SLICE_ROWS >= len(keys)))
                await self._hub.turns.wait_turn()
        subscriber.missed = None


def _slices(rows: list[tuple[Any, Any]]) -> Iterable[list[tuple[Any, Any]]]:
    """`rows`, cut so that a chunk stays near CHUNK_BYTES and takes not long to be made."""
    part: list[tuple[Any, Any]] = []
    size = 0
    for n, (key, row) in enumerate(rows, 1):
        part.append((key, row))
        size += 100 + len(key) + bytes_of(row)
        if size >= CHUNK_BYTES or n % SLICE_ROWS == 0:
            yield part
            part, size = [], 0
    if part:
        yield part


def bytes_of(row: Any) -> int:
    """About how many bytes `row` is on the wire; what lies inside its lists and maps counts too."""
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
    """All shared watches of a server, found by query and by granule."""

    def __init__(self, store: Store, spawn: Spawn, may_see: MaySee = lambda *_: EVERYTHING) -> None:
        self.store, self.spawn, self.may_see = store, spawn, may_see
        self.turns = get_scheduler()
        self.defects = RateLimited(get("watches"), 60.0)
        self._by_query: dict[Any, SharedWatch] = {}
        self._by_watch_key: dict[str, set[SharedWatch]] = {}
        self._asking: asyncio.Task[object] | None = None  # who may see something else now
        self._is_to_ask = False
        self._until_whole: list[asyncio.Future[None]] = []
        self._of_keys = 0  # how many of these granules are of the KV table
        self.deltas = 0
        self.answers = Answers()
        self.counts = self.answers.counts

    def __len__(self) -> int:
        return len(self._by_query)

    def subscribe(
        self,
        query: Any,
        stream: ServedStream,
        can: Authorizer,
        *,
        once: bool = False,
        caller: Caller | None = None,
        offer: Offer | None = None,
    ) -> None:
        """Send to `stream` what `can` may see of the answer, and of its changes, while `caller` has these rights."""
        watch = self._by_query.get(query)
        if watch is None:
            watch = self._by_query[query] = SharedWatch(self, query)
        watch.subscribe(_Subscriber(watch, stream, can, once, caller, offer))

    def forget(self, watch: SharedWatch) -> None:
        if self._by_query.get(watch.query) is watch:
            del self._by_query[watch.query]
        self.move(watch, watch.watch_keys, ())

    def move(self, watch: SharedWatch, old: Iterable[str], new: Iterable[str]) -> None:
        for watch_key in old:
            watches = self._by_watch_key.get(watch_key)
            if watches is not None:
                watches.discard(watch)
                if not watches:
                    del self._by_watch_key[watch_key]
                    self._of_keys -= watch_key.startswith(_OF_KEYS)
        for watch_key in new:
            if watch_key not in self._by_watch_key:
                self._by_watch_key[watch_key] = set()
                self._of_keys += watch_key.startswith(_OF_KEYS)
            self._by_watch_key[watch_key].add(watch)

    async def until_whole(self) -> None:
        """Until no command is half done: nobody is shown that."""
        while self.store.is_partly:
            waiter = asyncio.get_running_loop().create_future()
            self._until_whole.append(waiter)
            await waiter

    def applied(self, touches: Iterable[Invalidations]) -> None:
        """What entries of the log touched, in their order."""
        if self._until_whole and not self.store.is_partly:
            for waiter in self._until_whole:
                if not waiter.done():
                    waiter.set_result(None)
            self._until_whole.clear()
        by_watch_key = self._by_watch_key
        if not by_watch_key:
            return
        for index, touched, keys in touches:
            for watch_key, row_key in touched:
                for watch in by_watch_key.get(watch_key, ()):
                    watch.touched(row_key, index)
            if keys and self._of_keys:
                for key in keys:
                    for watch in by_watch_key.get("kv:" + key, ()):
                        watch.touched(key, index)
                    for directory in parent_directories(key):
                        for watch in by_watch_key.get("kvdir:" + directory, ()):
                            watch.touched(key, index)

    def touch_all(self) -> None:
        """The store has become another one: every watch looks at everything again and tells what differs."""
        for watch in self._by_query.values():
            watch.touch_all()

    def permissions_changed(self) -> None:
        """Of the token of somebody who may be watching."""
        if self._by_query and not self.is_checking:
            self._asking = self.spawn(self._ask_again())
        self._is_to_ask = True

    @property
    def is_checking(self) -> bool:
        """Whether permissions have changed and some subscribers have not been checked against them yet."""
        return self._asking is not None and not self._asking.done()

    async def _ask_again(self) -> None:
        while self._is_to_ask:
            self._is_to_ask = False
            for watch in list(self._by_query.values()):
                await watch.permissions_changed()

    def end_followers(self) -> None:
        """All ask again, and so have a new index also where no row differs."""
        for watch in list(self._by_query.values()):
            watch.end_followers()


_OF_KEYS = ("kv:", "kvdir:")
