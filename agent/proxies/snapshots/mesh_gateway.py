"""Keep the snapshot of each mesh gateway current (`connect_proxy/gateway/snapshot.py`), and serve it.

A snapshot has an entry for every service of the mesh, so that the gateway needs neither the agent nor the servers to
route a connection. Building a large one takes time, so builds are spaced to use a fraction of the agent's CPU.
"""

import asyncio
import hashlib
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from ipaddress import ip_network
from typing import TYPE_CHECKING, NamedTuple, Protocol

import msgspec

from rostra.acl.authorizer import DENIED
from rostra.agent.proxies.snapshots import gateway_routes
from rostra.agent.proxies.snapshots.gateway_binds import binds_of
from rostra.agent.proxies.snapshots.gateway_links import GatewayTunnels, TunnelSites, servers_of
from rostra.agent.proxies.snapshots.leaf import Leaves
from rostra.agent.proxies.snapshots.proxy_commands import ProxyCommands
from rostra.agent.proxies.snapshots.revocation import Revocations
from rostra.agent.proxies.snapshots.upstreams import with_defaults
from rostra.agent.proxies.snapshots.watch_set import WatchSet
from rostra.agent.registration.drains import ListenerPlan
from rostra.agent.registration.proxy_choice import settings_of
from rostra.agent.registration.registered import LocalService
from rostra.connect_proxy.gateway.snapshot import (
    CONNECT_TIMEOUT_MS,
    LISTENERS_MAX,
    GatewaySnapshot,
    Route,
)
from rostra.connect_proxy.snapshot import CONNECT_TIMEOUT_MS_MAX, Endpoint
from rostra.mesh import proxy_config
from rostra.mesh.fields import Json
from rostra.runtime.network.targets import Targets
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as _log
from rostra.runtime.observability.tracebacks import describe
from rostra.runtime.process.weak import weakly
from rostra.server.state.mesh.ca import Roots
from rostra.wire.conventions.mesh_rule import MeshRule
from rostra.wire.errors import BadRequest, Denied, Internal, RostraError, Timeout

if TYPE_CHECKING:
    from rostra.agent.cluster.caching.live import Watches

#: After a build, the next one waits this many times as long as that build took, but at most PAUSE_S_MAX.
PAUSE_FACTOR = 4
PAUSE_S_MAX = 0.5

log = _log.get("agent.proxycfg")


class Owner(Protocol):
    """The parts of `snapshots.ProxyConfigs` that mesh gateways use."""

    results: Watches
    leaves: Leaves
    revocations: Revocations
    datacenter: str
    bind_address: str
    mesh_rule: MeshRule

    @property
    def targets(self) -> Targets: ...

    @property
    def services(self) -> Mapping[str, LocalService]: ...

    def plan_of(self, proxy_id: str) -> ListenerPlan: ...

    def token_of(self, proxy: LocalService) -> str: ...


class FollowedGateway:
    """The watches that keep one mesh gateway's snapshot current.

    `changed` is called when `snapshot` is replaced, or when `failure` is set, which ends the watches.
    """

    def __init__(self, owner: Owner, service: LocalService, changed: Callable[[], None]) -> None:
        self._owner = owner
        self._tell = weakly(changed)
        self.row = service.row
        self.token = owner.token_of(service)
        self.targets = owner.targets
        self._rule = owner.mesh_rule
        self.snapshot: GatewaySnapshot | None = None
        self.failure: RostraError | None = None
        self.closed = False
        self.config: Json = {}  # merged with the central defaults
        # These are separate, so that the end of an export or a link does not wait for the instances.
        self._of_routes = WatchSet(owner.results, self._changed, token=self.token)
        self._of_instances = WatchSet(owner.results, self._changed, token=self.token)
        self._of_hosts = WatchSet(owner.results, self._changed, token=self.token)
        self._routes: tuple[Route, ...] | None = None
        self._servers: tuple[Endpoint, ...] = ()
        self._tunnels = GatewayTunnels(owner.leaves, self.row, self.token, weakly(self._changed))
        self._destinations: gateway_routes.Destinations | None = None
        self._sources: tuple[str, ...] | None = None
        self._due: asyncio.Handle | None = None
        self._not_before = 0.0
        self._changed()

    def close(self) -> None:
        self.closed = True
        self._tunnels.close()
        for watched in (self._of_routes, self._of_instances, self._of_hosts):
            watched.close()
        if self._due is not None:
            self._due.cancel()

    def is_of(self, service: LocalService | None) -> bool:
        """Return whether the registration, its token and the networks that may be dialed are unchanged."""
        now = (service.row, self._owner.token_of(service), self._owner.targets) if service is not None else None
        return now == (self.row, self.token, self.targets) and self._rule == self._owner.mesh_rule

    def problems(self) -> list[str]:
        """Return the problems that an operator has to fix."""
        found = self._tunnels.problems()
        state = self._owner.leaves.watches.state(self.token)
        if state is not None and not (state.can.service_read_all("") and state.can.node_read_all("")):
            found.append(f"it routes only to what the {state.who} may read: grant service:read and node:read on all")
        if self._destinations is not None and (count := self._destinations.left_out):
            limit = gateway_routes.DESTINATIONS_BYTES_MAX >> 20
            found.append(f"{count} services are not routed, because the gateway's table is limited to {limit} MiB")
        return found

    def _changed(self) -> None:
        if self._due is None and not self.closed:
            loop = asyncio.get_running_loop()
            self._due = loop.call_later(max(0.0, self._not_before - time.monotonic()), self._build)

    def _build(self) -> None:
        self._due = None
        began = time.thread_time()
        try:
            snapshot = self._make()
        except Exception as error:
            self.failure = _as_rostra_error(error, self.row.id).detached()
            self.close()
            self._tell()
            return
        if snapshot is not None and snapshot != self.snapshot:
            self.snapshot = snapshot
            self._tell()
        self._not_before = time.monotonic() + min(PAUSE_S_MAX, PAUSE_FACTOR * (time.thread_time() - began))

    def _make(self) -> GatewaySnapshot | None:
        """Build the snapshot, or return None while a first result is missing. A pending part keeps its last value."""
        if self._of_routes.is_stale and (found := self._of_routes.gather(self._routes_and_config)):
            self._routes, self.config, self._servers, self._tunnels.sites = found
        before = self._destinations
        if self._of_instances.is_stale:
            known = before.by_key if before else {}
            made = self._of_instances.gather(lambda: gateway_routes.destinations(self._of_instances, known, self._rule))
            self._destinations = made or before
        if (now := self._destinations) is None:
            return None
        if self._of_hosts.is_stale or before is None or before.addresses != now.addresses:
            sources = self._of_hosts.gather(lambda: gateway_routes.local_sources(self._of_hosts, now.addresses))
            self._sources = sources or self._sources
        if self._routes is None or self._sources is None:
            return None
        local = (endpoint for destination in now.by_key.values() for endpoint in destination.endpoints)
        of_sites = [one.endpoints for one in self._routes] + [one.endpoints for one in self._tunnels.sites.dialled]
        networks = tuple(str(ip_network(one, strict=False)) for one in self.config.get("local_networks", ()))
        binds = binds_of(self.row, self.config, self._owner.bind_address)[:LISTENERS_MAX]
        return GatewaySnapshot(
            proxy_id=self.row.id,
            listeners=() if self._owner.plan_of(self.row.id).refuses_inbound else binds,
            routes=self._routes,
            destinations=now.by_key,
            local_sources=networks or self._sources,
            host_names=gateway_routes.host_names(local, of_sites),
            targets=self.targets.networks,
            servers=self._servers,
            tunnels=self._tunnels.config(),
            connect_timeout_ms=min(self.config.get("connect_timeout_ms") or CONNECT_TIMEOUT_MS, CONNECT_TIMEOUT_MS_MAX),
        )

    def _routes_and_config(self) -> tuple[tuple[Route, ...], Json, tuple[Endpoint, ...], TunnelSites] | None:
        watched = self._of_routes
        config = proxy_config.usable(proxy_config.PROXY, with_defaults(settings_of(self.row), watched).get("config"))
        if (ca := watched.rows(Roots()).get("")) is None:
            return None
        routes = gateway_routes.routes(watched, self._owner.datacenter, ca[0])
        return routes, config, servers_of(watched), self._tunnels.gather(watched, ca[0])


def _as_rostra_error(error: Exception, proxy_id: str) -> RostraError:
    if isinstance(error, ValueError):  # includes SnapshotError
        return BadRequest(f"no snapshot can be made for {proxy_id}: {error}")
    if isinstance(error, RostraError):
        return error
    conditions.report_defect(f"snapshot of {proxy_id}", error)
    return Internal(describe(error))


class ServedGateway(NamedTuple):
    """A gateway's snapshot as the HTTP API sends it."""

    encoded: bytes
    hash: str


class BuiltinGateway:
    """The encoded snapshot of one built-in gateway, and the commands for its process."""

    def __init__(self, owner: Owner, service: LocalService) -> None:
        self.served: ServedGateway | None = None
        self.woken = asyncio.Event()  # replaced after each change
        self.commands = ProxyCommands(self.wake)
        self.followed = FollowedGateway(owner, service, self._changed)

    def wake(self) -> None:
        self.woken.set()
        self.woken = asyncio.Event()

    def _changed(self) -> None:
        if (snapshot := self.followed.snapshot) is not None and not self.followed.closed:
            encoded = msgspec.json.encode(snapshot)
            self.served = ServedGateway(encoded, hashlib.blake2b(encoded, digest_size=8).hexdigest())
        self.wake()


class BuiltinGateways:
    """This agent's built-in mesh gateways. A gateway's watches start at the first request for its snapshot."""

    def __init__(self, owner: Owner) -> None:
        self._owner = owner
        self.by_id: dict[str, BuiltinGateway] = {}
        self.failures: dict[str, str] = {}  # by ID: why the last attempt to build its snapshot failed
        self._is_stopped = False

    async def wait(
        self, service: LocalService, known_hash: str | None, timeout_s: float, last_order: str | None
    ) -> ServedGateway:
        """Return the gateway's snapshot, by the rules of `ProxyConfigs.wait`. Raises RostraError."""
        proxy_id = service.row.id
        if self._is_stopped:
            raise Timeout("this agent is stopping")
        self._refuse_closed(proxy_id)
        if (gateway := self.by_id.get(proxy_id)) is None:
            gateway = self.by_id[proxy_id] = BuiltinGateway(self._owner, service)
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while not gateway.followed.closed and (
                    gateway.served is None
                    or (gateway.served.hash == known_hash and not gateway.commands.is_due(last_order))
                ):
                    await gateway.woken.wait()
        self._refuse_closed(proxy_id)
        if (failure := gateway.followed.failure) is not None:
            if self.by_id.get(proxy_id) is gateway:
                self.end(proxy_id)
            if self.failures.get(proxy_id) != failure.message:
                log.warn("cannot build the proxy's configuration", proxy=proxy_id, error=failure.message)
            self.failures[proxy_id] = failure.message
            raise failure.detached()
        if gateway.served is None:
            raise Timeout(f"the configuration of {proxy_id} is not complete yet")
        self.failures.pop(proxy_id, None)
        return gateway.served

    def _refuse_closed(self, proxy_id: str) -> None:
        if problem := self._owner.revocations.closed.get(proxy_id):
            raise Denied(f"{DENIED}: {proxy_id} is {problem}")

    def compare(self, proxy_id: str) -> None:
        """End a gateway's watches if it was deregistered, or its registration has changed."""
        self.failures.pop(proxy_id, None)
        if proxy_id in self.by_id and not self.by_id[proxy_id].followed.is_of(self._owner.services.get(proxy_id)):
            self.end(proxy_id)

    def end(self, proxy_id: str) -> None:
        if (gateway := self.by_id.pop(proxy_id, None)) is not None:
            gateway.followed.close()
            gateway.wake()

    def stop(self) -> None:
        self._is_stopped = True
        for proxy_id in list(self.by_id):
            self.end(proxy_id)
