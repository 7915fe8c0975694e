"""Supplies the catalogs of linked datacenters to the DNS resolver: implements `dns.source.DatacentersView`.

A datacenter's watches start with the first DNS query that names it. Its list of services decides which names get a
watch, so random names open none.
"""

import asyncio
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, Protocol

from rostra.agent.cluster.caching.live import WatchedRows
from rostra.agent.cluster.sites.datacenters import Datacenters, Site
from rostra.agent.views.link_problem import link_problem
from rostra.agent.views.peers import import_age_s
from rostra.dns.name import PEER
from rostra.dns.source import Source


class ClosableSource(Source, Protocol):
    def close(self) -> None: ...


class DnsDatacenters:
    """The datacenter `name`, whose catalog is `own`, and the sites linked to it.

    `open_source` starts the watches of a datacenter, and `open_peer` those of a peer's imports.
    """

    age_s = 0.0

    def __init__(
        self,
        datacenters: Datacenters,
        name: str,
        own: Source,
        open_source: Callable[[Site], ClosableSource],
        open_peer: Callable[[str], ClosableSource],
    ) -> None:
        self._datacenters = datacenters
        self._name = name
        self._own = own
        self._open_source = open_source
        self._sources: dict[str, tuple[Site, ClosableSource]] = {}
        self._open_peer = open_peer
        self._peers = dict[str, ClosableSource]()
        self._by_lower: dict[str, str] = {}
        self._remove = datacenters.on_change(self._follow)  # before any callback of the resolver
        self._follow()

    @property
    def is_ready(self) -> bool:
        return self._datacenters.is_ready

    async def ready(self, timeout_s: float) -> bool:
        changed = asyncio.Event()
        remove = self.on_change(changed.set)
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    while not self.is_ready:
                        await changed.wait()
                        changed.clear()
        finally:
            remove()
        return self.is_ready

    def on_change(self, callback: Callable[[], None]) -> Callable[[], None]:
        return self._datacenters.on_change(callback)

    def names(self) -> Sequence[str]:
        return [self._name, *self._datacenters.names()]

    def source(self, name: str) -> Source | None:
        if name.endswith(PEER):
            return self._peer(name.removesuffix(PEER))
        name = self._by_lower.get(name.lower(), "")
        if name == self._name:
            return self._own
        if name not in self._sources:
            site = self._datacenters.known_site(name)
            if site is None:
                return None
            self._sources[name] = site, self._open_source(site)
        return self._sources[name][1]

    def _peer(self, name: str) -> Source | None:
        if name not in self._peers and name in self._datacenters.peers():
            self._peers[name] = self._open_peer(name)
        return self._peers.get(name)

    def problem(self, name: str) -> str:
        if name.endswith(PEER):
            return link_problem(self._datacenters, name.removesuffix(PEER))
        return link_problem(self._datacenters, self._by_lower.get(name.lower(), ""))

    def close(self) -> None:
        self._remove()
        for _, source in self._sources.values():
            source.close()
        self._sources.clear()
        while self._peers:
            self._peers.popitem()[1].close()

    def _follow(self) -> None:
        """Close the catalogs of datacenters that were removed, or replaced by another cluster of the same name."""
        self._by_lower = {name.lower(): name for name in reversed(self.names())}
        for name, (site, source) in list(self._sources.items()):
            if self._datacenters.known_site(name) is not site:
                del self._sources[name]
                source.close()
        for name in self._peers.keys() - self._datacenters.peers():
            self._peers.pop(name).close()


class AgedLive:
    """Stands in for `rows`, and counts the time for which the peer's imports have not been current as its age."""

    def __init__(self, rows: WatchedRows[Any], statuses: WatchedRows[Any], peer: str) -> None:
        self._rows = rows
        self._statuses = statuses
        self._peer = peer

    def __getattr__(self, name: str) -> object:
        return getattr(self._rows, name)

    @property
    def is_ready(self) -> bool:
        return self._rows.is_ready and self._statuses.is_ready

    @property
    def age_s(self) -> float:
        return max(self._rows.age_s, import_age_s(self._statuses.rows, self._peer))

    async def ready(self, timeout_s: float) -> bool:
        return await self._rows.ready(timeout_s) and await self._statuses.ready(timeout_s)

    def on_change(self, callback: Callable[[], None]) -> Callable[[], None]:
        removers = self._rows.on_change(callback), self._statuses.on_change(callback)

        def remove() -> None:
            for one in removers:
                one()

        return remove
