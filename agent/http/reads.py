"""`answer`, the common code of every GET that reads the cluster state: consistency modes, blocking, caching and
headers.

A blocking query (`?index=N`) waits on a watch that all requests for the same query share. It returns when the index has
passed N *and* the response body differs from the body at N, so a change to a row that the request filters out does not
wake it. On timeout it returns the current result. If N is greater than the current index, the query also waits.
"""

from __future__ import annotations

import asyncio
import math
import random
import re
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import Literal

from rostra.agent.cluster.cache import Results
from rostra.agent.cluster.entries import Entry
from rostra.agent.cluster.interface import Barrier, Mode
from rostra.agent.cluster.live import Live, Moment
from rostra.agent.cluster.row_set import Rendered, Rendering, RowSet
from rostra.agent.context import Agent
from rostra.agent.http.errors import HttpError
from rostra.agent.http.explain import explained, with_source
from rostra.agent.http.peer_reads import asked_of, peer_of, read_import_age_s
from rostra.agent.http.routing import JSON_TYPE, Request, Response
from rostra.agent.views.api_json import filtered
from rostra.agent.views.near import OF_NODES, apart, nearest_first, nearness, pieces_in
from rostra.agent.views.peers import with_peer_name
from rostra.agent.views.translate import translated
from rostra.runtime.filter import Fields, Test, compiled, conditions
from rostra.server.state.peer_catalog import PeerQuery
from rostra.server.state.protocols import Query
from rostra.server.state.session import SessionInfo
from rostra.server.state.transaction import UnfilteredQuery
from rostra.wire.durations import SECOND, parse_duration
from rostra.wire.errors import BadRequest, RostraError

#: Larger bodies would crowd others out of the fast path's cache, and their cost is in writing them anyway.
FAST_BODY_BYTES_MAX = 256 << 10

_DIGITS = re.compile(r"[0-9]{1,20}")
_MAX_AGE = re.compile(r"\bmax-age=([^,\s]*)", re.IGNORECASE)
#: The value of `X-Consul-Effective-Consistency` for each mode.
CONSISTENCY = {"default": "leader", "consistent": "consistent", "stale": "stale"}


@dataclass(frozen=True, slots=True)
class ReadOptions:
    mode: Mode
    index: int  # 0: do not block
    wait_s: float
    cached: bool

    def mode_for(self, results: Results) -> Mode:
        """Return the mode in which to fetch from `results` if no watch can answer.

        For another datacenter, `?cached` reads as `?stale` does, so that it gets the last known result in an outage.
        """
        return "stale" if self.cached and results.is_remote else self.mode


@dataclass(slots=True, eq=False)
class FastRead:
    """The condition under which the fast path may send a cached response again.

    `source` is the query result from which the response was built. It must still be valid after a check that `mode`
    selects:

    - A consistency mode: ask a server which Raft index a read in that mode must reflect.
    - "rights": check only whether ACL permissions have changed (`Results.check_permissions`).
    - None: do not contact a server.
    """

    source: Entry[object] | Moment
    mode: Mode | Literal["rights"] | None


_PLAIN = ReadOptions("default", 0, 0.0, False)


def read_options(request: Request, agent: Agent) -> ReadOptions:
    """Parse the parameters that all reads share. Raises BadRequest with Consul's texts."""
    query = request.query
    if not query:
        return _PLAIN
    stale, consistent, cached = query.has("stale"), query.has("consistent"), query.has("cached")
    if stale and consistent:
        raise BadRequest("Cannot specify ?stale with ?consistent, conflicting semantics.")
    if cached and consistent:
        raise BadRequest("Cannot specify ?cached with ?consistent, conflicting semantics.")
    wait_s, index = blocking_wait_s(request, agent), seen_index(request)
    mode: Mode = "stale" if stale else "consistent" if consistent else "default"
    return ReadOptions(mode, index, wait_s, cached)


def seen_index(request: Request) -> int:
    """Return `?index`, or 0 if the client does not want to block. Raises BadRequest."""
    index = request.query.get("index")
    if index and (not _DIGITS.fullmatch(index) or int(index) >= 2**64):
        raise BadRequest("Invalid index")
    return int(index or 0)


def blocking_wait_s(request: Request, agent: Agent) -> float:
    """Return the timeout of a blocking query, from `?wait` and the agent's settings. Raises BadRequest."""
    wait, config = request.query.get("wait"), agent.config
    if not wait:
        return config.default_query_time_s
    try:
        wait_s = parse_duration(wait) / SECOND
    except ValueError:
        raise BadRequest("Invalid wait time") from None
    return min(wait_s, config.max_query_time_s) if wait_s > 0 else config.default_query_time_s


def age_s_max(request: Request) -> float:
    """Return the maximum age of a cached response, from `Cache-Control: max-age=`. Raises BadRequest."""
    given = _MAX_AGE.search(request.headers.get("Cache-Control", ""))
    if given is None:
        return math.inf
    if not _DIGITS.fullmatch(given[1]):
        raise BadRequest("Invalid Cache-Control header.")
    return float(given[1])


async def answer(
    request: Request,
    agent: Agent,
    query: Query[object],
    view: Rendering,
    *,
    options: ReadOptions | None = None,
    cacheable: bool = False,
    always_cached: bool = False,
    missing_is_404: bool = False,
    content_type: str = JSON_TYPE,
    headers: dict[str, str] | None = None,
    adapt: Callable[[Rendering], Rendering] | None = None,
) -> Response:
    """Run `query` with the request's read options, and respond with the resulting rows.

    - `view` specifies how the rows are filtered and encoded.
    - `cacheable`: the route supports `?cached`.
    - `always_cached`: serve every request from the agent's cache, without a permission check. For public data only.
    - `missing_is_404`: an empty result gives a 404 without a body.
    - `adapt`: a function that transforms `view` after `?filter` has been applied.
    """
    options = options or read_options(request, agent)
    is_explained, near, peer = False, "", ""
    if options is not _PLAIN:
        query, view, is_explained = _apply_parameters(request, agent, query, view, peer := peer_of(request, agent))
        near = request.query.get("near") if type(query) in OF_NODES else ""
    if adapt is not None:
        view = adapt(view)
    join, view = view.join, apart(view) if near else view
    cached, asked_mode = always_cached or (cacheable and options.cached), options.mode
    if cached and agent.results.is_remote and "max-age" not in request.headers.get("Cache-Control", "").lower():
        options = replace(options, mode="stale")  # so that a miss gets the last known result of an unreachable site
    hit: bool | None = None
    age_s = 0.0
    fast_path: FastRead | None = None
    source: RowSet[object]
    if options.index:
        source, rendered, index, barrier = await _block(request, agent, query, view, options)
        hit = index > options.index if cached else None
    else:
        oldest_s = age_s_max(request) if options.cached else math.inf
        has_acls = cached and not always_cached and agent.config.acl_enabled
        live = await agent.results.cached(query, token=request.token, has_acls=has_acls) if cached else None
        if live is not None and live.age_s <= oldest_s:
            hit, age_s, source, barrier = True, live.age_s, live, barrier_of(live, agent.results)
        else:
            hit = False if cached else None
            entry, barrier = await agent.results.fetch_with_barrier(query, mode=options.mode, token=request.token)
            source = entry
            if hit is None and entry.valid:
                fast_path = FastRead(entry, options.mode)
        ready = source.rendered(view)
        rendered, index = (ready, source.index) if ready is not None else await source.render(view)
        if source is live and not age_s:
            fast_path = FastRead(Moment(live, has_acls=has_acls), "rights" if has_acls else None)
    out = consistency_headers(asked_mode, index, barrier) | acl_filtered_header(request, source.hides)
    if not isinstance(query, UnfilteredQuery):
        out |= anonymous(request, agent)
    if peer and isinstance(query, PeerQuery):
        if import_age_s := await read_import_age_s(agent, peer, options.mode, is_cached=cached):
            out["Age"] = str(int(import_age_s))
        fast_path = None if import_age_s or cached else fast_path
    if hit is not None:
        out["X-Cache"] = "HIT" if hit else "MISS"
        if hit:
            out.setdefault("Age", str(int(age_s)))
    if near or is_explained or len(rendered.body) > FAST_BODY_BYTES_MAX:
        fast_path = None
    if missing_is_404 and not rendered.count and not is_explained:
        return Response(404, b"", out, fast_path)
    out |= {"Content-Type": content_type, **(headers or {})}
    body = rendered.body
    if near:
        order = await nearness(agent.results, near, own=agent.near_node, token=request.token)
        body = join(await nearest_first(pieces_in(body), order))
    if is_explained:
        body = with_source(body, agent, options.mode, barrier, age_s if hit else None)
    return Response(200, body, out, fast_path)


def _apply_parameters(
    request: Request, agent: Agent, query: Query[object], view: Rendering, peer: str
) -> tuple[Query[object], Rendering, bool]:
    """Apply `?peer`, `?filter`, `?explain` and address translation. Also return whether `?explain` applies."""
    if peer:
        query, view = asked_of(request, agent, query), with_peer_name(view, peer)
    plain, (view, is_explained) = view, as_asked(request, view)
    if agent.is_remote and agent.config.translate_wan_addrs and not is_explained:
        view = translated(query, plain, view)
    if peer and not isinstance(query, PeerQuery):  # peers export no such rows
        view = replace(view, key=(view.key, "peer"), shape=None, encode=lambda key, row: b"", keep=None)
    return query, view, is_explained


async def read_barrier(agent: Agent, mode: Mode) -> Barrier:
    """Wait until the server that responds to `agent` is as current as `mode` requires, and return its leader status."""
    if agent.is_remote:  # a link has no separate barriers, so read an empty result that needs no permission
        return (await agent.results.fetch_with_barrier(SessionInfo(""), mode=mode))[1]
    return await agent.servers.barrier(mode)


def consistency_headers(mode: Mode, index: int, barrier: Barrier) -> dict[str, str]:
    return {
        "X-Consul-Effective-Consistency": CONSISTENCY[mode],
        "X-Consul-Index": str(index or 1),
        "X-Consul-Query-Backend": "blocking-query",
        "X-Consul-KnownLeader": "true" if barrier.known_leader else "false",
        "X-Consul-LastContact": str(barrier.last_contact_ms),
        **age_headers(barrier),
    }


def age_headers(barrier: Barrier) -> dict[str, str]:
    """Return the headers that mark the last known result of an unreachable datacenter, or none for any other result."""
    if barrier.age_s is None:
        return {}
    contact_ms = str(max(barrier.last_contact_ms, math.ceil(barrier.age_s * 1000)))
    return {"Age": str(int(barrier.age_s)), "X-Consul-KnownLeader": "false", "X-Consul-LastContact": contact_ms}


def barrier_of(live: Live[object], results: Results) -> Barrier:
    """Return the leader status and age to report for a response that is built from a watch."""
    if results.is_remote and not live.is_current:
        return Barrier(live.index, False, int(live.age_s * 1000), live.age_s)
    return results.last_barrier


def acl_filtered_header(request: Request, hides: bool) -> dict[str, str]:
    """Return the `X-Consul-Results-Filtered-By-ACLs` header if ACLs hid some results.

    Callers without a token never get the header. Otherwise they could combine it with `?filter` to find out which
    hidden objects exist.
    """
    return {"X-Consul-Results-Filtered-By-ACLs": "true"} if hides and request.token else {}


def anonymous(request: Request, agent: Agent) -> dict[str, str]:
    """Return the `X-Rostra-Anonymous` header if the request has no token and the default ACL policy is deny.

    The header warns that ACLs may have filtered the results. It does not depend on the results, so it reveals nothing
    about them.
    """
    config = agent.config
    is_restricted = config.acl_enabled and config.acl_default_policy == "deny" and not request.token
    return {"X-Rostra-Anonymous": "true"} if is_restricted else {}


def as_asked(request: Request, view: Rendering) -> tuple[Rendering, bool]:
    """Apply `?filter` and `?explain` to the rendering `view`. Raises HttpError.

    Return the new rendering, and whether `?explain` was applied.
    """
    fields, expression = view.shape.fields, request.query.get("filter")
    is_explained = request.query.flag("explain")
    if not expression:
        return explained(view, "", ()) if is_explained else view, is_explained
    is_meant = compile_filter(request, fields)
    if is_explained:
        return explained(view, expression, conditions(expression, fields)), True
    return filtered(view, expression, is_meant), False


def compile_filter(request: Request, fields: Fields) -> Test:
    """Compile `?filter=` into a predicate. Raises HttpError with Consul's text."""
    expression = request.query.get("filter")
    if not expression:
        return lambda shown: True
    try:
        return compiled(expression, fields)
    except BadRequest as e:
        raise HttpError(500, f"Failed to create boolean expression evaluator: {e.message}") from None


async def _block(
    request: Request, agent: Agent, query: Query[object], view: Rendering, options: ReadOptions
) -> tuple[RowSet[object], Rendered, int, Barrier]:
    results, seen = agent.results, options.index
    loop = asyncio.get_running_loop()
    jitter_s = random.random() * options.wait_s / 16  # noqa: S311 - spreads clients, guards nothing
    deadline = loop.time() + options.wait_s + jitter_s
    baseline: Rendered | None = None  # the view at index `seen`, once known
    live = results.live_if_ready(query, token=request.token)
    # Each read of another datacenter crosses the link, so a client that already follows the result only uses the watch.
    trusts_watch = results.is_remote and options.mode != "consistent" and seen > 1
    if trusts_watch:
        live = await _current_watch(agent, query, request.token, options.wait_s)
    if live is None or (live.index > seen and not trusts_watch):
        entry, barrier = await results.fetch_with_barrier(query, mode=options.mode, token=request.token)
        if entry.index > seen:
            source = _shared(entry, live)
            return source, *await source.render(view), barrier
        if entry.index == seen:
            baseline, _ = await entry.render(view)
        live = results.live(query, token=request.token)
    epoch = live.epoch
    while await live.ready(deadline - loop.time()):
        version = live.version
        if live.index > seen or live.epoch != epoch:
            rendered, index = await live.render(view)
            if live.epoch != epoch or (index > seen and (baseline is None or rendered.body != baseline.body)):
                return live, rendered, index, barrier_of(live, results)
        elif live.index == seen and baseline is None:
            rendered, index = await live.render(view)
            if index == seen:
                baseline = rendered
            continue
        if not await live.wait_change(version, deadline - loop.time()):
            break
    if trusts_watch and live.is_current and live.index >= seen:  # a watch can lag behind the client's last read
        return live, *await live.render(view), results.last_barrier
    entry, barrier = await results.fetch_with_barrier(query, mode=options.mode, token=request.token)
    source = _shared(entry, live)
    return source, *await source.render(view), barrier


async def _current_watch(agent: Agent, query: Query[object], token: str, wait_s: float) -> Live[object] | None:
    """Start the watch of `query` if needed. Return it if it becomes current and the token may still use it."""
    with suppress(RostraError):  # the read that follows reports the error, if it persists
        await agent.results.live(query, token=token).ready(wait_s)
    live = await agent.results.cached(query, token=token, has_acls=agent.config.acl_enabled)
    return live if live is not None and live.is_current else None


def _shared(entry: Entry[object], live: Live[object] | None) -> RowSet[object]:
    """Choose which copy of a query's result to build the response from.

    `entry` was just fetched from a server, and `live` is the agent's watch on the same query. The watch is returned if
    it has the same index and rows, because its rows are already encoded. Otherwise `entry` is returned.
    """
    return live if live is not None and live.is_ready and live.index == entry.index and live.confirm(entry) else entry
