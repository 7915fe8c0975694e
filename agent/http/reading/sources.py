"""Chooses where a read gets its rows. `docs/internals/reads.md` has the diagram.

- `choose_source` decides once for a request: this site, a linked datacenter, a peer, or the stored state.
- `choose_watch` decides for each query: the rows of a watch, or a fetch through the source's cache.
"""

import asyncio
import math
from collections.abc import Sequence
from contextlib import suppress
from typing import Any, Literal

from msgspec import Struct
from msgspec.structs import replace

from rostra.agent.cluster.caching.cache import Barriers, Results
from rostra.agent.cluster.caching.known_locks import KeyQuery
from rostra.agent.cluster.caching.live import Live
from rostra.agent.cluster.caching.read_batches import BegunReads
from rostra.agent.cluster.caching.row_set import Rendering, RowSet
from rostra.agent.cluster.contact import Phase
from rostra.agent.cluster.interface import Barrier, Mode
from rostra.agent.context import Agent
from rostra.agent.http.reading.large_reads import CACHED_ROWS, LargeRead
from rostra.agent.http.reading.read_options import ReadOptions, age_s_max, read_options
from rostra.agent.http.routing import Request, Route
from rostra.agent.offline.api_reads import Answer, unavailable
from rostra.agent.offline.state import OfflineState
from rostra.agent.views.peers import import_age_s, of_peer, with_peer_name
from rostra.agent.views.translate import translated
from rostra.dns.name import PEER
from rostra.server.state.engine.protocols import Query
from rostra.server.state.federation.imported import ImportStatuses
from rostra.server.state.federation.peer_catalog import PeerQuery
from rostra.server.state.key_value.kv import KeyNames, ListKeys
from rostra.server.state.key_value.session import SessionInfo
from rostra.wire.errors import BadRequest, NoLeader, RostraError

#: A longer name is no peer's, and is cut so that it cannot bloat the caches.
_PEER_CHARS_MAX = 64
#: Paces a client that retries without a pause.
_FAILURE_DELAY_S = 0.05
_WATCH_START_S = 1.0
STATUS_PATHS = frozenset(("/v1/status/leader", "/v1/status/peers"))

#: What a handler needs a query's rows for.
Role = Literal[
    "answer",  # they are the response
    "input",  # the handler combines them with others, so a watch supplies them only while the servers are unreachable
    "cached input",  # the same, but `?cached` always gets them from a watch
    "optional",  # they are from one of several sites, and the response can do without them
    "fallback",  # a read has failed, so only a watch can supply them
]


class Result(Struct, eq=False):
    """The rows of one query. `age_s` is not 0 if they are only the last known ones."""

    rows: RowSet[Any]
    index: int
    barrier: Barrier
    age_s: float = 0.0
    is_from_watch: bool = False


class Dependency(Struct, eq=False):
    """A query that a handler runs. `version` and `epoch` are those of its `watch` before the rows were read."""

    source: Source
    query: Query[object]
    role: Role
    result: Result | None = None
    watch: Live[Any] | None = None
    version: int = 0
    epoch: int = 0
    problem: str = ""  # why the result of an optional read is missing or old
    is_provisional: bool = False  # the watch may be behind, so its rows only show whether the request has to wait

    def note_watch(self, token: str) -> None:
        """Note the state of the query's watch before a read, so that a later change is in the read or ends the wait."""
        self.watch = self.source.results.live_if_ready(self.query, token=token)
        if self.watch is not None:
            self.version = self.watch.version
            self.epoch = self.watch.epoch

    def agrees_with(self, watch: Live[Any]) -> bool:
        """Return whether the result and the watch are both current, or both not."""
        return watch.is_current == (self.result is not None and not self.result.age_s)


class Stage(Struct, frozen=True):
    """Why the driver runs a handler. A run that is neither the first nor woken by a watch gives the final response."""

    is_first: bool = False
    earlier: Sequence[Dependency] = ()  # the reads of the previous run, if a watch has changed since


class Source:
    """The site `name`, whose results are cached in `results`. This base class is the agent's own site."""

    #: Whether the index of a barrier is the site's Raft index, and not only that of one result.
    has_barriers = True
    is_stored = False
    #: The slot of the handler that is running.
    large_read: LargeRead | None = None
    #: The reads that the fast path has begun for the request.
    begun_reads: BegunReads | None = None
    #: The request's barriers so far, which also serve its other reads. None if the request writes or waits.
    barriers: Barriers | None = None

    def __init__(self, agent: Agent, name: str, results: Results) -> None:
        self.agent = agent
        self.name = name
        self.results = results

    def adapt(self, query: Query[object]) -> Query[object]:
        """Return the query that reads from this source what `query` reads from the local catalog."""
        return query

    def label(self, view: Rendering) -> Rendering:
        """Add the fields that name this source to an unfiltered rendering."""
        return view

    def translate(self, query: Query[object], plain: Rendering, filtered: Rendering) -> Rendering:
        """Return `filtered` with the addresses that clients of this agent must use; see `translated`."""
        return filtered

    async def barrier(self, mode: Mode) -> Barrier:
        """Wait until the responding server is as current as `mode` requires, and return its leader status."""
        return await self.results.servers.barrier(mode)

    async def read(self, query: Query[object], token: str, options: ReadOptions, watch: Live[Any] | None) -> Result:
        """Return the rows of `watch`, or fetch them from a server if it is None. Raises RostraError."""
        if watch is not None:
            return Result(watch, watch.index, self.results.last_barrier, watch.age_s, is_from_watch=True)
        offline = self.agent.offline
        if offline is not None and offline.outage.phase is Phase.LONG_OUTAGE and self.has_barriers:
            await _fail_without_leader(offline, self.results, options.mode)
        slot = self.large_read
        entry, barrier = await self.results.fetch_with_barrier(
            query, mode=options.mode, token=token, admission=slot, begun=self.begun_reads, barriers=self.barriers
        )
        if slot is not None and len(entry.rows) >= CACHED_ROWS:
            await slot.admit()
        return Result(entry, entry.index, barrier, barrier.age_s or 0.0)


class RemoteSite(Source):
    """A linked datacenter. Every fetch crosses the link."""

    has_barriers = False

    def translate(self, query: Query[object], plain: Rendering, filtered: Rendering) -> Rendering:
        return translated(query, plain, filtered) if self.agent.config.translate_wan_addrs else filtered

    async def barrier(self, mode: Mode) -> Barrier:
        _, barrier = await self.results.fetch_with_barrier(SessionInfo(""), mode=mode)  # empty, and public
        return barrier

    async def read(self, query: Query[object], token: str, options: ReadOptions, watch: Live[Any] | None) -> Result:
        if options.cached and options.age_s_max == math.inf:
            options = replace(options, mode="stale")  # so that a miss gets the last known result in an outage
        result = await super().read(query, token, options, watch)
        if watch is not None and not watch.is_current:
            result.barrier = Barrier(watch.index, False, int(watch.age_s * 1000), watch.age_s)
        return result


class Peer(Source):
    """This site's copy of the services that a peer exports, however old it is."""

    def __init__(self, agent: Agent, peer: str) -> None:
        super().__init__(agent, peer + PEER, agent.results)
        self._peer = peer

    def adapt(self, query: Query[object]) -> Query[object]:
        return of_peer(query, self._peer) or query

    def label(self, view: Rendering) -> Rendering:
        return with_peer_name(view, self._peer)

    async def read(self, query: Query[object], token: str, options: ReadOptions, watch: Live[Any] | None) -> Result:
        if not isinstance(query, PeerQuery):  # peers export no such rows, so the local result only supplies an index
            result = await super().read(query, token, options, watch)
            result.rows = RowSet()
            result.rows.index = result.index
            return result
        result = await super().read(query, token, options, watch)
        cached = await self.results.cached(ImportStatuses(), has_acls=False) if options.cached else None
        statuses = cached or await self.results.fetch(ImportStatuses(), mode=options.mode)
        result.age_s = import_age_s(statuses.rows, self._peer) or result.age_s
        return result


class StoredSource(Source):
    """The stored state, as the source of one request."""

    is_stored = True

    def __init__(self, agent: Agent, offline: OfflineState, request: Request) -> None:
        super().__init__(agent, agent.datacenter, agent.results)
        self.answer: Answer | None = None
        self._offline = offline
        self._request = request

    def look_up(self, query: Query[object]) -> tuple[Answer, float]:
        """Return the stored answer and its age. Raises Denied or NoLeader."""
        request = self._request
        config = self.agent.config
        if config.acl_enabled and config.acl_down_policy == "deny":
            raise unavailable('acl.down_policy is "deny", so the stored state is not used')
        answer = self._offline.reads.answer(query, request.token)
        if isinstance(query, KeyQuery) and self.agent.known_locks.may_concern_stored(query, answer.rows):
            raise unavailable("this read can concern a lock or semaphore, so the stored state is not used")
        age_s = max(self._offline.outage.age_s(answer.record), self.agent.contact.without_leader_s(), 0.001)
        if request.query.has("cached") and age_s > age_s_max(request):
            raise unavailable("the stored state is older than Cache-Control: max-age")
        if 0 < read_options(request, self.agent).stale_s_max < age_s:
            raise unavailable("the stored state is older than ?max_stale")
        return answer, age_s

    async def read(self, query: Query[object], token: str, options: ReadOptions, watch: Live[Any] | None) -> Result:
        self.answer, age_s = self.look_up(query)
        self._request.is_stored = True
        rows = self.answer.rows
        return Result(rows, rows.index, Barrier(rows.index, False, 0, age_s), age_s)


def choose_source(request: Request, route: Route, agent: Agent, offline: OfflineState | None = None) -> Source:
    """Return the source of a request. `agent` acts for the datacenter that `?dc=` names. Raises BadRequest.

    `offline` is given if the stored state has results for this route.
    """
    if offline is not None and offline.outage.phase >= Phase.OUTAGE and may_use_store(request, route, agent, offline):
        return StoredSource(agent, offline, request)
    peer = request.query.get("peer")[:_PEER_CHARS_MAX]
    if peer and agent.is_remote:
        raise BadRequest(f"?peer= cannot be combined with ?dc=: ask an agent of {agent.datacenter} for its peers")
    if peer and route.peer_is_source:
        return Peer(agent, peer)
    return (RemoteSite if agent.is_remote else Source)(agent, agent.datacenter, agent.results)


def may_use_store(request: Request, route: Route, agent: Agent, offline: OfflineState) -> bool:
    """Return whether the request accepts the stored state during an outage. Raises BadRequest."""
    query = request.query
    config = agent.config
    if query.has("consistent") or query.has("why") or query.get("peer") or query.get("dc") == "*":
        return False
    if offline.is_discarded:
        return False
    if route.path in STATUS_PATHS:
        return config.offline_http and not config.server
    if read_options(request, agent).mode == "stale":
        return not offline.has_usable_server
    return config.offline_http or query.has("cached")


def source_named(home: Agent, name: str) -> Source | None:
    """Return a datacenter, or a peer if `name` has the suffix `PEER`. Return None if no such datacenter is linked."""
    if name.endswith(PEER):
        return Peer(home, name.removesuffix(PEER))
    if name == home.datacenter:
        return Source(home, name, home.results)
    site = home.datacenters.known_site(name)
    return RemoteSite(home, name, site.results) if site is not None else None


async def choose_watch(
    read: Dependency, before: Sequence[Dependency], stage: Stage, token: str, options: ReadOptions
) -> Live[Any] | None:
    """Return the watch that supplies the rows of `read`, or None to fetch them. `before` has the run's other reads.

    Watches advance independently, so the rows of a watch are mixed with others only if the read's role allows it.
    """
    source = read.source
    if read.role == "fallback":
        is_usable = read.watch is not None and read.watch.refusal is None and options.mode != "consistent"
        return read.watch if is_usable else None
    if options.index and read.role != "optional":
        is_only_read = read.role == "answer" and not before
        return await _watch_of_blocking_query(read, stage, token, options) if is_only_read else None
    if not options.cached:
        return None
    has_acls = source.agent.config.acl_enabled and not options.is_public
    watch = await source.results.cached(read.query, token=token, has_acls=has_acls)
    if watch is None or watch.age_s > options.age_s_max:
        return None
    if read.role == "input" and watch.is_current:
        return None
    if read.role == "answer" and any(one.result is not None and not one.result.is_from_watch for one in before):
        return None
    return watch


async def reuse_earlier(read: Dependency, stage: Stage, token: str, options: ReadOptions) -> bool:
    """Complete an optional read from its watch or from the previous run. Return False if its site must be asked."""
    earlier = next((one for one in stage.earlier if one.source.results is read.source.results), None)
    watch = read.watch
    if earlier is None or watch is None or not earlier.agrees_with(watch):
        return False
    if earlier.result is not None and watch.is_current and (watch.index >= earlier.result.index or watch.epoch):
        read.result = await read.source.read(read.query, token, options, watch)
    else:  # the watch has nothing newer, and the site's condition is the same
        read.result = earlier.result
        read.problem = earlier.problem
    return True


async def _watch_of_blocking_query(
    read: Dependency, stage: Stage, token: str, options: ReadOptions
) -> Live[Any] | None:
    """Return the watch that supplies the rows of a blocking query's only read, or None to fetch them."""
    if stage.earlier:
        return read.watch
    may_wait = stage.is_first
    if may_wait and isinstance(read.query, ListKeys | KeyNames):
        may_wait = await _listing_may_wait(read, read.query.prefix, token, options)
    watch = read.watch
    if not may_wait and (watch is None or watch.index < options.index):
        return None  # a watch can lag behind the client's last read
    if isinstance(read.source, RemoteSite) and (trusted := await _trusted_remote_watch(read, token, options)):
        return trusted
    read.is_provisional = may_wait and watch is not None and watch.is_current and watch.index <= options.index
    return watch if read.is_provisional else None


async def _listing_may_wait(read: Dependency, prefix: str, token: str, options: ReadOptions) -> bool:
    """Return whether a listing of keys may wait on its watch without asking a server: see `listing_indexes.py`."""
    results = read.source.results
    if not read.source.agent.listing_indexes.is_recent(prefix, options.index):
        is_empty = read.watch is not None and read.watch.is_current and not read.watch.rows
        return not is_empty  # only a server knows of distant writes
    with suppress(RostraError):  # the read reports the error
        await results.live(read.query, token=token).ready(min(options.wait_s, _WATCH_START_S))
    read.note_watch(token)
    return True


async def _trusted_remote_watch(read: Dependency, token: str, options: ReadOptions) -> Live[Any] | None:
    """Return the watch that spares a client which already follows the result a trip across the link, or None."""
    if options.mode == "consistent" or options.index <= 1:
        return None
    source = read.source
    with suppress(RostraError):  # the fetch that follows reports the error, if it persists
        await source.results.live(read.query, token=token).ready(options.wait_s)
    watch = await source.results.cached(read.query, token=token, has_acls=source.agent.config.acl_enabled)
    return watch if watch is not None and watch.is_current else None


async def _fail_without_leader(offline: OfflineState, results: Results, mode: Mode) -> None:
    """Raise NoLeader if a read in this mode would only wait for its time limit."""
    if mode == "stale" and results.servers.connected:
        return
    await asyncio.sleep(_FAILURE_DELAY_S)
    if not await offline.finds_leader():
        raise NoLeader
