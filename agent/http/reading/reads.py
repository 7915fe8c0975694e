"""`Reads`, through which a handler reads the cluster state, and which records what the response depends on.

A handler finds it in `request.reads`. From the record, `agent/http/blocking/driver.py` derives the index, the headers,
the watches of a blocking query, and whether the response may be sent again. The driver may run a handler several times
for one request, so a handler that reads must have no side effects.
"""

import asyncio
import sys
from collections.abc import Callable, Sequence
from typing import Any

from msgspec import Struct
from msgspec.structs import replace

from rostra.agent.cluster.caching.entry import Entry
from rostra.agent.cluster.caching.live import Live
from rostra.agent.cluster.caching.row_set import Rendered, Rendering, RowSet
from rostra.agent.cluster.interface import Barrier, Mode
from rostra.agent.context import Agent
from rostra.agent.http.reading.explain import explained, with_source
from rostra.agent.http.reading.read_options import ReadOptions, age_s_max, compile_filter, read_options
from rostra.agent.http.reading.sources import Dependency, Result, Role, Source, Stage, choose_watch, reuse_earlier
from rostra.agent.http.routing import JSON_TYPE, Request, Response, Route, text_response
from rostra.agent.views.api_json import filtered
from rostra.agent.views.near import OF_NODES, OWN_NODE, Nearness, apart, nearest_first, nearness, pieces_in
from rostra.runtime.parsing.filter import conditions
from rostra.server.state.engine.protocols import Query

_NARROWING = frozenset(("explain", "filter", "near", "peer"))


class PlainRead(Struct, eq=False):
    """The way from the key or name at the end of a path to the response. Pass it to `Reads.answer_plain`.

    If the route `shares_responses`, later requests for other names skip the handler
    (`agent/http/fast_path/first_reads.py`). So unless a request blocks, the handler must use the name for nothing else,
    and must return the response unchanged.
    """

    query_for: Callable[[str], Query[object]]
    view: Rendering  # its `join` must return a small body at once
    missing: str | None = None  # if given, an empty result is a 404 with this text
    headers: dict[str, str] | None = None
    headers_for: Callable[[bytes], dict[str, str]] | None = None  # returns the headers that depend on the body
    on_missing: Callable[[str, int], None] | None = None  # gets the name and index of a 404, unless the request blocks


class Reads:
    """The reads of one run of a handler."""

    #: The highest index that the response may report.
    index_max = sys.maxsize
    #: An index that the handler has computed by its own rule. It has no order: a request waits while it is equal.
    own_index: int | None = None
    #: The part of the body whose change ends a blocking query; None for the whole body.
    content: object = None
    #: The response of `answer`, if it has only that query's rows.
    plain_response: Response | None = None
    #: The declaration that `answer_plain` was given.
    plain: PlainRead | None = None
    has_untracked_input = False
    _is_public = False
    _stage = Stage(is_first=True)
    _options: ReadOptions | None = None

    def __init__(self, request: Request, route: Route, agent: Agent, source: Source) -> None:
        self.request = request
        self.route = route
        self.agent = agent
        self.source = source
        self.dependencies: list[Dependency] = []

    def again(self, earlier: Sequence[Dependency] = ()) -> Reads:
        """Return an empty record for the driver's next run of the handler. `earlier` is as in `Stage`."""
        self.source.barriers = None  # the next run must see later changes
        reads = Reads(self.request, self.route, self.agent, self.source)
        reads._options = self._options
        reads._stage = Stage(earlier=earlier)
        return reads

    @property
    def options(self) -> ReadOptions:
        """The request's options, without those that the route does not support. Raises BadRequest."""
        if self._options is None:
            options = read_options(self.request, self.agent)
            if self.source.is_stored:  # `OfflineReads` does the waiting
                options = ReadOptions("stale")
            elif self.request.waited_s:
                options = replace(options, wait_s=max(0.0, options.wait_s - self.request.waited_s))
            if options.index and not self.route.accepts("index"):
                options = replace(options, index=0)
            if options.cached and not options.index and self.route.accepts("index"):
                options = replace(options, age_s_max=age_s_max(self.request))
            if self._is_public or (options.cached and not self.route.accepts("cached")):
                options = replace(options, cached=self._is_public, is_public=self._is_public)
            self._options = options
        return self._options

    def serve_from_cache(self) -> None:
        """Treat every request as `?cached`, without a permission check. Call this first, and only for public data."""
        self._is_public = True

    def untracked(self) -> None:
        """Record that the body also depends on the time, or on state that no query reads."""
        self.has_untracked_input = True

    async def rows(self, query: Query[object], *, mode: Mode | None = None, may_cache: bool = False) -> RowSet[Any]:
        """Run `query` with the caller's token. `mode` overrides the request's consistency mode. Raises RostraError.

        `?cached` without an index gets the rows of a watch, which may change at any `await`. Watches advance
        independently, so without `may_cache` they are used only while the servers are unreachable.
        """
        options = replace(self.options, mode=mode) if mode else self.options
        self.has_untracked_input |= mode is not None
        result = await self._read(self.source.adapt(query), "cached input" if may_cache else "input", options)
        if not result.rows.is_in_order:
            await result.rows.put_in_order()
        return result.rows

    async def fetch[R](self, query: Query[R]) -> Entry[R]:
        """Run `query` with the caller's token in the default mode, without recording it. Raises RostraError."""
        self.has_untracked_input = True
        return await self.agent.results.fetch(query, token=self.request.token, barriers=self.source.barriers)

    async def last_watched_rows(self, query: Query[object]) -> RowSet[Any] | None:
        """Return the rows that the watch of a blocking query has received, or None. Call it after a failed read."""
        read = self.begin_read(self.source, query, "fallback")
        watch = await self.choose_watch(read)
        if watch is None:
            return None
        read.result = await self.source.read(query, self.request.token, self.options, watch)
        self.dependencies.append(read)
        return read.result.rows

    async def all(self, *queries: Query[object]) -> list[RowSet[Any]]:
        """Run the queries concurrently; see `rows`."""
        return await asyncio.gather(*map(self.rows, queries))

    async def answer(
        self,
        query: Query[object],
        view: Rendering,
        *,
        missing: str | None = None,
        headers: dict[str, str] | None = None,
        adapt: Callable[[Rendering], Rendering] | None = None,
        handled: str = "",
    ) -> Response:
        """Respond with the rows of `query`, as `view` encodes them. It must be the handler's last read.

        - `missing`: if given, an empty result is a 404 with this text.
        - `adapt` transforms `view` after `?filter` has been applied.
        - `handled`: "filter" or "explain", if the handler applies that parameter itself.
        """
        options = self.options
        near = ""
        is_explained = False
        if self.agent.is_remote or not _NARROWING.isdisjoint(self.request.query.names()):
            query = self.source.adapt(query)
            view, is_explained = self.narrow(self.source, query, view, handled)
            near = self.request.query.get("near") if type(query) in OF_NODES else ""
        if adapt is not None:
            view = adapt(view)
        result = await self._read(query, "answer", options)
        rendered = await self._render(result, apart(view) if near else view)
        body = self.content = rendered.body
        if near:
            body = await self.nearest_first(view, body)
        if is_explained:
            is_hit = options.cached and result.is_from_watch
            body = with_source(body, self.agent, options.mode, result.barrier, result.age_s if is_hit else None)
        response = rows_response(body, rendered.count, missing, headers)
        if body is rendered.body:
            self.plain_response = response
        else:
            self.untracked()  # coordinates, or the age of the result
        return response

    async def answer_plain(self, plain: PlainRead, name: str) -> Response:
        """Respond as `plain` declares. It must be the handler's only read."""
        self.plain = plain
        if self.request.connection is not None:
            self.source.begun_reads = self.request.connection.begun_reads
        response = await self.answer(plain.query_for(name), plain.view, missing=plain.missing, headers=plain.headers)
        if plain.headers_for is not None:
            response.headers |= plain.headers_for(response.body)
        if plain.on_missing is not None and response.status == 404 and not self.options.index:
            plain.on_missing(name, self.index)
        return response

    def narrow(
        self, source: Source, query: Query[object], view: Rendering, handled: str = ""
    ) -> tuple[Rendering, bool]:
        """Apply `?filter`, `?explain` and the source's rules to `view`. Also return whether `?explain` applies."""
        plain = view = source.label(view)
        fields = view.shape.fields
        is_explained = handled != "explain" and self.request.query.flag("explain")
        expression = "" if handled == "filter" else self.request.query.get("filter")
        if expression:
            view = filtered(plain, expression, compile_filter(self.request, fields))
        if is_explained:
            return explained(plain, expression, conditions(expression, fields) if expression else ()), True
        return source.translate(query, plain, view), False

    async def nearest_first(self, view: Rendering, body: bytes) -> bytes:
        """Sort a body that `apart(view)` has rendered by `?near`. As in Consul, the order is not tracked."""
        near = self.request.query.get("near")
        if self.source.is_stored:  # coordinates are not stored
            order = Nearness(self.agent.near_node if near == OWN_NODE else near, {})
        else:
            order = await nearness(self.source.results, near, own=self.agent.near_node, token=self.request.token)
        return await view.body_of(await nearest_first(await pieces_in(body), order))

    @property
    def results(self) -> list[Result]:
        return [one.result for one in self.dependencies if one.result is not None]

    @property
    def index(self) -> int:
        """The index of the reads so far. A blocking query with this index misses no later change."""
        if len(self.dependencies) == 1 and (only := self.dependencies[0].result):
            return only.index
        results = self.results
        index = min(self.index_max, max(result.index for result in results))
        # A change between two reads appears in only one of them, so the oldest barrier is the limit.
        fetched = [result.barrier.index for result in results if self.source.has_barriers and not result.is_from_watch]
        return min([index, *fetched])

    @property
    def is_ahead_of_index(self) -> bool:
        """True if a change came between two reads, so that the body is partly newer than `index`."""
        return self.own_index is None and max(result.index for result in self.results) > self.index

    @property
    def barrier(self) -> Barrier:
        """The leader status to report: that of the oldest result, or of the nearest among several datacenters."""
        if len(self.dependencies) == 1 and (only := self.dependencies[0].result):
            return only.barrier
        results = self.results
        if self.dependencies[0].role == "optional":
            return results[0].barrier
        return max((result.barrier for result in reversed(results)), key=lambda barrier: barrier.age_s or 0.0)

    def begin_read(self, source: Source, query: Query[object], role: Role) -> Dependency:
        """Return the record of a read that is about to begin."""
        self.request.last_query = query
        read = Dependency(source, query, role)
        if self.options.index:
            read.note_watch(self.request.token)
        return read

    async def choose_watch(self, read: Dependency) -> Live[Any] | None:
        """Return the watch that supplies the rows of `read`, or None to fetch them."""
        return await choose_watch(read, self.dependencies, self._stage, self.request.token, self.options)

    async def reuse_earlier(self, read: Dependency) -> bool:
        """Complete an optional read without asking its site, and return whether that was possible."""
        return await reuse_earlier(read, self._stage, self.request.token, self.options)

    async def _read(self, query: Query[object], role: Role, options: ReadOptions) -> Result:
        """Read the rows from the request's source, and record the read."""
        token = self.request.token
        read = self.begin_read(self.source, query, role)
        watch = await choose_watch(read, self.dependencies, self._stage, token, options)
        read.result = await self.source.read(query, token, options, watch)
        self.dependencies.append(read)
        return read.result

    async def _render(self, result: Result, view: Rendering) -> Rendered:
        """Render the result of the last read as the response's body."""
        read = self.dependencies[-1]
        rows = result.rows
        offline = self.agent.offline
        if offline is not None and offline.is_enabled and type(self.source) is Source:
            offline.reads.note(read.query, self.request.token, rows)
        watch = read.watch
        if watch is not None and isinstance(rows, Entry) and watch.index == rows.index and await watch.confirm(rows):
            rows = watch  # it has the same rows, and has encoded them already
        rendered, result.index = await rows.render(view)
        if result.is_from_watch and rows.rendered(view) is not rendered:
            self.untracked()  # the watch has changed while the body was joined
        return rendered


def rows_response(body: bytes, count: int, missing: str | None, headers: dict[str, str] | None) -> Response:
    """Return the response with a body of `count` rows. `missing` and `headers` are as in `PlainRead`."""
    if missing is not None and not count:
        return text_response(missing, status=404, headers=headers) if missing else Response(404)
    return Response(200, body, {"Content-Type": JSON_TYPE, **(headers or {})})
