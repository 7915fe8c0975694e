"""Close the listeners of draining proxies (`registration/drains.py`), and end each drain on time.

Inbound listeners close once callers have had time to hear of the deregistration. An upstream listener stays open until
another registration claims its address. A *successor* is a claimant with the same identity and the same upstream: it
listens beside the draining proxy first, so that the port never closes. Any other claimant gets the address at once.

A successor's application may have connected through the draining proxy before that. So a proxy *lingers* after its
timeout, without listeners, while all of its connections lead to upstreams that a successor has.
"""

import asyncio
import math
from collections.abc import Iterator
from contextlib import suppress
from time import monotonic

from rostra.agent.definitions.proxy_kinds import SIDECAR
from rostra.agent.proxies.envoy.admin import active_listeners
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.envoy.supervision.resets import request_reset
from rostra.agent.proxies.envoy.supervision.sockets import Selection
from rostra.agent.proxies.snapshots.placement import bind_key
from rostra.agent.proxies.snapshots.upstreams import bind_of, upstreams_of, variant_of
from rostra.agent.proxies.supervision.connections import connections_of
from rostra.agent.registration.drains import Bind, Drain, ListenerPlan
from rostra.agent.registration.proxy_choice import NOMAD_PREFIX, service_of, wants_supervision
from rostra.agent.registration.registered import LocalService
from rostra.connect_proxy.hot_restart import RETIRED_S_MAX
from rostra.mesh.fields import Json
from rostra.runtime.concurrency.tasks import wait_at_most
from rostra.runtime.observability import log as _log

#: How long inbound listeners stay open for the callers that have not yet heard of the deregistration.
NOTICE_S = 0.5
#: How long both proxies listen, so that the draining one empties its accept queue.
OVERLAP_S = 0.1
#: The longest that a request to register or deregister waits for the proxies.
SETTLE_S = 3.0
LOOK_S = 0.25
LOOK_WHILE_WAITING_S = 0.02
LOOK_WHILE_LINGERING_S = 5.0
#: How long a lingering proxy may take to report its connections. It also has this long to find a restarted agent.
SILENT_S = 35.0
_TRANSPARENT = ("transparent",)

log = _log.get("agent.proxies")


class Drainer:
    """Keeps the `ListenerPlan` of each draining proxy and of each successor current."""

    def __init__(self, envoys: Envoys) -> None:
        self._envoys = envoys
        self._local = envoys.local
        self._drains = envoys.local.drains
        self._woken = asyncio.Event()
        self._started_s = monotonic()
        self._applied: dict[str, ListenerPlan] = {}

    async def run(self) -> None:
        """Advance the drains until cancelled."""
        unsubscribe = self._local.on_change(self._local_changed)
        self._drains.settled = self._settled
        self._drains.merged_config = self._merged_config
        try:
            while True:
                self._woken.clear()
                self._advance()
                await wait_at_most(LOOK_S if self._applied else None, self._woken.wait())
        finally:
            self._drains.settled = None
            self._drains.merged_config = None
            unsubscribe()

    def _local_changed(self) -> None:
        if self._local.last_change.proxies and (self._drains.proxies or self._applied):
            self._woken.set()

    def _merged_config(self, proxy_id: str) -> Json:
        """Return the `config` that a proxy's processes were last given, or {} if it has none."""
        configs = self._envoys.configs
        if gateway := configs.gateways.by_id.get(proxy_id):
            return gateway.followed.config
        feed = self._envoys.feed_of(proxy_id)
        candidates = configs.followed(proxy_id), feed.proxies[proxy_id].followed if feed else None
        return next((one.resolved.config for one in candidates if one and one.resolved.config), {})

    async def _settled(self, service_ids: set[str]) -> None:
        """Wait until these proxies accept no calls if they drain, and no draining proxy has their upstream ports."""
        deadline = monotonic() + SETTLE_S
        reassigned = {proxy_id for proxy_id in service_ids if proxy_id in self._drains.reassigned}
        for proxy_id in reassigned:
            del self._drains.reassigned[proxy_id]
        while monotonic() < deadline:
            self._advance()
            draining = filter(self._is_running, service_ids & self._drains.proxies.keys())
            is_open = any(not (self._drains.plan_of(i).refuses_inbound and self._is_current(i)) for i in draining)
            if not is_open and all(map(self._has_identity, reassigned)) and not any(self._holders(service_ids)):
                return
            await asyncio.sleep(LOOK_WHILE_WAITING_S)
        for proxy_id in {proxy_id for proxy_id, is_successor in self._holders(service_ids) if not is_successor}:
            log.warn("drain ended early", proxy=proxy_id, reason="it has not closed a port that another service needs")
            self._drains.end(proxy_id)

    def _holders(self, service_ids: set[str]) -> Iterator[tuple[str, bool]]:
        """Yield each draining proxy that is about to leave a port to one of these, and whether that is a successor."""
        for proxy_id, proxy in self._drains.proxies.items():
            for bind, claimant, is_successor in self._claims(proxy) if self._is_running(proxy_id) else ():
                is_closed = bind in self._drains.plan_of(proxy_id).released and self._is_current(proxy_id)
                starts_later = is_successor and not wants_supervision(claimant)
                if claimant.row.id in service_ids and not (is_closed or starts_later):
                    yield proxy_id, is_successor

    def _advance(self) -> None:
        if self._envoys.tasks.stopped:
            return
        drains = self._drains
        drains.joins = {}
        for proxy_id, drain in list(drains.progress.items()):
            if drain.lingers:
                continue
            if monotonic() >= drain.ends_s:
                self._time_out(drains.proxies[proxy_id], drain)
            elif (plan := self._plan(drains.proxies[proxy_id], drain)) != drain.plan:
                drains.set_plan(proxy_id, plan)
        before = self._applied
        self._applied = {proxy_id: drains.plan_of(proxy_id) for proxy_id in (*drains.proxies, *drains.joins)}
        for proxy_id in {proxy_id for proxy_id, _ in before.items() ^ self._applied.items()}:
            self._envoys.configs.gateways.end(proxy_id)  # the gateway's next request builds a new snapshot
            self._envoys.moved(proxy_id)
            for feed in self._envoys.feeds:
                feed.retry_listeners()

    def _time_out(self, proxy: LocalService, drain: Drain) -> None:
        if not self._inherited(proxy):
            self._end(proxy.row.id)
            return
        drain.lingers = True
        released = drain.plan.released.union(self._upstreams(proxy))
        plan = drain.plan._replace(refuses_inbound=True, lost_application=True, released=released)
        self._drains.set_plan(proxy.row.id, plan)
        self._envoys.tasks.start(f"drain {proxy.row.id}", self._linger(proxy, drain))

    async def _linger(self, proxy: LocalService, drain: Drain) -> None:
        proxy_id = proxy.row.id
        envoys = self._envoys
        heard_s = self._started_s
        while self._drains.progress.get(proxy_id) is drain:
            lacks_envoy = not envoys.is_decided or (envoys.name_of(proxy_id) and not envoys.view_of(proxy_id))
            found = await connections_of(envoys, [proxy.row])
            inherited = self._inherited(proxy)
            own = {target[0].lower() for target in self._upstreams(proxy).values()} - inherited
            if found.silent or lacks_envoy:
                is_needed = monotonic() < heard_s + SILENT_S
            else:
                heard_s = monotonic()
                is_needed = bool(found.rows)
            builtin = envoys.configs.followed(proxy_id)
            stale = builtin.stale_hosts if builtin else ()  # its snapshot no longer has these upstreams
            must_close = any(
                direction == "inbound" or destination.lower() in own or peer in stale
                for _, direction, _, destination, peer, *_ in found.rows
            )
            if is_needed and inherited and not must_close and monotonic() < drain.ends_s + RETIRED_S_MAX:
                await asyncio.sleep(LOOK_WHILE_LINGERING_S)
            elif self._drains.progress.get(proxy_id) is drain:
                self._end(proxy_id)

    def _end(self, proxy_id: str) -> None:
        log.info("drain ended", proxy=proxy_id)
        self._drains.end(proxy_id)

    def _inherited(self, proxy: LocalService) -> set[str]:
        """Return the names of a proxy's upstreams that a successor has, which is registered or within its timeout."""
        upstreams = self._upstreams(proxy).items()
        found = set[str]()
        for other_id, other in self._local.with_draining.items() if upstreams else ():
            drain = self._drains.progress.get(other_id)
            is_live = drain is None or monotonic() < drain.ends_s
            if is_live and service_of(other.row) == service_of(proxy.row) and _share_network(proxy, other):
                found |= {target[0].lower() for _, target in upstreams & self._upstreams(other).items()}
        return found

    def _plan(self, proxy: LocalService, drain: Drain) -> ListenerPlan:
        """Return a draining proxy's next plan, and tell its successors which listeners to join."""
        now = monotonic()
        released = set(drain.plan.released)
        successors: dict[Bind, str] = {}
        for bind, claimant, is_successor in self._claims(proxy):
            if is_successor:
                successors.setdefault(bind, claimant.row.id)
            else:
                released.add(bind)
        joins = self._drains.joins
        shares_ports = proxy.row.id in self._applied and self._builtin_is_current(proxy.row.id)
        for bind in successors.keys() - released:
            successor = successors[bind]
            has_joined = bind in self._applied.get(successor, ListenerPlan()).joined
            if has_joined and bind not in drain.taken_s and self._listens(successor, bind):
                drain.taken_s[bind] = math.inf
                self._envoys.tasks.start(f"hand over a port of {proxy.row.id}", self._steer(drain, bind, successor))
            if now >= drain.taken_s.get(bind, math.inf) + OVERLAP_S:
                released.add(bind)
            elif has_joined or shares_ports:
                joins[successor] = joins.get(successor, frozenset()) | {bind}
        application_port = (proxy.row.proxy or {}).get("local_service_port", 0)
        lost = any(service_of(one.row) != service_of(proxy.row) for one in self._users(proxy, application_port))
        is_due = lost or now >= drain.began_s + NOTICE_S or any(self._users(proxy, proxy.row.port))
        refuses = drain.plan.refuses_inbound or is_due
        return drain.plan._replace(refuses_inbound=refuses, lost_application=lost, released=frozenset(released))

    async def _steer(self, drain: Drain, bind: Bind, successor: str) -> None:
        """Send a port's new connections to the successor's Envoy once it is ready. A built-in proxy takes them."""
        if name := self._envoys.name_of(successor):
            directory = self._envoys.directory / name
            if await active_listeners(directory) is None:
                del drain.taken_s[bind]
                return
            with suppress(OSError):  # then the kernel divides new connections between both proxies
                await request_reset(directory, Selection(released={bind}))
        drain.taken_s[bind] = monotonic()

    def _users(self, proxy: LocalService, port: int) -> Iterator[LocalService]:
        """Yield the registered services on a proxy's network that have this port."""
        found = (self._local.services[i] for i in self._local.inventory.services_by_port[port]) if port else ()
        return (one for one in found if _share_network(proxy, one))

    def _claims(self, proxy: LocalService) -> Iterator[tuple[Bind, LocalService, bool]]:
        """Yield a draining proxy's upstream address, a service that needs it, and whether that is a successor."""
        local = self._local
        released = self._drains.plan_of(proxy.row.id).released
        for bind, target in self._upstreams(proxy).items():
            if bind in released and self._is_current(proxy.row.id):
                continue
            is_indexed = bind[1] and target != _TRANSPARENT
            registered = local.inventory.services_by_upstream_port[bind[1]] if is_indexed else local.services
            for other in map(local.services.__getitem__, registered):
                for its_bind, its_target in self._upstreams(other).items() if _share_network(proxy, other) else ():
                    if _collide(bind, its_bind):
                        is_same = (its_bind, its_target, service_of(other.row)) == (bind, target, service_of(proxy.row))
                        yield bind, other, is_same
            users = self._users(proxy, bind[1])
            yield from ((bind, one, False) for one in users if _collide(bind, (one.row.address or bind[0], bind[1])))

    def _upstreams(self, proxy: LocalService) -> dict[Bind, tuple[str, ...]]:
        """Return the destination of each of a proxy's upstream listeners."""
        if proxy.row.kind != SIDECAR:
            return {}
        view = self._envoys.view_of(proxy.row.id)
        found: dict[Bind, tuple[str, ...]] = {
            bind_key(at): _TRANSPARENT for at in (view.traffic.redirected if view else ())
        }
        for one in upstreams_of(proxy.row.proxy or {}):
            if at := bind_of(one):
                found[bind_key(at)] = one["destination_name"], one.get("datacenter", ""), variant_of(one)
        return found

    def _has_builtin(self, proxy_id: str) -> bool:
        envoys = self._envoys
        is_expected = envoys.runs_builtin(proxy_id) or not envoys.feed_of(proxy_id)
        return is_expected and envoys.configs.has_process(proxy_id)

    def _is_running(self, proxy_id: str) -> bool:
        is_connected = self._has_builtin(proxy_id) or self._envoys.feed_of(proxy_id) is not None
        return is_connected and proxy_id not in self._envoys.configs.revocations.closed

    def _is_current(self, proxy_id: str) -> bool:
        """Return whether each running process of a proxy has responded to its latest configuration."""
        feed = self._envoys.feed_of(proxy_id)
        if feed and (feed.proxies[proxy_id].followed.is_due or not feed.is_current(proxy_id)):
            return False
        return self._builtin_is_current(proxy_id)

    def _builtin_is_current(self, proxy_id: str) -> bool:
        return not self._has_builtin(proxy_id) or self._envoys.configs.is_current(proxy_id)

    def _has_identity(self, proxy_id: str) -> bool:
        """Return whether all processes of a proxy use its current registration."""
        feed = self._envoys.feed_of(proxy_id)
        if feed and not feed.proxies[proxy_id].followed.is_of(self._local.services.get(proxy_id)):
            return False
        needs_builtin = self._envoys.runs_builtin(proxy_id) or not feed
        return (self._has_builtin(proxy_id) or not needs_builtin) and self._is_current(proxy_id)

    def _listens(self, proxy_id: str, bind: Bind) -> bool:
        """Return whether a proxy listens at `bind`, or has tried to and waits for the address."""
        feed = self._envoys.feed_of(proxy_id)
        compiled = feed.proxies[proxy_id].compiled if feed else None
        builtin = self._envoys.configs.snapshot_of(proxy_id) if self._has_builtin(proxy_id) else None
        upstreams = builtin.upstreams if builtin else ()
        binds = {*(compiled.addresses if compiled else ()), *(bind_key(one.bind) for one in upstreams)}
        return bind in binds and self._is_current(proxy_id)


def _collide(one: Bind, other: Bind) -> bool:
    return one == other or (one[1] == other[1] and bool({one[0], other[0]} & {"0.0.0.0", "::"}))


def _share_network(proxy: LocalService, other: LocalService) -> bool:
    """Return whether two services compete for ports. A container has its own address, and runs its own proxy."""
    if other.row.id.startswith(NOMAD_PREFIX):
        return False
    addresses = {proxy.row.address, other.row.address} - {""}
    return len(addresses) < 2 or (wants_supervision(proxy) and wants_supervision(other))
