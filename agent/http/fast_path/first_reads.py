"""Fast path for first reads: a plain read (`PlainRead`) goes from its connection to the batch of reads and back.

A request without its key or name is a *form*. Once the normal path has served a plain read, a request of the same form
needs no parsing, routing or handler: only its query differs.

This module responds only with a small, current and complete result. In any other case, it hands the request to the
normal path together with the read that it has begun, so that no request reads twice or waits twice.
"""

import re
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from rostra.agent.cluster.caching.entry import Entry
from rostra.agent.cluster.caching.read_batches import Reading
from rostra.agent.cluster.contact import Phase
from rostra.agent.cluster.interface import Barrier, Mode
from rostra.agent.context import Agent
from rostra.agent.http.consul_api import with_current_fields
from rostra.agent.http.fast_path.fast_reads import (
    INDEX_MARK,
    CachedResponse,
    FastPathConnection,
    FastReads,
    FixedHead,
    current_headers,
)
from rostra.agent.http.fast_path.fast_writes import KEY_BYTES_MAX, PLAIN_KEY
from rostra.agent.http.protocol.compression import BYTES_MIN as COMPRESSED_BYTES_MIN
from rostra.agent.http.protocol.parser import RequestHead
from rostra.agent.http.reading.read_headers import anonymous, consistency_headers
from rostra.agent.http.reading.read_options import read_options
from rostra.agent.http.reading.reads import PlainRead, rows_response
from rostra.agent.http.routing import Request, Route
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.observability.metrics import Histogram
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.transaction import UnfilteredQuery

#: The number of remembered forms, each at most one piece of the parser long. The oldest are evicted.
FORMS_MAX = 2048
#: Further reads take the normal path, which forgets a read when its client disconnects.
WAITING_MAX = 4096
#: The parameters that need nothing from the normal path. `?consistent` does: see `agent/http/blocking/lock_clients.py`.
_PARAMETERS = frozenset(("dc", "node-meta", "passing", "raw", "recurse", "stale", "tag", "token", "wait"))


@dataclass(slots=True, eq=False, repr=False)
class _Form:
    """The outcome of parsing, routing and handling a request, as far as it is the same for every name."""

    route: Route
    plain: PlainRead
    mode: Mode
    token: str
    own_token: str
    head: FixedHead
    head_if_empty: FixedHead
    durations: Histogram  # in ms


@dataclass(slots=True, eq=False, repr=False)
class _Read:
    connection: FastPathConnection
    request: bytes
    form: _Form
    name: str
    query: Query[object]
    began: float


class FirstReads:
    """The known forms and the reads in flight. `histogram` returns the durations of a route."""

    def __init__(
        self, agent: Agent, routes: list[Route], cache: FastReads, histogram: Callable[[str], Histogram]
    ) -> None:
        self._agent = agent
        self._offline = agent.offline if agent.offline and agent.offline.is_enabled else None
        self._cache = cache
        self._histogram = histogram
        paths = "|".join(re.escape(route.path.partition("{")[0]) for route in routes if route.shares_responses)
        self._request_line = re.compile(b"GET (%b)(%b)(?=[ ?])" % (paths.encode(), PLAIN_KEY.pattern))
        self._forms = LimitedMap[tuple[bytes, bytes], _Form](FORMS_MAX)  # by the bytes before and after the name
        self._waiting: dict[_Read, Reading | None] = {}  # None until the read has had its turn
        self._blocked: tuple[bytes, ...] = ()
        self._headers: dict[str, str] = {}

    def follow(self, blocked_paths: tuple[str, ...], headers: dict[str, str]) -> None:
        """Take `http_config.block_endpoints`, and the headers of every response. Then call `clear`."""
        self._blocked = tuple(f"GET {path}".encode() for path in blocked_paths)
        self._headers = headers

    def clear(self) -> None:
        """Forget all forms, and hand the reads in flight to the normal path."""
        self._forms.clear()
        for read in list(self._waiting):
            self._hand_over(read)

    def remember(self, head: RequestHead, request: Request, route: Route, plain: PlainRead) -> None:
        """Remember the form of a request whose response the fast path may cache."""
        line = self._request_line.match(head.raw, 0, KEY_BYTES_MAX)
        if line is None or not self._cache.enabled or (key := (line[1], head.raw[line.end() :])) in self._forms:
            return
        is_unique = "traceparent" in request.headers
        if not is_unique and not request.ignored and _PARAMETERS.issuperset(request.query.names()):
            self._forms[key] = self._new_form(head, request, route, plain)

    def _new_form(self, head: RequestHead, request: Request, route: Route, plain: PlainRead) -> _Form:
        mode = read_options(request, self._agent).mode
        headers = consistency_headers(mode, 0, Barrier(0, True, 0))
        headers["X-Consul-Index"] = INDEX_MARK.decode()
        if not isinstance(request.last_query, UnfilteredQuery):
            headers |= anonymous(request, self._agent)

        def fixed(rows: int) -> FixedHead:
            response = rows_response(b"", rows, plain.missing, plain.headers)
            return FixedHead(head, response.status, headers | response.headers | self._headers)

        durations = self._histogram(f"GET {route.path}")
        return _Form(route, plain, mode, request.token, request.own_token, fixed(1), fixed(0), durations)

    def begin(self, connection: FastPathConnection, request: bytes) -> bool:
        """Take over `request` if its form is known, and return whether it was taken."""
        line = self._request_line.match(request, 0, KEY_BYTES_MAX)
        if line is None or (form := self._forms.get((line[1], request[line.end() :]))) is None:
            return False
        if request.startswith(self._blocked) or len(self._waiting) >= WAITING_MAX:
            return False
        if self._offline is not None:
            outage = self._offline.outage
            if outage.phase >= Phase.OUTAGE or outage.has_unsynced_changes:
                return False
            self._offline.tokens.note_presented(form.own_token)
        name = line[2].decode()
        read = _Read(connection, request, form, name, form.plain.query_for(name), time.perf_counter())
        self._waiting[read] = None
        if connection.scheduler.begin():
            self._send(read)
        else:  # writes go first under load
            connection.scheduler.queue(partial(self._send, read), of_many=True)
        return True

    def _send(self, read: _Read) -> None:
        if read not in self._waiting:
            return
        reading = self._agent.results.begin_unless_cached(read.query, read.form.mode, read.form.token)
        if reading is None:
            self._hand_over(read)
        else:
            self._waiting[read] = reading
            reading.add_done_callback(partial(self._finish, read))

    def _finish(self, read: _Read, reading: Reading) -> None:
        try:
            if not reading.cancelled() and reading.exception() is None and read in self._waiting:
                entry, barrier = reading.result()
                if entry is not None and (response := self._render(read, entry)) is not None:
                    self._respond(read, response, entry, barrier)
        finally:
            if read in self._waiting:
                self._hand_over(read)

    def _render(self, read: _Read, entry: Entry[Any]) -> CachedResponse | None:
        """Return the response, or None if it is large or needs other headers than those of its form."""
        form = read.form
        plain = form.plain
        rendered = None if entry.hides else entry.render_if_small(plain.view, COMPRESSED_BYTES_MIN)
        if rendered is None:
            return None
        body = with_current_fields(rendered.body, form.route, self._agent)
        if len(body) >= COMPRESSED_BYTES_MIN or (plain.headers_for is not None and plain.headers_for(body)):
            return None
        if not rendered.count and plain.missing is not None:
            body = plain.missing.encode()
            if plain.on_missing is not None:
                plain.on_missing(read.name, entry.index)
        head = form.head if rendered.count else form.head_if_empty
        return CachedResponse(entry, form.mode, head, body, len(read.request), entry.index)

    def _respond(self, read: _Read, response: CachedResponse, entry: Entry[Any], barrier: Barrier) -> None:
        form = read.form
        del self._waiting[read]
        read.connection.fast_path_respond(response.encode(current_headers(barrier)), response.keep_alive)
        form.durations.add((time.perf_counter() - read.began) * 1000.0)
        self._agent.results.last_barrier = barrier
        if entry.is_settled:
            self._cache.store(read.request, response, is_shareable=bool(form.own_token))
        if self._offline is not None:
            self._offline.reads.note(read.query, form.token, entry)

    def _hand_over(self, read: _Read) -> None:
        if (reading := self._waiting.pop(read)) is not None:
            read.connection.begun_reads[read.query, read.form.mode, read.form.token] = reading
        read.connection.fast_path_decline(read.request)
