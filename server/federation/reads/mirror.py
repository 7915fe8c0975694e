"""A mirror: one server's copy of a watch of another datacenter, which it serves to any number of subscribers.

The mirror subscribes *upstream*: to the other site, or to the mirror of the neighbour that this site has chosen to hold
its watches. Both look the same, and resume as an agent's watch does (`wire/reads/resume.py`). While there is no
upstream, agents stay subscribed and are told the age of their rows.

An update is passed on once it is complete and valid. Anything else that changes the rows, such as a reconnect, ends the
subscribers' streams, and they resume with the differences. So does a subscriber that falls behind.
"""

import asyncio
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from itertools import chain

from rostra.runtime.concurrency.backoff import Backoff
from rostra.runtime.concurrency.slices import in_slices
from rostra.runtime.concurrency.tasks import on_failure
from rostra.server.federation.reads.last_known import LastKnown
from rostra.server.federation.reads.remote_query import RemoteQueries, RemoteQuery, RemoteResult, as_error
from rostra.server.federation.reads.remote_rows import RESULT_BYTES_MAX, RowChecker
from rostra.server.federation.requests.router import Router
from rostra.server.node.forwarding import Spawn
from rostra.server.node.server_node import ServerNode
from rostra.server.node.watch_queue import Answer, Offer
from rostra.server.node.watches import LAG_CHUNKS, SLICE_SUBSCRIBERS, delta_chunks
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied, NoLeader, RostraError, Timeout, TooLarge
from rostra.wire.reads.remote_reads import MISSING, PROBLEM_CHARS_MAX, STATUS, Status, read_status
from rostra.wire.reads.resume import Held
from rostra.wire.rpc import DONE, FULL, HIDES, RESUMED, Chunk, Lost, RpcClient, ServedStream, Stream
from rostra.wire.transport.scheduler import get_scheduler

#: The limit on the size of all mirrors of one link at one server.
BYTES_MAX = 128 << 20
#: How long a mirror waits for each chunk of a result. It is above the other site's wait for `min_index`.
SILENT_S = 10.0
#: How long a subscriber waits for a current mirror to reach the index that the subscriber has already seen.
CATCH_UP_S = 3.0
#: How long a mirror outlives its last subscriber, who may be resuming.
LINGER_S = 5.0
#: How often a current result is dated again.
CONFIRM_MS = 60_000
#: How often the other servers are asked for a missing result.
RECALL_S = 2.0
#: The limit on the chunks that wait for the end of a subscriber's initial result.
BACKLOG_CHUNKS = 1024
_RESUME = "the watch was interrupted: retry the request"


@dataclass(frozen=True, slots=True, eq=False)
class MirrorContext:
    """The parts that all mirrors of a server share. `recall` returns the site's last known result."""

    node: ServerNode
    router: Router
    queries: RemoteQueries
    last_known: LastKnown
    recall: Callable[[RemoteQuery], Awaitable[RemoteResult | None]]
    spawn: Spawn
    size_bytes: Counter[str] = field(default_factory=Counter)  # of all mirrors, by datacenter


@dataclass(slots=True, eq=False)
class Subscriber:
    """An agent's or a neighbour's subscription. `caller` has its own token, which may be a local one."""

    stream: ServedStream
    caller: Caller
    was_known: bool
    min_index: int
    offer: Offer | None
    is_neighbour: bool
    since: float  # when it began to wait for a current mirror
    answering: asyncio.Task[object] | None = None  # sends the initial result
    backlog: list[bytes] | None = None  # set meanwhile
    is_started: bool = False
    is_told_missing: bool = False
    is_index_forwarded: bool = False  # see `Mirror._forward_index`


class Mirror:
    """The rows of one `RemoteQuery`, and its subscribers. Its owner calls `review` regularly."""

    def __init__(self, context: MirrorContext, asked: RemoteQuery) -> None:
        self._context = context
        self._node = context.node
        self.asked = asked
        self.subscribers: dict[Subscriber, None] = {}
        self.is_closed = False
        #: The upstream connection, while the mirror uses it or waits to retry it.
        self.client: RpcClient | None = None
        self._result: RemoteResult | None = None
        self._is_current = False
        self._problem = ""  # why there is no upstream; empty until an attempt has failed
        self._leaderless_ms: int | None = None  # the Unix time since which the other site's server has had no leader
        self._held = Held()
        self._seen = 0
        self._sizes: dict[object, int] = {}  # of the rows in `_held`
        self._counted_bytes = 0
        self._copy: dict[object, object] | None = None  # of the rows, shared by initial results
        self._edition = object()
        self._neighbours = 0
        self._task: asyncio.Task[object] | None = None
        self._left_at = self._started_at = self._node.clock()

    # -- subscribers ------------------------------------------------------------------------------------------

    def subscribe(self, subscriber: Subscriber) -> None:
        self.subscribers[subscriber] = None
        self._neighbours += subscriber.is_neighbour
        subscriber.stream.on_cancel = lambda: self._unsubscribe(subscriber)
        # A neighbour's subscription is never handed off again, so mirrors cannot subscribe to each other in a cycle.
        if self._task is None or (subscriber.is_neighbour and self.client is not self._route()):
            self._restart()
        self._start(subscriber)

    def _unsubscribe(self, subscriber: Subscriber, error: RostraError | None = None) -> None:
        if subscriber not in self.subscribers:
            return
        del self.subscribers[subscriber]
        self._neighbours -= subscriber.is_neighbour
        self._left_at = self._node.clock()
        if subscriber.answering is not None:
            subscriber.answering.cancel()
        if error is not None:
            subscriber.stream.fail(error)

    def check_token(self, subscriber: Subscriber) -> bool:
        """End a subscription if its token was blocked or deleted at this site. Return True if it continues."""
        queries = self._context.queries
        result = self._result
        was_known = subscriber.was_known or (not self._is_current and result is not None and result.was_known)
        try:
            queries.check(subscriber.caller, was_known)
            is_known = subscriber.was_known or queries.knows(subscriber.caller)
            asked = self.asked
            if subscriber.caller.token != asked.caller.token:  # a local token, for which the site's DNS token may stand
                wanted = queries.dns_token.secret_for(subscriber.caller, asked.datacenter, asked.query.kind)
                if wanted != asked.caller.token:
                    raise NoLeader(_RESUME)
        except (Denied, NoLeader) as e:  # NoLeader: no token can be checked at the moment, so the subscriber retries
            self._unsubscribe(subscriber, e)
            return False
        if is_known and not subscriber.was_known:  # it has been replicated meanwhile
            subscriber.was_known = True
            if result is not None and self.asked.caller.token:
                result.was_known = True
        return True

    def _start(self, subscriber: Subscriber) -> None:
        """Send the initial result if there is a suitable one. Otherwise the subscriber goes on waiting."""
        result = self._result
        stream = subscriber.stream
        if not self._is_current and (not self._problem or subscriber.is_neighbour):
            return
        if subscriber.is_started or subscriber not in self.subscribers or not self.check_token(subscriber):
            return
        if result is None or result.index < subscriber.min_index:
            if not self._is_current and not subscriber.is_told_missing:
                subscriber.is_told_missing = True
                stream.send(Status(known_leader=False, problem=self._problem).packed(MISSING))
            return
        if self._copy is None:
            self._copy = result.rows.copy()
        result.was_known |= subscriber.was_known and bool(self.asked.caller.token)
        offer = subscriber.offer
        subscriber.offer = None
        subscriber.is_started = True
        subscriber.backlog = []
        is_shared = len(self.subscribers) > 1
        answer = Answer(self._copy, result.index, (), None, offer, False, is_shared, self._edition, result.hides)
        stream.send(self._status())
        subscriber.answering = self._context.spawn(self._answer(subscriber, answer))
        on_failure(subscriber.answering, lambda: self._unsubscribe(subscriber, NoLeader(_RESUME)))

    async def _answer(self, subscriber: Subscriber, answer: Answer) -> None:
        await self._node.watches.answers.send(subscriber.stream, answer)
        backlog = subscriber.backlog or []
        subscriber.backlog = None
        subscriber.answering = None
        self._copy = None
        for chunk in backlog:
            subscriber.stream.send(chunk)

    def _status(self) -> bytes:
        assert self._result is not None
        status = Status() if self._is_current else self._result.last_known(self._node.wall_ms(), self._problem)
        if self._is_current and self._leaderless_ms is not None:
            status = Status(known_leader=False, last_contact_ms=max(1, self._node.wall_ms() - self._leaderless_ms))
        return status.packed(0, self._result.index)

    async def _publish(self, chunks: list[bytes]) -> None:
        """Send chunks to the subscribers that have the previous rows, and start those that can start now."""
        subscribers = [(one, one.is_started) for one in self.subscribers]
        try:
            while subscribers:
                for _ in range(min(SLICE_SUBSCRIBERS, len(subscribers))):
                    self._deliver(*subscribers.pop(), chunks)
                if subscribers:
                    await get_scheduler().wait_turn()
        finally:
            for subscriber, was_started in subscribers:  # cancelled by a restart; none may miss an update
                self._deliver(subscriber, was_started, chunks)

    def _deliver(self, subscriber: Subscriber, was_started: bool, chunks: list[bytes]) -> None:
        if was_started and subscriber.caller.token and not self.check_token(subscriber):
            return
        backlog = subscriber.backlog
        if not was_started:
            self._start(subscriber)
        elif len(backlog or ()) > BACKLOG_CHUNKS or subscriber.stream.credit <= -LAG_CHUNKS:
            self._unsubscribe(subscriber, NoLeader(_RESUME))
        elif backlog is not None:
            backlog += chunks
        else:
            for chunk in chunks:
                subscriber.stream.send(chunk)

    # -- the owner --------------------------------------------------------------------------------------------

    def review(self) -> None:
        """Close the mirror if it is unused. Otherwise move it to the chosen upstream, and enforce its time limits."""
        now = self._node.clock()
        result = self._result
        if not self.subscribers and now - self._left_at > LINGER_S:
            self.close(NoLeader(_RESUME))
            return
        if self.client is not self._route() or (not result and not self.client and now - self._started_at > RECALL_S):
            self._restart()
        if result is None or not self._is_current:
            return
        if self._leaderless_ms is None and self._node.wall_ms() - result.confirmed_ms > CONFIRM_MS:
            self._confirm(result)
        for subscriber in [one for one in self.subscribers if not one.is_started and now - one.since > CATCH_UP_S]:
            if not subscriber.is_index_forwarded:
                self._forward_index(subscriber)
                continue
            behind = f"the watch is at index {result.index}, {subscriber.min_index} was asked for"
            self._unsubscribe(subscriber, Timeout(behind))

    def _forward_index(self, subscriber: Subscriber) -> None:
        """Subscribe upstream again with the index that a subscriber has seen, because the upstream server may lag.

        That server responds once it has caught up. The subscriber is told to forget its index only if the other site
        confirms an older state.
        """
        subscriber.is_index_forwarded = True
        subscriber.since = self._node.clock() + SILENT_S
        if subscriber.min_index > self._seen:
            self._seen = subscriber.min_index
            self._restart()

    def close(self, error: RostraError) -> None:
        """End the mirror, and the streams of its subscribers with `error`."""
        self.is_closed = True
        if self._task is not None and self._task is not asyncio.current_task():
            self._task.cancel()
        for subscriber in list(self.subscribers):
            self._unsubscribe(subscriber, error)
        if isinstance(error, Denied):
            self._context.last_known.forget(self.asked)
        elif self._is_current and self._result is not None:
            self._confirm(self._result, is_final=True)
        self._count(0)

    def _confirm(self, result: RemoteResult, *, is_final: bool = False, ago_s: float = 0.0) -> None:
        heard_ms = self._node.wall_ms() - int(ago_s * 1000)
        result.confirmed_ms = max(result.confirmed_ms, heard_ms if self._leaderless_ms is None else self._leaderless_ms)
        self._context.last_known.put(self.asked, result, is_final=is_final)

    def _count(self, size_bytes: int) -> None:
        """Set this mirror's share of the link's memory. Raises TooLarge if it grows beyond the limit."""
        datacenter = self.asked.datacenter
        of_links = self._context.size_bytes
        growth = size_bytes - self._counted_bytes
        if growth > 0 and of_links[datacenter] + growth > BYTES_MAX:
            raise TooLarge(f"the watches of datacenter {datacenter} hold {BYTES_MAX >> 20} MiB, which is the limit")
        of_links[datacenter] += growth
        self._counted_bytes = size_bytes

    # -- upstream ---------------------------------------------------------------------------------------------

    def _route(self) -> RpcClient | None:
        return self._context.router.route_now(self.asked.datacenter, may_hand_off=not self._neighbours, shared=True)

    def _restart(self) -> None:
        previous = self._task
        self.client = self._route()
        self._started_at = self._node.clock()
        if previous is not None:
            previous.cancel()
        self._task = self._context.spawn(self._run())

    async def _run(self) -> None:
        try:
            await self._follow()
        except Exception as e:
            self.close(as_error(e))

    async def _follow(self) -> None:
        """Keep a subscription upstream. Return when there is no route; `review` then starts again."""
        router = self._context.router
        delays = Backoff(0.05, 5.0)
        last = self.client
        problem = ""
        while (client := self._route()) is not None:
            self.client = last = client
            offer = await self._held.offer()
            stream = self.asked.send(
                client, "watch", self._seen, offer, self._context.last_known.site_index(self.asked)
            )
            began = self._node.clock()
            previous_result = self._result
            try:
                await self._receive(stream)
            except Timeout as e:  # the other site has confirmed an older state, as after a recovery
                self._seen = 0
                problem = e.message
            except TimeoutError:
                problem = f"datacenter {self.asked.datacenter} did not respond to a watch in time"
            except Lost:
                problem = router.unreachable(router.link(self.asked.datacenter)).message
            except NoLeader as e:
                problem = e.message
            finally:
                stream.close()
            was_working = self._result is not previous_result and self._node.clock() - began > 1.0
            if self._is_current and was_working and self._route() is not None:
                delays.reset()  # such as a change of permissions: try once before anyone is told
                continue
            await self._lose(problem, client.silent_s)
            if self._route() is not None:
                await asyncio.sleep(delays.next_s())
        self.client = None
        await self._lose(router.unreachable(router.link(self.asked.datacenter)).message, last.silent_s if last else 0)

    async def _lose(self, problem: str, ago_s: float) -> None:
        """Serve the last known rows from now on. The upstream was last heard `ago_s` seconds ago."""
        was_current, self._is_current = self._is_current, False
        if self._result is None:
            self._result = await self._context.recall(self.asked)
            if self._result is not None:
                self._count(max(self._counted_bytes, self._result.size_bytes))
                self._seen = max(self._seen, self._result.index)
        elif was_current:
            self._confirm(self._result, is_final=True, ago_s=ago_s)
        self._problem = problem[:PROBLEM_CHARS_MAX] or _RESUME
        if was_current:  # the other site may have accepted a token that was deleted here
            for subscriber in [one for one in self.subscribers if one.caller.token and not one.was_known]:
                self.check_token(subscriber)
        try:
            await self._publish([self._status()] if was_current else [])
        finally:
            for neighbour in [one for one in self.subscribers if one.is_neighbour]:  # it may have another route
                self._unsubscribe(neighbour, NoLeader(self._problem))

    async def _receive(self, stream: Stream) -> None:
        """Apply the results and updates of one subscription, until it raises."""
        checker = RowChecker(self.asked.datacenter, self.asked.query)
        has_result = False
        leaderless_ms = None
        update: _Update | None = None
        while True:
            async with asyncio.timeout(None if has_result and update is None else SILENT_S):
                checker.check_head(chunk := await stream.next())
            if chunk.flags & STATUS:
                status = read_status(chunk, self.asked.datacenter)
                if status.age_ms is not None or chunk.flags & MISSING:  # the neighbour has lost its upstream
                    await self._lose(status.problem, (status.age_ms or 0) / 1000)
                    raise NoLeader(self._problem)
                leaderless_ms = None if status.known_leader else self._node.wall_ms() - status.last_contact_ms
                if has_result:
                    await self._set_leaderless(leaderless_ms)
                continue
            if bool(chunk.flags & FULL) != (update is None and not has_result):
                raise checker.malformed("a watch has exactly one initial result, at its start")
            sizes = await checker.sizes(chunk, is_first=update is None)
            update = update or _Update()
            self._count(checker.size_bytes + (self._result.size_bytes if self._result is not None else 0))
            try:
                self._take(chunk, sizes, update)
            except LookupError, TypeError:
                raise checker.malformed("it removes a row that was not offered") from None
            if chunk.flags & DONE:
                self._seen = max(self._seen, chunk.index)
                await self._set_leaderless(leaderless_ms)
                await (self._change(update, checker) if has_result else self._replace(update, chunk, checker))
                has_result = True
                update = None
            await get_scheduler().wait_turn()

    async def _set_leaderless(self, since_ms: int | None) -> None:
        if since_ms != self._leaderless_ms:
            self._leaderless_ms = since_ms
            if self._is_current:
                await self._publish([self._status()])

    def _take(self, chunk: Chunk, sizes: dict[object, int], update: _Update) -> None:
        if chunk.flags & FULL and not chunk.flags & RESUMED:
            self._sizes.clear()
        update.sizes |= sizes
        if (taken := self._held.take(chunk)) is not None:
            update.growth_bytes += sum(size - self._sizes.get(key, 0) for key, size in update.sizes.items())
            self._sizes |= update.sizes
            update.sizes.clear()
            update.rows.update(taken.rows)
            update.removed += taken.removed

    async def _replace(self, update: _Update, last: Chunk, checker: RowChecker) -> None:
        """Adopt the initial result of a subscription."""
        old = self._result
        hides = bool(last.flags & HIDES)
        was_current = self._is_current
        self._sizes = {key: self._sizes[key] for key in update.rows}
        was_known = self.asked.is_known or (old is not None and old.was_known)
        result = RemoteResult(update.rows, self._seen, hides, sum(self._sizes.values()), 0, was_known)
        self._result = result
        self._is_current = True
        self._problem = ""
        self._changed(result, checker)
        for subscriber in list(self.subscribers):
            subscriber.since = self._node.clock()
            if old is None or not subscriber.is_started:
                continue
            if result.index < old.index:  # Timeout makes the subscriber forget the index that it has seen
                self._unsubscribe(subscriber, Timeout(f"the index of {self.asked.datacenter} has gone back"))
        if old is not None and (old.index, old.hides, old.rows) != (result.index, hides, result.rows):
            for subscriber in [one for one in self.subscribers if one.is_started]:
                self._unsubscribe(subscriber, NoLeader(_RESUME))
        await self._publish([] if was_current else [self._status()])

    async def _change(self, update: _Update, checker: RowChecker) -> None:
        """Apply and publish an update."""
        result = self._result
        assert result is not None
        removed = [key for key in dict.fromkeys(update.removed) if key not in update.rows]
        index = self._seen
        chunks: list[bytes] = []
        left = len(update.rows) + len(removed)
        # Encode first: a restart may cancel this task, and subscribers must get every change of `result`.
        async for part in in_slices(chain(update.rows, removed)):
            left -= len(part)
            changed = [(key, update.rows[key]) for key in part if key in update.rows]
            chunks += delta_chunks(changed, [key for key in part if key not in update.rows], index, (), done=not left)
        for key in removed:
            result.rows.pop(key, None)
            update.growth_bytes -= self._sizes.pop(key, 0)
        result.rows.update(update.rows)
        result.index = index
        result.validator = b""
        result.size_bytes = max(0, result.size_bytes + update.growth_bytes)
        self._changed(result, checker)
        await self._publish(chunks)

    def _changed(self, result: RemoteResult, checker: RowChecker) -> None:
        self._copy = None
        self._edition = object()
        if result.size_bytes > RESULT_BYTES_MAX:
            raise checker.too_large()
        self._count(result.size_bytes)
        self._confirm(result)


@dataclass(slots=True)
class _Update:
    """An initial result or an update, while its chunks arrive."""

    rows: dict[object, object] = field(default_factory=dict)
    removed: list[object] = field(default_factory=list)
    sizes: dict[object, int] = field(default_factory=dict)  # of the rows that `Held` has not passed on yet
    growth_bytes: int = 0
