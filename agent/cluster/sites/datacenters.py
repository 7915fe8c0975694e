"""The other datacenters that this site is linked to, each with its own `Servers` and its own cache of results.

Requests for them go over the agent's one connection to a server of this site, which forwards them
(`server/federation/requests/outbound.py`). Indexes and watch keys differ between sites, so no cache is ever shared.
"""

import asyncio
import random
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial

from msgspec import Struct

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.caching.live import WatchedRows, Watches
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.cluster.connection.server_requests import ServerRequests
from rostra.agent.cluster.interface import Barrier, Fetched, Mode, Read, ReadAnswer, Servers
from rostra.agent.cluster.sites.remote_results import RemoteResults
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import read_row
from rostra.server.state.federation.link import ACCEPTED, ACTIVE, LinkRow, Links, by_round_trip
from rostra.wire.caller import Caller
from rostra.wire.errors import NO_PATH, BadRequest, NoLeader
from rostra.wire.outcome import Outcome
from rostra.wire.reasons import Reason
from rostra.wire.rpc import RpcClient

#: How long a lookup of an unknown name waits for this site's servers to confirm that there is no such link.
CONFIRM_S = 2.0


class RemoteServers(ServerRequests):
    """Implements `Servers` for another datacenter. `is_active` tells whether the link to it is up."""

    def __init__(self, link: ServerLink, datacenter: str, is_active: Callable[[], bool]) -> None:
        super().__init__(random.uniform, ("dc", datacenter))
        self._link = link
        self.datacenter = datacenter
        self._is_active = is_active
        self.trace_write = link.trace_write

    @property
    def connected(self) -> bool:
        return self._link.connected and self._is_active()

    async def connected_by(self, deadline: float) -> RpcClient:
        client = await self._link.connected_by(deadline)
        self.server_hello = self._link.server_hello
        return client

    def begin_write(self, kind: str, args: Mapping[str, object], caller: Caller, outcome: Outcome) -> bool:
        return False

    async def read[R](self, query: Query[R], *, min_index: int = 0, token: str = "") -> ReadAnswer[R]:
        raise BadRequest(f"reads from datacenter {self.datacenter} go through its result cache")

    async def fetch(self, mode: Mode, reads: Sequence[Read], first_came: float) -> tuple[Barrier, list[Fetched]]:
        raise BadRequest(f"reads from datacenter {self.datacenter} go through its result cache")

    async def barrier(self, mode: Mode) -> Barrier:
        raise BadRequest(f"reads from datacenter {self.datacenter} go through its result cache")

    def on_invalidated(self, callback: Callable[[int, frozenset[int] | None], None]) -> None:
        """Ignore the callback: another site reports no invalidations, because each read revalidates its own result."""


class Site(Struct, frozen=True, eq=False):
    """Another datacenter. `cluster_id` tells a new cluster from a previous one of the same name."""

    name: str
    cluster_id: str
    servers: Servers
    results: Results


class Datacenters:
    """The links of this site, from a watch. Without `link`, there are none.

    `stored` supplies the watch if DNS has to know the links after a restart without servers.
    """

    def __init__(
        self, link: ServerLink | None = None, results: Results | None = None, stored: Watches | None = None
    ) -> None:
        self._stored = stored
        self._link = link
        self._results = results
        self._live: WatchedRows[LinkRow] | None = None
        self._links: dict[str, LinkRow] = {}
        self._names: list[str] = []
        self._sites: dict[str, Site] = {}
        self._callbacks: dict[object, Callable[[], None]] = {}
        if link is not None and results is not None:
            link.on_connected.append(self.watch)

    def links(self) -> dict[str, LinkRow]:
        """Return all links by name, in any state. Do not modify the result."""
        return self._links

    def names(self) -> list[str]:
        """Return the datacenters that clients can name, nearest first. Unreachable ones are included."""
        return self._names

    def peers(self) -> list[str]:
        """Return the established peerings, including unreachable ones."""
        return [name for name, row in self._links.items() if row.is_peer and row.state in ACCEPTED]

    @property
    def is_ready(self) -> bool:
        """True once the links are known."""
        return self._link is None or (self._live is not None and self._live.is_ready)

    def on_change(self, callback: Callable[[], None]) -> Callable[[], None]:
        """Call `callback` after each change of a link. Return a function that removes the callback."""
        handle = object()
        self._callbacks[handle] = callback

        def remove() -> None:
            self._callbacks.pop(handle, None)

        return remove

    def known_site(self, name: str) -> Site | None:
        """Return the datacenter `name`, or None if this agent knows no link to it."""
        site = self._sites.get(name)
        if site is None and name in self._names and self._link is not None and self._results is not None:
            servers = RemoteServers(self._link, name, lambda: name in self._names and self._links[name].state == ACTIVE)
            self._link.remote[name] = servers
            results = RemoteResults(name, servers, self._results, servers.connected_by)
            site = self._sites[name] = Site(name, self._links[name].cluster_id, servers, results)
        return site

    async def site(self, name: str) -> Site:
        """Return the datacenter `name`. Raises NoLeader with Consul's text if there is no link to it."""
        if name not in self._names:
            await self.refresh()
        if (site := self.known_site(name)) is None:
            raise NoLeader(NO_PATH, Reason.NO_PATH)
        return site

    async def refresh(self) -> None:
        """Wait until the links include every acknowledged change. Give up silently if this site has no leader."""
        if self._link is None or self._results is None:
            return
        with suppress(NoLeader, TimeoutError):
            async with asyncio.timeout(CONFIRM_S):
                await self._link.connected_by(asyncio.get_running_loop().time() + CONFIRM_S)
                if self._live is not None:
                    live = self._results.live(Links())
                    index = (await self._results.fetch(Links())).index
                    while await live.ready(CONFIRM_S) and live.index < index:
                        await live.wait_change(live.version, CONFIRM_S)

    def watch(self) -> None:
        """Start the watch of the links, unless it is running. Without this call, it starts at the first connection."""
        if self._live is None and self._link is not None and self._results is not None:
            self._live = (self._stored or self._results).live(Links())
            self._live.on_change(partial(self._changed, self._link, self._results, self._live))
            self._changed(self._link, self._results, self._live)

    def _changed(self, link: ServerLink, results: Results, live: WatchedRows[LinkRow]) -> None:
        self._links = {str(name): read_row(LinkRow, row) for name, row in live.rows.items()}
        self._names = [row.name for row in by_round_trip(self._links.values())]
        for name, site in list(self._sites.items()):
            if name not in self._names or self._links[name].cluster_id != site.cluster_id:
                del self._sites[name], link.remote[name]
                results.tasks.start("close a removed datacenter", site.results.close())
        for callback in list(self._callbacks.values()):
            callback()
