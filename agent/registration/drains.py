"""The sidecars and gateways that were deregistered, and still finish their calls.

A draining proxy is in no list of services and has no checks. It keeps its process, its token and its watches, so a deny
or a revocation reaches it as before. `agent/proxies/supervision/draining.py` closes its listeners and ends the drain.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from time import monotonic
from typing import NamedTuple

from rostra.agent.definitions.proxy_kinds import PROXIES
from rostra.agent.registration.changes import ChangeFeed
from rostra.agent.registration.local_files import Files, read_kept, validate_kept
from rostra.agent.registration.proxy_choice import NOMAD_PREFIX, service_of
from rostra.agent.registration.registered import LocalService
from rostra.connect_proxy.hot_restart import RETIRED_S_MAX
from rostra.mesh.fields import Json
from rostra.mesh.proxy_config import PROXY, usable
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.observability import log as _log
from rostra.server.state.engine.rows import ServiceRow

DRAINING_MAX = 64
#: The limit on the remembered proxies whose drain has ended.
ENDED_MAX = 256
_KIND = "draining"
#: The key of `proxy.config` that replaces the host's `proxy.drain_timeout`.
_OWN_TIMEOUT = "drain_timeout_ms"

#: A listener's host and port, or its socket path and 0.
Bind = tuple[str, int]

log = _log.get("agent.local")


class ListenerPlan(NamedTuple):
    """The changes to a proxy's listeners while it drains, or succeeds one that does. The default changes nothing."""

    is_draining: bool = False
    #: All listeners are closed, except those for upstreams.
    refuses_inbound: bool = False
    #: Open HTTP connections must not reach the application's port: another service has it, or the time is up.
    lost_application: bool = False
    #: The upstream listeners that it has left to another proxy.
    released: frozenset[Bind] = frozenset()
    #: The upstream listeners that it takes over from a draining proxy.
    joined: frozenset[Bind] = frozenset()


@dataclass(eq=False)
class Drain:
    """The progress of one drain. Times are monotonic."""

    began_s: float
    ends_s: float
    plan: ListenerPlan
    #: The proxy's own timeout, or None if it has that of the host.
    own_timeout_s: float | None = None
    #: Its time is up, but it may still carry connections of a successor.
    lingers: bool = False
    #: Since when a successor gets the new connections of each upstream listener; infinite while that is arranged.
    taken_s: dict[Bind, float] = field(default_factory=dict)


class Drains:
    """The draining proxies by ID, oldest first."""

    def __init__(self, files: Files, changes: ChangeFeed, wall: Callable[[], float]) -> None:
        self._files = files
        self._changes = changes
        self._wall = wall
        self._unstored: set[str] = set()
        self._has_changed = asyncio.Event()
        self.proxies: dict[str, LocalService] = {}
        self.progress: dict[str, Drain] = {}
        #: The upstream listeners that each successor is taking over.
        self.joins: dict[str, frozenset[Bind]] = {}
        #: A process that asks for the configuration of one of these proxies is told to close.
        self.ended = LimitedMap[str, None](ENDED_MAX)
        #: The IDs that another service has just taken, whose processes may still have the previous identity.
        self.reassigned = LimitedMap[str, None](DRAINING_MAX)
        #: Waits briefly until the listeners reflect the registration or deregistration of the given IDs.
        self.settled: Callable[[set[str]], Awaitable[None]] | None = None
        #: Returns the `config` of a running proxy, merged with `proxy-defaults`.
        self.merged_config: Callable[[str], Json] | None = None

    async def load(self, host_timeout_s: float) -> None:
        """Resume the stored drains. Call this before any service is registered."""
        for kept in sorted(await self._files.load(_KIND, self._parse), key=lambda kept: float(kept["ends_at"])):
            proxy, drain = self._parse(kept)
            timeout_s = drain.own_timeout_s or host_timeout_s
            drain.ends_s = min(drain.ends_s, monotonic() + timeout_s)  # the clock may have been set back
            self.proxies[proxy.row.id] = proxy
            self.progress[proxy.row.id] = drain
        await self._files.set_aside(_KIND)

    def begin(self, service: LocalService, host_timeout_s: float) -> None:
        """Start to drain a deregistered service if it is a proxy. Nomad drains and stops the proxies of its tasks."""
        row = service.row
        if row.kind not in PROXIES or row.id.startswith(NOMAD_PREFIX):
            return
        own_timeout_s = self._own_timeout_s(row)
        timeout_s = host_timeout_s if own_timeout_s is None else own_timeout_s
        if not timeout_s:
            return
        if len(self.proxies) >= DRAINING_MAX:
            soonest = min(self.progress, key=lambda proxy_id: self.progress[proxy_id].ends_s)
            log.warn("drain ended early", proxy=soonest, reason=f"at most {DRAINING_MAX} proxies can drain at once")
            self._remove(soonest)
        self.proxies[row.id] = service
        plan = ListenerPlan(is_draining=True)
        self.progress[row.id] = Drain(monotonic(), monotonic() + timeout_s, plan, own_timeout_s)
        self._store_soon(row.id)
        log.info("deregistered proxy is draining", proxy=row.id, seconds=timeout_s)

    def cancel(self, row: ServiceRow) -> None:
        """Forget the drain of an ID that is registered again. The new registration inherits the running proxy."""
        if row.id in self.proxies:
            if service_of(row) != service_of(self.proxies[row.id].row):
                self.reassigned[row.id] = None
            self._remove(row.id)
        self.ended.pop(row.id, None)

    def end(self, proxy_id: str) -> None:
        """End a drain, which closes the proxy's connections."""
        self._remove(proxy_id)
        self._changes.announce()

    def plan_of(self, proxy_id: str) -> ListenerPlan:
        plan = self.progress[proxy_id].plan if proxy_id in self.progress else ListenerPlan()
        return plan._replace(joined=self.joins.get(proxy_id, frozenset()))

    def set_plan(self, proxy_id: str, plan: ListenerPlan) -> None:
        self.progress[proxy_id].plan = plan
        self._store_soon(proxy_id)

    def ends_at(self, proxy_id: str) -> float:
        """Return the Unix time at which a drain ends at the latest."""
        drain = self.progress[proxy_id]
        return self._wall() + drain.ends_s - monotonic() + (RETIRED_S_MAX if drain.lingers else 0)

    @property
    def has_unstored(self) -> bool:
        return bool(self._unstored)

    async def store(self) -> None:
        """Store the changed drains, now or when the disk allows it."""
        while self._unstored:
            proxy_id = self._unstored.pop()
            if proxy_id in self.proxies:
                await self._files.save_or_retry(_KIND, proxy_id, self._to_keep(proxy_id))
            else:
                await self._files.remove((_KIND, proxy_id))

    async def keep_stored(self) -> None:
        """Store each change, until cancelled."""
        while True:
            await self._has_changed.wait()
            self._has_changed.clear()
            await self.store()

    def _own_timeout_s(self, row: ServiceRow) -> float | None:
        """Return the timeout in a proxy's registration or in `proxy-defaults`. The first needs no server."""
        merged = self.merged_config(row.id) if self.merged_config else {}
        for config in ((row.proxy or {}).get("config"), merged):
            if (timeout_ms := usable(PROXY, config).get(_OWN_TIMEOUT)) is not None:
                return int(timeout_ms) / 1000
        return None

    def _store_soon(self, proxy_id: str) -> None:
        self._unstored.add(proxy_id)
        self._has_changed.set()

    def _remove(self, proxy_id: str) -> None:
        del self.proxies[proxy_id]
        del self.progress[proxy_id]
        self.ended[proxy_id] = None
        self._store_soon(proxy_id)
        self._changes.pending.proxies.add(proxy_id)

    def _to_keep(self, proxy_id: str) -> Json:
        proxy = self.proxies[proxy_id]
        return {
            "service": proxy.row._asdict(),
            "token": proxy.token,
            "sidecar_of": proxy.sidecar_of,
            "from_file": proxy.from_file,
            "ends_at": self._wall() + self.progress[proxy_id].ends_s - monotonic(),
            "own_timeout_s": self.progress[proxy_id].own_timeout_s,
            "released": sorted(self.progress[proxy_id].plan.released),
        }

    def _parse(self, kept: Json) -> tuple[LocalService, Drain]:
        validate_kept(ServiceRow, kept["service"])
        row = read_kept(ServiceRow, kept["service"])
        proxy = LocalService(row, str(kept["token"]), str(kept["sidecar_of"]), int(kept["from_file"]))
        released = frozenset((str(host), int(port)) for host, port in kept["released"])
        plan = ListenerPlan(is_draining=True, refuses_inbound=True, released=released)
        own_timeout_s = float(kept.get("own_timeout_s") or 0) or None
        return proxy, Drain(monotonic(), monotonic() + kept["ends_at"] - self._wall(), plan, own_timeout_s)
