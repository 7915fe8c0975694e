"""Move a sidecar from one Envoy of this host to another without closing its ports or connections.

The rules are those of a reload (`agent/proxies/envoy/supervision/succession.py`), but both Envoys may serve other
sidecars too, so the agent applies them by xDS. The successor listens on the same ports. Once it has them all, it gets
all new connections. The previous Envoy then loses the sidecar's listeners, but keeps getting its routes and intentions
until its connections have ended.
"""

import asyncio
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Protocol

from rostra.agent.proxies.envoy.admin import active_listeners, busy_listeners, is_stat_of, processes_in
from rostra.agent.proxies.envoy.supervision.resets import request_reset
from rostra.agent.proxies.envoy.supervision.sockets import Address, Selection
from rostra.agent.proxies.envoy.supervision.succession import SETTLE_S, SLOW_S, exceeded_limit
from rostra.agent.proxies.snapshots.placement import Role
from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs
from rostra.agent.proxies.xds.shapes import LISTENERS
from rostra.connect_proxy.hot_restart import HANDSHAKES_S, RETIRED_S_MAX
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability import log as _log

if TYPE_CHECKING:
    from rostra.agent.proxies.envoy.stream import Fed, Feed

log = _log.get("agent.proxies")


class Host(Protocol):
    """The part of `instances.Envoys` that moves and handovers use."""

    configs: ProxyConfigs
    tasks: Tasks

    @property
    def directory(self) -> Path: ...

    @property
    def serving_names(self) -> set[str]: ...

    def feed_named(self, name: str) -> Feed | None: ...


@dataclass(eq=False)
class Move:
    """The Envoys that have one proxy, by name. Call `advance` repeatedly until `is_done`."""

    _host: Host
    _id: str
    wanted: str = ""
    serving: str = ""
    successor: str = ""
    #: The Envoy that has just been replaced. It still listens, to empty its accept queues.
    released: str = ""
    #: The monotonic time at which each previous Envoy began to drain.
    draining: dict[str, float] = field(default_factory=dict)
    stepped_at: float = 0.0
    #: Why the move does not proceed, or "".
    problem: str = ""

    @property
    def roles(self) -> dict[str, Role]:
        listening = {self.successor: Role.LISTENS, self.released: Role.LISTENS, self.serving: Role.SERVES}
        return dict.fromkeys(self.draining, Role.DRAINS) | {name: role for name, role in listening.items() if name}

    @property
    def is_switching(self) -> bool:
        return bool(self.successor or self.released or self.wanted != self.serving)

    @property
    def is_done(self) -> bool:
        return not (self.is_switching or self.draining)

    def notes(self) -> list[str]:
        moving = [f"the sidecar is moving to the Envoy {self.wanted}"] if self.is_switching else []
        return moving + [f"the Envoy {name} finishes its connections" for name in self.draining]

    def want(self, name: str) -> None:
        """Choose the Envoy that should serve the proxy. With "", all Envoys drop the proxy at once."""
        self.wanted = name
        if not (name and self.serving):
            self.serving = name
            self.successor = self.released = ""
            self.draining = {}
        if name == self.serving:
            self.problem = ""

    async def advance(self, may_start: bool) -> bool:
        """Take the next step if it is due, and return whether a role has changed."""
        clock = asyncio.get_running_loop().time
        before = self.roles
        waited_s = clock() - self.stepped_at
        if self.released:
            if waited_s > HANDSHAKES_S:
                self.draining[self.released] = clock()
                self.released = ""
                log.info("sidecar moved to another Envoy", proxy=self._id, to=self.serving)
                if feed := self._host.feed_named(self.serving):
                    feed.retry_listeners()
        elif self.successor not in ("", self.wanted):
            self.draining[self.successor] = clock()
            self.successor = ""
        elif self.successor:
            await self._take_over(self.successor, is_slow=waited_s > SLOW_S)
        elif self.wanted != self.serving and may_start and waited_s > SETTLE_S and self._can_start():
            self.successor = self.wanted
            self.draining.pop(self.wanted, None)
        if self.roles != before:
            self.stepped_at = clock()
            return True
        for name, since in list(self.draining.items()):
            if clock() - since > RETIRED_S_MAX or (clock() - since > SETTLE_S and await self._is_idle(name)):
                self.draining.pop(name, None)
        return self.roles != before

    def _can_start(self) -> bool:
        feed = self._host.feed_named(self.serving)
        # The other Envoy would have no previous version of a rejected resource.
        if feed and feed.has_other_version(self._id) and not _awaits_script(feed.all_proxies[self._id]):
            self.problem = "the move to another Envoy waits until you correct what Envoy has rejected"
            return False
        emptied = self.draining.keys() - self._host.serving_names - {self.wanted}
        pids = [pid for name in self.draining if name in emptied for pid in self._pids(name)]
        self.problem = ""
        if limit := exceeded_limit(self._pids(self.serving), pids):
            self.problem = (
                f"the move to another Envoy waits, because earlier processes still have connections (limit: {limit}). "
                f"Wait for up to a day, or close the oldest connections with `kill {pids[0]}`"
            )
        return not limit

    async def _take_over(self, successor: str, is_slow: bool) -> None:
        awaited = await self._awaited(successor) if self._pids(self.serving) else ""
        if not awaited and successor == self.wanted and (fed := self._fed(successor)):
            with suppress(OSError):  # then the kernel divides new connections between both Envoys
                await request_reset(self._host.directory / self.serving, Selection(released=_addresses([fed])))
        if successor != self.successor:
            return
        self.problem = ""
        if not awaited:
            self.released = self.serving
            self.serving = successor
            self.successor = ""
        elif is_slow:
            self.problem = f"the Envoy {successor} has not taken over, so the previous one keeps serving: {awaited}"

    async def _awaited(self, name: str) -> str:
        """Return why the successor cannot take over yet, or ""."""
        active = await active_listeners(self._host.directory / name)
        feed = self._host.feed_named(name)
        fed = self._fed(name)
        if feed is None or fed is None:
            return "it has not connected: see the log of the agent or of rostra-proxies.service"
        if active is not None and fed.compiled and not fed.drains:
            # A port that cannot be shared becomes free only after the takeover.
            unbound = {key[1] for key, one in feed.session.refused.items() if "cannot bind" in one.reason}
            if {its for kind, its in fed.compiled.resources if kind == LISTENERS} <= active | unbound:
                return ""
        return "; ".join(one.text for one in feed.refusals(self._id)) or "it lacks a listener"

    async def _is_idle(self, name: str) -> bool:
        """Return whether all connections of an Envoy belong to other proxies."""
        busy = await busy_listeners(self._host.directory / name)
        feed = self._host.feed_named(name)
        others = _addresses(fed for key, fed in feed.all_proxies.items() if key != self._id) if feed else set()
        own = _addresses(filter(None, [self._fed(name)]))
        return busy is not None and all(is_stat_of(one, others) and not is_stat_of(one, own) for one in busy)

    def _fed(self, name: str) -> Fed | None:
        feed = self._host.feed_named(name)
        return feed.all_proxies.get(self._id) if feed else None

    def _pids(self, name: str) -> list[int]:
        return list(processes_in(self._host.directory / name).values())


def _awaits_script(fed: Fed) -> bool:
    """Return whether a sidecar refuses calls until it has an Envoy that may run its required script."""
    if fed.view is None or fed.view.traffic.may_run_scripts:
        return False
    traffic = fed.view.traffic
    return any(one.is_required and not one.authorizer for one in traffic.own.extensions(traffic.kind))


def _addresses(proxies: Iterable[Fed]) -> set[Address]:
    return {address for fed in proxies if fed.compiled for address in fed.compiled.addresses}
