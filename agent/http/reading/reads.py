"""`Reads`, through which a handler reads the cluster state, and which records what the response depends on.

A handler finds it in `request.reads`. From the record, `agent/http/blocking/driver.py` derives the index, the headers,
the watches of a blocking query, and whether the response may be sent again. The driver may run a handler several times
for one request, so a handler that reads must have no side effects.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Sequence
from enum import Enum, auto

from msgspec import Struct
from msgspec.structs import replace

from rostra.agent.cluster.caching.entries import Entry
from rostra.agent.cluster.caching.live import Live
from rostra.agent.cluster.caching.row_set import Rendered, Rendering, RowSet
from rostra.agent.cluster.interface import Barrier, Mode
from rostra.agent.context import Agent
from rostra.agent.http.reading.explain import explained, with_source
from rostra.agent.http.reading.plain_read import PlainRead, rows_response
from rostra.agent.http.reading.read_options import ReadOptions, age_s_max, compile_filter, read_options
from rostra.agent.http.reading.sources import Result, Source
from rostra.agent.http.routing import Request, Response, Route
from rostra.agent.views.api_json import filtered
from rostra.agent.views.near import OF_NODES, OWN_NODE, Nearness, apart, nearest_first, nearness, pieces_in
from rostra.runtime.parsing.filter import conditions
from rostra.server.state.engine.protocols import Query

_NARROWING = frozenset(("explain", "filter", "near", "peer"))


class Stage(Enum):
    """Why the handler of a blocking query runs. This decides whether a watch may supply the rows."""

    ARRIVED = auto()  # to find out whether the request has to wait
    WOKEN = auto()  # a watch has changed
    FINAL = auto()  # to respond as a read that does not block would


class Dependency(Struct, eq=False):
    """A query that a handler has run. `version` and `epoch` are those of its `watch` before the rows were read.

    The response can do without an optional one, whose `problem` says why its result is missing or old.
    """

    source: Source
    query: Query[object]
    result: Result | None = None
    watch: Live[object] | None = None
    version: int = 0
    epoch: int = 0
    is_optional: bool = False
    problem: str = ""

    def agrees_with(self, watch: Live[object]) -> bool:
        """Return whether the result and the watch are both current, or both not."""
        return watch.is_current == (self.result is not None and not self.result.age_s)


class Reads:
    """The reads of one run of a handler."""

    stage = Stage.ARRIVED
    #: The dependencies of the run before a watch changed.
    earlier: Sequence[Dependency] = ()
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
    #: True if the rows are from a watch that may be behind. They then only show whether the request has to wait.
    is_provisional = False
    has_untracked_input = False
    is_public = False
    _options: ReadOptions | None = None

    def __init__(self, request: Request, route: Route, agent: Agent, source: Source) -> None:
        self.request = request
        self.route = route
        self.agent = agent
        self.source = source
        self.dependencies: list[Dependency] = []

    def again(self, stage: Stage, earlier: Sequence[Dependency] = ()) -> Reads:
        """Return an empty record for the next run of the handler."""
        reads = Reads(self.request, self.route, self.agent, self.source)
        reads._options = self._options
        reads.stage = stage
        reads.earlier = earlier
        return reads

    @property
    def options(self) -> ReadOptions:
        """The request's options, without those that the route does not support. Raises BadRequest."""
        if self._options is None:
            options = read_options(self.request, self.agent)
            if self.request.source is not None:  # `OfflineReads` does the waiting
                options = ReadOptions("stale")
            elif self.request.waited_s:
                options = replace(options, wait_s=max(0.0, options.wait_s - self.request.waited_s))
            if options.index and not self.route.accepts("index"):
                options = replace(options, index=0)
            if options.cached and not options.index and self.route.accepts("index"):
                options = replace(options, age_s_max=age_s_max(self.request))
            if self.is_public or (options.cached and not self.route.accepts("cached")):
                options = replace(options, cached=self.is_public)
            self._options = options
        return self._options

    def serve_from_cache(self) -> None:
        """Treat every request as `?cached`, without a permission check. Call this first, and only for public data."""
        self.is_public = True

    def untracked(self) -> None:
        """Record that the body also depends on the time, or on state that no query reads."""
        self.has_untracked_input = True

    async def rows(self, query: Query[object], *, mode: Mode | None = None, may_cache: bool = False) -> RowSet[object]:
        """Run `query` with the caller's token. `mode` overrides the request's consistency mode. Raises RostraError.

        `?cached` without an index gets the rows of a watch, which may change at any `await`. Watches advance
        independently, so without `may_cache` they are used only while the servers are unreachable.
        """
        query = self.source.adapt(query)
        watch = await self.cached_watch(self.source, query) if not self.options.index else None
        if watch is not None and watch.is_current and not may_cache:
            watch = None
        options = replace(self.options, mode=mode) if mode else self.options
        dependency = self.begin_read(self.source, query)
        dependency.result = await self.source.read(query, self.request.token, options, watch)
        self.dependencies.append(dependency)
        return dependency.result.rows

    async def all(self, *queries: Query[object]) -> list[RowSet[object]]:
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
        result, rendered = await self._render(query, apart(view) if near else view)
        body = self.content = rendered.body
        if near:
            body = await self.nearest_first(view, body)
        if is_explained:
            is_hit = options.cached and result.is_from_watch
            body = with_source(body, self.agent, options.mode, result.barrier, result.age_s if is_hit else None)
        response = rows_response(body, rendered.count, missing, headers)
        if body is rendered.body:
            self.plain_response = response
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
        if self.request.source is not None:  # coordinates are not stored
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
        if self.dependencies[0].is_optional:
            return results[0].barrier
        return max((result.barrier for result in reversed(results)), key=lambda barrier: barrier.age_s or 0.0)

    def begin_read(self, source: Source, query: Query[object]) -> Dependency:
        """Note the state of the query's watch before a read, so that a later change is in the read or ends the wait."""
        self.request.last_query = query
        if self.options.index and (watch := source.results.live_if_ready(query, token=self.request.token)):
            return Dependency(source, query, None, watch, watch.version, watch.epoch)
        return Dependency(source, query)

    async def cached_watch(self, source: Source, query: Query[object]) -> Live[object] | None:
        """Return the watch that answers a `?cached` request, or None."""
        options = self.options
        if not options.cached:
            return None
        has_acls = self.agent.may_have_acls and not self.is_public
        watch = await source.results.cached(query, token=self.request.token, has_acls=has_acls)
        return watch if watch is not None and watch.age_s <= options.age_s_max else None

    async def _render(self, query: Query[object], view: Rendering) -> tuple[Result, Rendered]:
        """Read and render the rows. Watches advance independently, so their rows are never mixed with fetched ones."""
        options = self.options
        dependency = self.begin_read(self.source, query)
        watch = None
        if options.index and not self.dependencies:
            watch = dependency.watch if self.earlier else await self._watch_unless_woken(query, dependency.watch)
        elif options.cached and not options.index:
            watch = await self.cached_watch(self.source, query)
            if not all(result.is_from_watch for result in self.results):
                watch = None
        token = self.request.token
        result = dependency.result = await self.source.read(query, token, options, watch)
        offline = self.agent.offline
        if offline is not None and offline.is_enabled and type(self.source) is Source:
            offline.reads.note(query, token, result.rows)
        self.dependencies.append(dependency)
        rows = result.rows
        watch = dependency.watch
        if watch is not None and isinstance(rows, Entry) and watch.index == rows.index and await watch.confirm(rows):
            rows = watch  # it has the same rows, and has encoded them already
        rendered, result.index = await rows.render(view)
        if result.is_from_watch and rows.rendered(view) is not rendered:
            self.untracked()  # the watch has changed while the body was joined
        return result, rendered

    async def _watch_unless_woken(self, query: Query[object], watch: Live[object] | None) -> Live[object] | None:
        """Return the watch that supplies the rows of a blocking query's first or final run, or None to fetch them."""
        if self.stage is Stage.FINAL and (watch is None or watch.index < self.options.index):
            return None  # a watch can lag behind the client's last read
        trusted = await self.source.trusted_watch(query, self.request.token, self.options)
        if trusted is not None or self.stage is Stage.FINAL:
            return trusted
        self.is_provisional = watch is not None and watch.is_current and watch.index <= self.options.index
        return watch if self.is_provisional else None
