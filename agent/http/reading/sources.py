"""Where a read gets its rows. `Source` reads this site, `RemoteSite` a linked datacenter, and `Peer` a peer."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress

from msgspec import Struct
from msgspec.structs import replace

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.caching.live import Live
from rostra.agent.cluster.caching.read_batches import BegunReads
from rostra.agent.cluster.caching.row_set import Rendering, RowSet
from rostra.agent.cluster.contact import Phase
from rostra.agent.cluster.interface import Barrier, Mode
from rostra.agent.context import Agent
from rostra.agent.http.reading.large_reads import CACHED_ROWS, LargeRead
from rostra.agent.http.reading.read_options import ReadOptions
from rostra.agent.http.routing import Request
from rostra.agent.offline.state import OfflineState
from rostra.agent.views.peers import import_age_s, of_peer, with_peer_name
from rostra.agent.views.translate import translated
from rostra.dns.name import PEER
from rostra.server.state.engine.protocols import Query
from rostra.server.state.federation.imported import ImportStatuses
from rostra.server.state.federation.peer_catalog import PeerQuery
from rostra.server.state.key_value.session import SessionInfo
from rostra.wire.errors import BadRequest, NoLeader, RostraError

#: A longer name is no peer's, and is cut so that it cannot bloat the caches.
_PEER_CHARS_MAX = 64
#: Paces a client that retries without a pause.
_FAILURE_DELAY_S = 0.05


class Result(Struct, eq=False):
    """The rows of one query. `age_s` is not 0 if they are only the last known ones."""

    rows: RowSet[object]
    index: int
    barrier: Barrier
    age_s: float = 0.0
    is_from_watch: bool = False


class Source:
    """The site `name`, whose results are cached in `results`. This base class is the agent's own site."""

    #: Whether the index of a barrier is the site's Raft index, and not only that of one result.
    has_barriers = True
    #: The slot of the handler that is running.
    large_read: LargeRead | None = None
    #: The reads that the fast path has begun for the request.
    begun_reads: BegunReads | None = None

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

    async def trusted_watch(self, query: Query[object], token: str, options: ReadOptions) -> Live[object] | None:
        """Return a watch that may answer a blocking query in place of a server, or None."""
        return None

    async def read(self, query: Query[object], token: str, options: ReadOptions, watch: Live[object] | None) -> Result:
        """Return the rows of `watch`, or fetch them from a server if it is None. Raises RostraError."""
        if watch is not None:
            return Result(watch, watch.index, self.results.last_barrier, watch.age_s, is_from_watch=True)
        offline = self.agent.offline
        if offline is not None and offline.outage.phase is Phase.LONG_OUTAGE and self.has_barriers:
            await _fail_without_leader(offline, self.results, options.mode)
        slot = self.large_read
        entry, barrier = await self.results.fetch_with_barrier(
            query, mode=options.mode, token=token, admission=slot, begun=self.begun_reads
        )
        if slot is not None and len(entry.rows) >= CACHED_ROWS:
            await slot.admit()
        return Result(entry, entry.index, barrier, barrier.age_s or 0.0)


async def _fail_without_leader(offline: OfflineState, results: Results, mode: Mode) -> None:
    """Raise NoLeader if a read in this mode would only wait for its time limit."""
    if mode == "stale" and results.servers.connected:
        return
    await asyncio.sleep(_FAILURE_DELAY_S)
    if not await offline.finds_leader():
        raise NoLeader


class RemoteSite(Source):
    """A linked datacenter. Every fetch crosses the link."""

    has_barriers = False

    def translate(self, query: Query[object], plain: Rendering, filtered: Rendering) -> Rendering:
        return translated(query, plain, filtered) if self.agent.config.translate_wan_addrs else filtered

    async def barrier(self, mode: Mode) -> Barrier:
        _, barrier = await self.results.fetch_with_barrier(SessionInfo(""), mode=mode)  # empty, and public
        return barrier

    async def trusted_watch(self, query: Query[object], token: str, options: ReadOptions) -> Live[object] | None:
        """A client that already follows the result uses only the watch, while that is current and the token may."""
        if options.mode == "consistent" or options.index <= 1:
            return None
        with suppress(RostraError):  # the fetch that follows reports the error, if it persists
            await self.results.live(query, token=token).ready(options.wait_s)
        watch = await self.results.cached(query, token=token, has_acls=self.agent.may_have_acls)
        return watch if watch is not None and watch.is_current else None

    async def read(self, query: Query[object], token: str, options: ReadOptions, watch: Live[object] | None) -> Result:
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
        return (of_peer(query, self._peer) or query) if self.agent.datacenters.has_links else query

    def label(self, view: Rendering) -> Rendering:
        return with_peer_name(view, self._peer)

    async def read(self, query: Query[object], token: str, options: ReadOptions, watch: Live[object] | None) -> Result:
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


def source_of(agent: Agent) -> Source:
    """Return the datacenter for which `agent` acts."""
    return (RemoteSite if agent.is_remote else Source)(agent, agent.datacenter, agent.results)


def requested_source(request: Request, agent: Agent) -> Source:
    """Return the peer that `?peer` names, or else the agent's datacenter. Raises BadRequest."""
    stored: Source | None = request.source
    if stored is not None:
        return stored
    peer = request.query.get("peer")[:_PEER_CHARS_MAX]
    if peer and agent.is_remote:
        raise BadRequest(f"?peer= cannot be combined with ?dc=: ask an agent of {agent.datacenter} for its peers")
    return Peer(agent, peer) if peer else source_of(agent)


def source_named(home: Agent, name: str) -> Source | None:
    """Return a datacenter, or a peer if `name` has the suffix `PEER`. Return None if no such datacenter is linked."""
    if name.endswith(PEER):
        return Peer(home, name.removesuffix(PEER))
    if name == home.datacenter:
        return source_of(home)
    site = home.datacenters.known_site(name)
    return RemoteSite(home, name, site.results) if site is not None else None
