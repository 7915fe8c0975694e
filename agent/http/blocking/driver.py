"""Runs a handler, and derives the index, the headers, the blocking and the cacheability from its reads (`reads.py`).

A blocking query (`?index=N`) waits on the watches of those reads, which all requests share, and runs the handler again
after a change. It returns when the index has passed N *and* the body differs from the body at N, so a change to a row
that the request filters out does not wake it. On timeout it returns the current result. If N is greater than the
current index, the query also waits.

A stale result needs the leader's confirmation if it is older than `?max_stale`, or than the client's index.
"""

import asyncio
import math
import random
import time
from contextlib import ExitStack
from typing import Any

from msgspec import Struct

from rostra.agent.cluster.caching.entry import Entry
from rostra.agent.cluster.caching.live import Live, Moment
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import anybody, at_servers
from rostra.agent.http.errors import HttpError
from rostra.agent.http.fast_path.fast_reads import BODY_BYTES_MAX, AllEntries, FastRead
from rostra.agent.http.large_json import encode_json
from rostra.agent.http.reading.large_reads import LargeRead
from rostra.agent.http.reading.read_headers import acl_filtered_header, anonymous, consistency_headers
from rostra.agent.http.reading.reads import Reads
from rostra.agent.http.reading.sources import Dependency, Peer, Source, choose_source
from rostra.agent.http.routing import Request, Response, Route
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.server.state.engine.transaction import UnfilteredQuery
from rostra.wire.errors import Denied, NoLeader

#: How often a blocking query looks for changes that no watch reports, such as a datacenter that has become reachable.
POLL_S = 1.0
#: A handler that combines several results may be slow. After a run that changed nothing, it pauses so many times the
#: duration of that run, and at most `POLL_S`.
_PAUSE_FACTOR = 4


class _Run(Struct):
    """One run of a handler. An error is an outcome if it says that an object is missing: a client may wait for it."""

    reads: Reads
    outcome: Response | HttpError
    headers: dict[str, str] | None = None  # once they are derived

    @property
    def content(self) -> tuple[int, object]:
        body = self.outcome.body if isinstance(self.outcome, Response) else self.outcome.message
        return self.outcome.status, body if self.reads.content is None else self.reads.content

    @property
    def progress(self) -> int:
        """Positive if the result is newer than the request's index, 0 if it has that index, and otherwise negative."""
        reads = self.reads
        if not reads.dependencies:
            return 1
        if reads.own_index is not None:
            return int(reads.own_index != reads.options.index)
        return reads.index - reads.options.index


#: The runs of this event loop iteration that equal requests may copy, by watch (and so by token), version and target.
_woken_runs: dict[tuple[Live[Any], int, str], tuple[Reads, Response, dict[str, str]]] = {}


async def run_handler(request: Request, route: Route, agent: Agent, source: Source | None = None) -> Response:
    """Return the response of the route's handler, after a change if the request blocks. Raises the handler's errors.

    `source` is given if the caller has already called `choose_source`.
    """
    began = time.monotonic()
    source = source or choose_source(request, route, agent)
    if (request.method == "GET" or route.only_reads) and not request.may_block and source.has_barriers:
        source.barriers = {} if request.barrier is None else {"default": request.barrier}
    run = await _run(Reads(request, route, agent, source))
    own = run.reads  # a later run may be that of an equal request
    if own.dependencies:
        options = own.options
        if options.index:
            run = await _block(own, run, began)
        if options.mode == "stale" and (options.index or options.stale_s_max) and _is_too_old(run):
            run = await _run_confirmed(own)
    reads = run.reads
    outcome = run.outcome
    if reads.dependencies and route.accepts("index") and outcome.status != 403:
        outcome.headers = (run.headers or _headers(run)) | outcome.headers
    if isinstance(outcome, HttpError):
        raise outcome
    # The agent's own check may have used outdated permissions, which no result's validity reflects.
    if len(outcome.body) <= BODY_BYTES_MAX and route.may in (at_servers, anybody):
        if outcome is reads.plain_response and len(reads.dependencies) == 1:
            outcome.fast_path = _fast_read(reads)
        elif route.repeatable and reads.dependencies:
            outcome.fast_path = _fast_read_of_all(reads)
    return outcome


async def _run(reads: Reads, *, is_second_round: bool = False) -> _Run:
    reads.request.reads = reads
    slot = None
    if (queue := reads.request.large_reads) is not None:
        slot = reads.source.large_read = LargeRead(queue, reads.request, reads.route)
    try:
        response = await reads.route.handler(reads.request, reads.agent)
        if response.unencoded is not None:
            response.body = await encode_json(response.unencoded)
            response.unencoded = None
        run = _Run(reads, response)
    except HttpError as error:
        if error.status not in (403, 404) or not reads.dependencies:
            raise
        run = _Run(reads, error.with_traceback(None))
    finally:
        del reads.request.reads  # it would be a reference cycle
        if slot is not None:
            slot.release()
    if reads.source.has_barriers or is_second_round or not reads.route.accepts("index"):
        return run
    if len({result.index for result in reads.results}) <= 1:
        return run
    # Without barriers, only a second round of reads is certain to reflect the highest index of the first.
    second = reads.again()
    second.index_max = reads.index
    return await _run(second, is_second_round=True)


def _is_too_old(run: _Run) -> bool:
    reads = run.reads
    if not reads.results:
        return False
    barrier = reads.barrier
    # The index of a stored result is that of a watch, which may be lower than that of a read of the same rows.
    if run.progress < 0 and (barrier.age_s is None or barrier.is_behind):
        return True
    return 0 < reads.options.stale_s_max < max(barrier.last_contact_ms / 1000, _age_s(reads))


async def _run_confirmed(reads: Reads) -> _Run:
    """Run the handler after the server has caught up with its leader. Raises NoLeader."""
    await reads.source.barrier("default")
    run = await _run(reads.again())
    if 0 < reads.options.stale_s_max < (age_s := _age_s(run.reads)):
        raise NoLeader(f"the last known result is {age_s:.0f} s old, which exceeds ?max_stale")
    return run


def _age_s(reads: Reads) -> float:
    return max((result.age_s for result in reads.results), default=0.0)


async def _block(own: Reads, run: _Run, began: float) -> _Run:
    """Run the handler until its result is newer than the client's, or until the request's wait time is over."""
    now = asyncio.get_running_loop().time
    wait_s = own.options.wait_s * (1 + random.random() / 16)  # noqa: S311 - spreads clients
    deadline = now() + wait_s - (time.monotonic() - began)
    if own.dependencies[0].is_provisional and run.progress > 0:
        run = await _run(own.again())
    baseline = None  # the content at the client's index, once known
    pause_s = 0.0
    while (progress := run.progress) <= 0 or run.content == baseline:
        if progress == 0 and baseline is None and not run.reads.is_ahead_of_index:
            baseline = run.content
        if pause_s:
            await asyncio.sleep(min(pause_s, POLL_S, deadline - now()))
        if now() >= deadline or not await _wait_while_allowed(own, run.reads, deadline):
            return await _run(own.again())
        earlier = run.reads.dependencies
        woken_at = now()
        run = await _run_woken(own, earlier)
        if any(one.watch is not None and one.watch.epoch != one.epoch for one in earlier):
            break  # the rows have changed without a higher index
        pause_s = (now() - woken_at) * _PAUSE_FACTOR if len(earlier) > 1 else 0.0
    return run


async def _run_woken(reads: Reads, earlier: list[Dependency]) -> _Run:
    """Run the handler after a change. Equal requests that one watch wakes together share a run."""
    watch = earlier[0].watch
    if watch is None or len(earlier) > 1 or not reads.route.shares_responses:
        return await _run(reads.again(earlier))
    key = watch, watch.version, reads.request.target
    if key not in _woken_runs:
        run = await _run(reads.again(earlier))
        if run.reads.plain_response is None or run.reads.plain_response is not run.outcome:
            return run
        _woken_runs[key] = run.reads, run.reads.plain_response, _headers(run)
        asyncio.get_running_loop().call_soon(_woken_runs.clear)
    shared, response, headers = _woken_runs[key]
    return _Run(shared, Response(response.status, response.body, response.headers), headers)


async def _wait_while_allowed(own: Reads, latest: Reads, deadline: float) -> bool:
    """Wait as `_wait_for_change` does, but let a server confirm a watch's refusal. Raises Denied.

    A refused watch learns of a new permission only when it retries. Until then, the client polls.
    """
    try:
        return await _wait_for_change(latest, deadline)
    except Denied:
        if (await _run(own.again())).outcome.status == 403:
            raise
    await asyncio.sleep(min(POLL_S, deadline - asyncio.get_running_loop().time()))
    return False


async def _wait_for_change(reads: Reads, deadline: float) -> bool:
    """Wait until the handler should run again. Return False at the deadline."""
    now = asyncio.get_running_loop().time
    watches = {one: one.source.results.live(one.query, token=reads.request.token) for one in reads.dependencies}
    first = reads.dependencies[0]
    if len(watches) == 1 and first.role != "optional":  # the watch wakes these waiters in batches
        if watches[first] is not first.watch:  # a new watch: the handler runs again once it has its rows
            return await watches[first].ready(deadline - now())
        return await watches[first].wait_change(first.version, deadline - now())
    return reads.is_ahead_of_index or await _wait_for_any(reads, watches, deadline)


async def _wait_for_any(reads: Reads, watches: dict[Dependency, Live[Any]], deadline: float) -> bool:
    now = asyncio.get_running_loop().time
    if any(watch.is_ready and (watch, watch.version) != (one.watch, one.version) for one, watch in watches.items()):
        return True
    changed = asyncio.Event()
    with ExitStack() as subscriptions:
        for watch in watches.values():
            subscriptions.callback(watch.on_change(changed.set))
        if reads.dependencies[0].role == "optional":
            subscriptions.callback(reads.agent.datacenters.on_change(changed.set))
        while now() < deadline:
            if await wait_at_most(min(deadline - now(), POLL_S), changed.wait()):
                return True
            if any(one.role == "optional" and not one.agrees_with(watch) for one, watch in watches.items()):
                return True
    return False


def _headers(run: _Run) -> dict[str, str]:
    reads = run.reads
    options = reads.options
    index = reads.index if reads.own_index is None else reads.own_index
    headers = consistency_headers(options.mode, index, reads.barrier)
    for one in reads.dependencies:
        if not isinstance(one.query, UnfilteredQuery):
            headers |= anonymous(reads.request, reads.agent)
        if one.result is not None and one.result.rows.hides:
            headers |= acl_filtered_header(reads.request, hides=True)
        if one.result is not None and one.result.age_s:
            contact_ms = max(int(headers["X-Consul-LastContact"]), math.ceil(one.result.age_s * 1000))
            headers["X-Consul-LastContact"] = str(contact_ms)
            if one.result.is_from_watch and one.role != "optional" and not isinstance(one.source, Peer):
                headers["X-Consul-KnownLeader"] = "false"
    if options.cached or isinstance(reads.source, Peer):
        headers |= _cache_headers(run)
    return headers


def _cache_headers(run: _Run) -> dict[str, str]:
    options = run.reads.options
    results = run.reads.results
    headers = {}
    if options.cached:
        is_hit = run.progress > 0 if options.index else all(result.is_from_watch for result in results)
        headers = {"X-Cache": "HIT", "Age": "0"} if is_hit else {"X-Cache": "MISS"}
    if age_s := max(result.age_s for result in results):
        headers["Age"] = str(int(age_s))
    return headers


def _fast_read(reads: Reads) -> FastRead | None:
    """Return the condition under which the response stays valid, if it depends on one current result of this site."""
    options = reads.options
    if reads.has_untracked_input or options.index or not reads.source.has_barriers:
        return None
    result = reads.dependencies[0].result
    if result is None or result.age_s or options.stale_s_max:
        return None
    if isinstance(result.rows, Entry) and result.rows.valid and result.rows.is_settled and not options.cached:
        plain = (reads.request, reads.route, reads.plain) if reads.plain else None
        return FastRead(result.rows, options.mode, plain)
    if isinstance(result.rows, Live) and not isinstance(reads.source, Peer):  # a peer's watch does not report its age
        has_acls = reads.agent.config.acl_enabled and not options.is_public
        return FastRead(Moment(result.rows, has_acls=has_acls), "rights" if has_acls else None)
    return None


def _fast_read_of_all(reads: Reads) -> FastRead | None:
    """Return the same for the response of a `repeatable` route, which may depend on several results."""
    options = reads.options
    if reads.has_untracked_input or reads.request.may_block or options.cached or options.stale_s_max:
        return None
    entries = []
    for one in reads.dependencies:
        if type(one.source) is not Source or one.role == "optional" or one.result is None or one.result.age_s:
            return None
        if not (isinstance(rows := one.result.rows, Entry) and rows.valid and rows.is_settled):
            return None
        entries.append(rows)
    return None if reads.is_ahead_of_index else FastRead(AllEntries(entries), options.mode)
