"""Fast path for reads: a GET that is byte for byte the same as an earlier one is answered from a cache, without
parsing.

A response's cache key is the complete request as it was received, so it includes the ACL token. Requests with a body,
`index`, `near` or `hash` are never cached here. If tokens may share the query's result (`cluster/caching/entries.py`)
and the route allows it, the key leaves out the `X-Consul-Token` header, and each request's token is checked against the
result.

When an idle connection (`agent/http/server/connection.py`) receives exactly the bytes of a key, the agent first asks a
server which Raft index the read must reflect, as it does for any read. The code calls this round trip a "barrier". If
the cached response is still current at that index, it is sent. Otherwise the request is served as a first read.

The response to a `?cached` request comes from one of the agent's watches on the servers. It is valid while that watch
is unchanged and connected. Such a request needs the round trip only if ACLs are enabled, to learn of changed
permissions. It is answered even if the round trip fails.
"""

import asyncio
from dataclasses import dataclass, field
from functools import partial
from operator import attrgetter
from typing import Any, Literal, Protocol

from msgspec import Struct

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.caching.entry import Entry
from rostra.agent.cluster.caching.live import Moment
from rostra.agent.cluster.caching.read_batches import BegunReads
from rostra.agent.cluster.interface import Barrier, Mode
from rostra.agent.http.protocol.parser import RequestHead
from rostra.agent.http.protocol.reply import CONNECTION_LINES, date_line, start_of_head
from rostra.agent.http.reading.reads import PlainRead
from rostra.agent.http.routing import Request, Response, Route
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.concurrency.slices import free_in_slices
from rostra.runtime.observability.metrics import Metrics
from rostra.wire.transport.scheduler import Scheduler

BYTES_MAX = 32 << 20
#: Larger bodies would crowd others out of the cache, and their cost is in writing them anyway.
BODY_BYTES_MAX = 256 << 10
#: Answers written per turn of the loop.
BATCH = 128
#: The memory of a cached response without its request, head and body.
_RESPONSE_BYTES = 400
#: With more than one, a sweep of the cache outruns the insertions.
_SWEPT_PER_INSERTION = 2
#: Stands for the index in a head that many responses share.
INDEX_MARK = b"{index}"

#: A whole request, or the parts before and after its token.
_Key = bytes | tuple[bytes, bytes]


class AllEntries(Struct, eq=False):
    """The query results from which one response was built."""

    entries: list[Entry[Any]]

    @property
    def valid(self) -> bool:
        return all(map(_IS_VALID, self.entries))


_IS_VALID = attrgetter("valid")
_Source = Entry[Any] | AllEntries | Moment


class FastRead(Struct, eq=False):
    """The condition under which the fast path may send a cached response again.

    `source` has the query results from which the response was built. It must still be valid after a check that `mode`
    selects:

    - A consistency mode: ask a server which Raft index a read in that mode must reflect.
    - "rights": check only whether ACL permissions have changed (`Results.check_permissions`).
    - None: do not contact a server.

    `plain` is set if requests for other names may skip the handler: see `first_reads.py`.
    """

    source: _Source
    mode: Mode | Literal["rights"] | None
    plain: tuple[Request, Route, PlainRead] | None = None


class FixedHead:
    """The encoded head of the response to `request`, cut where `current_headers` and the body's length belong."""

    __slots__ = ("end", "keep_alive", "middle", "start")

    def __init__(self, request: RequestHead, status: int, headers: dict[str, str]) -> None:
        self.start, _, rest = start_of_head(status, headers).partition(b"X-Consul-KnownLeader: ")
        self.middle = rest.split(b"\r\n", 2)[-1]  # the next header is X-Consul-LastContact
        self.end = CONNECTION_LINES[request.keep_alive, request.is_http_11]
        self.keep_alive = request.keep_alive


class CachedResponse:
    """An encoded HTTP response, without the headers that change. `index` replaces an `INDEX_MARK` in the head."""

    __slots__ = ("_body", "_end", "_middle", "_start", "cost", "keep_alive", "mode", "source")

    def __init__(
        self,
        source: _Source,
        mode: Mode | Literal["rights"] | None,
        head: FixedHead,
        body: bytes,
        request_bytes: int,
        index: int = 0,
    ) -> None:
        self.source = source
        self.mode = mode
        self.keep_alive = head.keep_alive
        self._start = head.start.replace(INDEX_MARK, b"%d" % index)
        self._middle = head.middle
        self._end = b"Content-Length: %d\r\n%b\r\n" % (len(body), head.end)
        self._body = body
        self.cost = request_bytes + len(head.start) + len(head.middle) + len(body) + _RESPONSE_BYTES

    def encode(self, current: tuple[bytes, bytes]) -> bytes:
        """Return the bytes that the normal path would send. `current` is from `current_headers`."""
        leader, date = current
        return b"".join((self._start, leader, self._middle, date, self._end, self._body))


class _WithoutLeaderStatus(CachedResponse):
    """The cached response of a route that has no consistency headers."""

    __slots__ = ()

    def encode(self, current: tuple[bytes, bytes]) -> bytes:
        return super().encode((b"", current[1]))


def _split_token(request: bytes) -> tuple[tuple[bytes, bytes], bytes]:
    """Return the request's key for shared responses, and its token. The token is empty if there is no such header."""
    before, _, rest = request.partition(b"\r\nX-Consul-Token: ")
    token, _, after = rest.partition(b"\r\n")
    return (before, after), token


def current_headers(barrier: Barrier) -> tuple[bytes, bytes]:
    """Return the header lines that change: the leader's status, and the date."""
    known = b"true" if barrier.known_leader else b"false"
    return b"X-Consul-KnownLeader: %s\r\nX-Consul-LastContact: %d\r\n" % (known, barrier.last_contact_ms), date_line()


class FastPathConnection(Protocol):
    """The part of a connection that the fast path uses."""

    client: str  # its address, "" for one on this host
    scheduler: Scheduler
    begun_reads: BegunReads

    def fast_path_respond(self, data: bytes, keep_alive: bool) -> None: ...

    def fast_path_read_again(self, request: bytes) -> None: ...

    def fast_path_decline(self, request: bytes) -> None: ...


@dataclass(eq=False, repr=False)
class FastReads:
    """The fast path's response cache, which is limited in size.

    It also queues the requests that have a cached response, until a server confirms that the response is still current.
    """

    _results: Results
    _metrics: Metrics
    _unswept: list[_Key] = field(default_factory=list, init=False)
    enabled: bool = True
    answers: LimitedMap[_Key, CachedResponse] = field(default_factory=lambda: LimitedMap(BYTES_MAX, attrgetter("cost")))
    _waiting: dict[str | None, list[tuple[FastPathConnection, bytes, CachedResponse]]] = field(default_factory=dict)
    _asked: set[asyncio.Future[Barrier]] = field(default_factory=set)

    def remember(self, request: RequestHead, response: Response) -> None:
        """Cache the response to `request`, which must be one complete GET without a body."""
        if self.enabled:
            read: FastRead = response.fast_path
            head = FixedHead(request, response.status, response.headers)
            cached = CachedResponse if "X-Consul-KnownLeader" in response.headers else _WithoutLeaderStatus
            answer = cached(read.source, read.mode, head, response.body, len(request.raw))
            self.store(request.raw, answer, is_shareable=response.is_shareable)

    def store(self, request: bytes, answer: CachedResponse, *, is_shareable: bool) -> None:
        self._sweep_some()
        shared_key, token = _split_token(request)
        is_shared = token and is_shareable and isinstance(answer.source, Entry) and answer.source.requires
        self.answers[shared_key if is_shared else request] = answer

    def _sweep_some(self) -> None:
        """Test the next few responses, and drop the invalid ones, which keep their query results alive.

        Responses from watches are skipped: they hold no result, and testing one would keep its watch from expiring.
        """
        if not self._unswept:
            self._unswept = list(dict.keys(self.answers))  # in any order, which is much faster
        for key in self._unswept[-_SWEPT_PER_INSERTION:]:
            answer = self.answers.get(key)
            if answer is not None and answer.mode not in ("rights", None) and not answer.source.valid:
                del self.answers[key]
        del self._unswept[-_SWEPT_PER_INSERTION:]

    def clear(self) -> None:
        free_in_slices(self.answers)
        self.answers = LimitedMap(self.answers.limit, attrgetter("cost"))
        self._unswept = []

    def begin(self, connection: FastPathConnection, request: bytes) -> bool:
        """Take over `request` if it has a cached response, and return whether it has one.

        Unless the barrier is known at once, the request waits for a server. Requests from the same event loop iteration
        and with the same consistency mode share one round trip.
        """
        answer = self.answers.get(request)
        if answer is None or not answer.source.valid:
            answer = self._find_shared(request)
            if answer is None:
                return False
        mode = answer.mode
        if mode is not None and mode != "rights" and (barrier := self._results.servers.barrier_now(mode)) is not None:
            connection.fast_path_respond(answer.encode(current_headers(barrier)), answer.keep_alive)
            self._metrics.count("http.hot")
            return True
        batch = self._waiting.get(answer.mode)
        if batch is None:
            batch = self._waiting[answer.mode] = []
            asyncio.get_running_loop().call_soon(self._ask, answer.mode)
        batch.append((connection, request, answer))
        return True

    def _find_shared(self, request: bytes) -> CachedResponse | None:
        """Return a valid response to the same request by any token, if this request's token may read its result."""
        key, token = _split_token(request)
        answer = self.answers.get(key)
        if answer is None or not token or not isinstance(result := answer.source, Entry) or not result.valid:
            return None
        return answer if self._results.may_use(result, token.decode(errors="replace")) else None

    def _ask(self, mode: Mode | Literal["rights"] | None) -> None:
        if mode is None:
            self._write_some(self._results.last_barrier, self._waiting.pop(mode))
            return
        asked = asyncio.ensure_future(
            self._check_permissions() if mode == "rights" else self._results.servers.barrier(mode)
        )
        self._asked.add(asked)
        asked.add_done_callback(partial(self._answer, self._waiting.pop(mode)))

    async def _check_permissions(self) -> Barrier:
        await self._results.check_permissions()
        return self._results.last_barrier

    def _answer(
        self, batch: list[tuple[FastPathConnection, bytes, CachedResponse]], asked: asyncio.Future[Barrier]
    ) -> None:
        self._asked.discard(asked)
        # If the barrier failed, or `close` cancelled it, the normal path retries the request and reports any error.
        has_failed = asked.cancelled() or asked.exception() is not None or asked.result().is_behind
        self._write_some(None if has_failed else asked.result(), batch)

    def _write_some(
        self, barrier: Barrier | None, batch: list[tuple[FastPathConnection, bytes, CachedResponse]]
    ) -> None:
        self._write(barrier, batch[:BATCH])
        if len(batch) > BATCH:
            asyncio.get_running_loop().call_soon(self._write_some, barrier, batch[BATCH:])

    def _write(self, barrier: Barrier | None, batch: list[tuple[FastPathConnection, bytes, CachedResponse]]) -> None:
        current = (b"", b"") if barrier is None else current_headers(barrier)
        written = 0
        for connection, request, answer in batch:
            if barrier is None:
                connection.fast_path_decline(request)
            elif answer.source.valid:
                connection.fast_path_respond(answer.encode(current), answer.keep_alive)
                written += 1
            else:
                connection.fast_path_read_again(request)
        if written:
            self._metrics.count("http.hot", written)

    async def close(self) -> None:
        for asked in list(self._asked):
            asked.cancel()
        await asyncio.gather(*self._asked, return_exceptions=True)
