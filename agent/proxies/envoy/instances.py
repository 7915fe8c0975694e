"""The Envoys of this host: which proxies need Envoy, which Envoy processes must run, and which are connected.

Each listener of a sidecar is served by either Envoy or the built-in proxy (`registration/proxy_choice.py`). That choice
depends on protocols, which config entries can change at any time, so this module watches those entries. If the host has
no usable Envoy binary, the built-in proxy serves all listeners. While an Envoy that a user started by hand serves a
proxy, the agent runs no process for that proxy.
"""

import asyncio
import json
import shutil
import socket
import tempfile
from collections.abc import Awaitable, Callable, Collection
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, partial
from hashlib import blake2b
from pathlib import Path
from typing import TYPE_CHECKING

from rostra.acl.authorizer import EVERYTHING
from rostra.agent.cluster.access.authorizers import Known
from rostra.agent.definitions.proxy_kinds import BUILTIN, PROXIES, SIDECAR
from rostra.agent.proxies.envoy.admin import ADMIN_SOCKET, ADS_SOCKET, any_listens
from rostra.agent.proxies.envoy.credentials.file_watches import FileWatches
from rostra.agent.proxies.envoy.failed_handshakes import FailedHandshakes
from rostra.agent.proxies.envoy.handover import Handover
from rostra.agent.proxies.envoy.previous_versions import PreviousVersions
from rostra.agent.proxies.envoy.reached_limits import ReachedLimits
from rostra.agent.proxies.envoy.supervision.leftover_files import remove_leftover_files
from rostra.agent.proxies.snapshots.placement import Placement, Role, Step, wanted_by
from rostra.agent.proxies.snapshots.proxy_configs import ProxyConfigs
from rostra.agent.proxies.snapshots.upstreams import with_defaults
from rostra.agent.proxies.snapshots.watch_set import WatchSet
from rostra.agent.proxies.xds.program import SERVES_MESH, find_envoy, unusable
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.proxy_choice import (
    ProxyChoice,
    divide,
    service_of,
    settings_of,
    wants_supervision,
)
from rostra.agent.settings.table import Config
from rostra.mesh.fields import Json
from rostra.mesh.gateways import API, INGRESS
from rostra.mesh.proxy_config import PAGE
from rostra.runtime.concurrency.essential_threads import in_essential_thread
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.observability import conditions
from rostra.runtime.observability.metrics import Histogram, Metrics
from rostra.server.state.engine.rows import ServiceRow
from rostra.server.state.mesh.ca import Roots
from rostra.wire.caller import Caller
from rostra.wire.conventions.refused_traffic import Problem
from rostra.wire.errors import RostraError

if TYPE_CHECKING:
    from rostra.acl.host_deny import HostDeny
    from rostra.agent.proxies.envoy.stream import Feed
    from rostra.agent.proxies.snapshots.envoy_snapshots import View

#: The name of the Envoy that sidecars share. It gets a suffix for sidecars that have bootstrap settings.
SHARED = "shared"
LOOK_AGAIN_S = 5.0
PROGRAM_PART = "Envoy program"


class _Divided:
    """Watches config entries to decide which listeners of one proxy belong to Envoy and which to the built-in proxy.

    If the servers return an error, the last decision stays in effect.
    """

    def __init__(self, owner: Envoys, row: ServiceRow, token: str, previous: _Divided | None) -> None:
        self._owner = owner
        self.row = row
        self.token = token
        self.division: ProxyChoice | None = previous.division if previous else None
        self.handover: Handover = (
            previous.handover if previous else Handover(owner, row.id, partial(owner.moved, row.id))
        )
        if previous and previous.row.kind != row.kind:  # a gateway must never be in a shared Envoy
            self.handover.want_envoy("")
        self.wanted: Placement = previous.wanted if previous else {}
        self._watched = WatchSet(owner.configs.results, self._changed, token=token)
        self._due: asyncio.Handle | None = None
        self._changed()

    def close(self) -> None:
        self._watched.close()
        if self._due is not None:
            self._due.cancel()

    def place(self) -> None:
        """Start moving each listener to the proxy chosen for it, or to the built-in proxy if no Envoy is usable.

        An Envoy that was started by hand serves all listeners whatever their protocol, so it needs no handover.
        """
        if self.division is None:
            return
        lacks = bool(self._owner.lack)
        at_once = lacks or self.row.id in self._owner.feeds.values()
        self.handover.want(dict.fromkeys(self.wanted, Step.BUILTIN) if lacks else self.wanted, at_once=at_once)

    def _changed(self) -> None:
        self._due = self._due or asyncio.get_running_loop().call_soon(self._decide)

    def _decide(self) -> None:
        watched = self._watched
        given = settings_of(self.row)
        self._due = None
        try:
            proxy = (watched.gather(lambda: (watched.rows(Roots()), with_defaults(given, watched))) or (None, None))[1]
        except RostraError:
            proxy = None if self.division else given
        if proxy is not None:
            proxy = self._owner.configs.with_agent_settings(proxy)
            division = divide(self.row.kind, proxy, self._owner.config().proxy_escape_hatches, not self._owner.lack)
            is_other = division != self.division
            self.division = division
            self.wanted = wanted_by(proxy) if self.row.kind == SIDECAR else {}
            self.place()
            if is_other:
                self._owner.changed([self.row.id])


@dataclass(eq=False)
class Envoys:
    """The registry of this host's Envoys. The constructor does no I/O.

    `feeds` has a key for each open ADS stream. The value is the proxy ID if that stream's Envoy was started by hand,
    and "" if the agent started it.
    """

    local: LocalAgent
    configs: ProxyConfigs
    config: Callable[[], Config] = Config
    authorize: Callable[[Caller], Awaitable[Known]] | None = None
    feeds: dict[Feed, str] = field(default_factory=dict)
    on_change: list[Callable[[], None]] = field(default_factory=list)
    compiling: asyncio.Lock = field(default_factory=asyncio.Lock)
    #: `is_needed` is set once a proxy needs Envoy or has one; `is_in_use` once this host is to run one.
    is_needed: asyncio.Event = field(default_factory=asyncio.Event)
    is_in_use: asyncio.Event = field(default_factory=asyncio.Event)
    #: Why this host cannot run Envoy; "" if it can.
    lack: str = ""
    #: By proxy ID: why the agent cannot open the proxy's Prometheus listener.
    page_problems: dict[str, str] = field(default_factory=dict)
    #: By proxy ID: why its scripts or authorization servers fail.
    extension_problems: dict[str, list[Problem]] = field(default_factory=dict)
    #: By proxy ID: its ports on which another process listens too.
    port_conflicts: dict[str, list[str]] = field(default_factory=dict)
    #: The IDs of the built-in proxies that do not respond to the agent.
    unresponsive: set[str] = field(default_factory=set)
    probe_errors: dict[str, str] = field(default_factory=dict)
    failed_handshakes: FailedHandshakes = field(default_factory=FailedHandshakes)
    reached_limits: ReachedLimits = field(default_factory=ReachedLimits)
    #: Milliseconds that an Envoy takes to acknowledge or reject an update.
    updates: Histogram = field(default_factory=Histogram)
    #: The names of the Envoys whose flows the agent reads.
    counted: set[str] = field(default_factory=set)
    #: The names of the Envoys whose reports of unknown JWT keys the agent reads.
    reporting_keys: set[str] = field(default_factory=set)
    #: The names of the Envoys whose spans and access logs the agent reads.
    recorded: set[str] = field(default_factory=set)
    #: The names of the Envoys whose reports of open connections the agent reads.
    reporting: set[str] = field(default_factory=set)
    #: Callbacks that receive those reports.
    on_reports: list[Callable[[list[Json]], None]] = field(default_factory=list)
    #: Whether a proxy without a configuration has a change of the host denies: see `proxies/unconfigured_envoys.py`.
    is_patched: Callable[[str, HostDeny], bool] = field(default=lambda proxy_id, deny: False)
    #: Set while pushes are traced: see agent/telemetry/control_spans.py.
    trace_push: Callable[[str, str, int, float, bool], None] | None = None
    #: For callbacks of `on_change`: the IDs of the proxies that the change concerns, or None for all.
    last_changed: Collection[str] | None = None
    tasks: Tasks = field(default_factory=lambda: Tasks("agent.proxies"))
    _is_tried: bool = False
    #: True once it is known for every proxy whether it needs Envoy, the built-in proxy or both. Until then, proxy
    #: processes that kept running through an agent restart must not be stopped.
    is_decided: bool = False
    _divided: dict[str, _Divided] = field(default_factory=dict)
    _names: dict[str, str] = field(default_factory=dict)  # by proxy ID: the name of its Envoy on this host
    #: By proxy ID: the state of its handover, which the next agent process needs for `resume`.
    handovers: dict[str, Json] = field(default_factory=dict)
    _roles: dict[str, dict[str, Role]] = field(default_factory=dict)  # by proxy ID and name of an Envoy
    _chosen: dict[str, str] = field(default_factory=dict)  # by proxy ID: the Envoy that fits its current settings
    _processes: dict[str, Json] = field(default_factory=dict)  # the last result of `processes`
    _pages: dict[str, str] = field(default_factory=dict)  # by proxy ID; see `metrics_addresses`
    _previous: dict[str, PreviousVersions] = field(default_factory=dict)  # by name of an Envoy
    _remover: Callable[[], None] | None = None

    def start(self) -> None:
        self.configs.placement_of = self._placement_of
        self._found("" if find_envoy() or self._is_running() else unusable(""))
        self._remover = self.local.on_change(lambda: self._compare(self.local.last_change.proxies))
        self.configs.tokens.on_change.append(self._compare_all)
        self.configs.revocations.on_change.append(self._wake_feeds)
        self._compare_all()
        if self.config().data_dir and not self.config().dev:
            stored_in = Path(self.config().data_dir).absolute() / "envoy"
            self.tasks.supervise("stored files of Envoy", partial(self.files.remove_unused, stored_in))
        self.tasks.supervise("files of ended Envoys", self._remove_leftover_files)

    async def _remove_leftover_files(self) -> None:
        config = self.config()
        directory = Path(config.data_dir, "envoy")
        if config.dev or not config.data_dir or not directory.exists():
            await self.is_in_use.wait()
            directory = self.directory
        await remove_leftover_files(directory, lambda name: not self.is_decided or name in self.names)

    def resume(self, handovers: dict[str, Json], processes: dict[str, Json]) -> None:
        """Adopt the proxies that an earlier agent process has left running. Call this right after `start`."""
        self._processes = processes
        for proxy_id in handovers.keys() & self._divided.keys():
            self._divided[proxy_id].handover.resume(handovers[proxy_id])

    async def stop(self) -> None:
        if self._remover is not None:
            self._remover()
            self.configs.tokens.on_change.remove(self._compare_all)
        for divided in self._divided.values():
            divided.close()
        await self.tasks.stop()
        if self.config().dev and self.is_in_use.is_set():
            shutil.rmtree(self.directory.parent, ignore_errors=True)

    def measure(self, metrics: Metrics) -> None:
        metrics.alias("xds.server.update", self.updates)
        metrics.gauge("xds.server.streams", lambda: len(self.feeds))
        metrics.gauge("xds.server.refused", lambda: sum(len(feed.session.refused) for feed in self.feeds))

    async def try_program(self) -> None:
        """Wait until a proxy needs Envoy, then poll until a usable Envoy binary is installed."""
        await self.is_needed.wait()
        while True:
            lack = await in_essential_thread(lambda: unusable(find_envoy()))
            self._is_tried = True
            if lack and self._is_running():
                problem = f"the running Envoy keeps serving, but no new one can start: {lack}"
                conditions.report(PROGRAM_PART, problem, "Repair the program before the proxies restart.")
                self._found("")
            else:
                conditions.clear(PROGRAM_PART)
                self._found(lack)
            self.changed()
            if not lack:
                return
            await asyncio.sleep(LOOK_AGAIN_S)

    def admit_running(self) -> None:
        """Let the Envoys of an earlier agent process connect, even while no proxy's settings are known."""
        if self._is_running():
            self.is_in_use.set()

    def _is_running(self) -> bool:
        """Return whether an Envoy of this host is running, as one does after a restart of the agent alone."""
        config = self.config()
        return bool(config.data_dir) and not config.dev and any_listens(Path(config.data_dir) / "envoy")

    def changed(self, proxy_ids: Collection[str] | None = None) -> None:
        """Recompute which Envoy serves each of `proxy_ids`, or each proxy of this host if `proxy_ids` is None.

        Then call the `on_change` callbacks and wake the ADS streams.
        """
        tables = self._names, self._roles, self._chosen, self._pages, self.handovers
        if proxy_ids is None or not self.is_decided:
            proxy_ids = None
            for table in tables:
                table.clear()
        self.last_changed = proxy_ids
        by_hand = {*self.feeds.values()}
        can_run = self._is_tried and not self.lack
        is_needed = False
        for proxy_id in self._divided if proxy_ids is None else proxy_ids:
            for table in tables:
                table.pop(proxy_id, None)
            if (division := self._division(proxy_id)) is None:
                continue
            handover = self._divided[proxy_id].handover
            has_envoy = division.has_envoy or handover.needs_envoy
            is_needed |= has_envoy
            if has_envoy and can_run and proxy_id not in by_hand:
                if division.has_envoy or not handover.move.serving:  # otherwise its Envoy only drains
                    self._chosen[proxy_id] = self._name(proxy_id, division)
                handover.want_envoy(self._chosen.get(proxy_id, handover.move.serving))
                self._names[proxy_id] = handover.move.serving
                self._roles[proxy_id] = handover.move.roles
            elif self._is_tried or not has_envoy:
                handover.want_envoy("")
            self.handovers[proxy_id] = handover.state()
            if PAGE in division.at_start:
                self._pages[proxy_id] = division.at_start[PAGE]
        if is_needed or self.feeds:
            self.is_needed.set()
        if not self.is_decided:
            is_divided = all(one.division for one in self._divided.values()) and (self._is_tried or not is_needed)
            self.is_decided = is_divided or bool(self.lack)
        for tell in (*self.on_change, *(feed.wake for feed in self.feeds)):
            tell()

    def moved(self, proxy_id: str) -> None:
        """Rebuild a sidecar's configuration after one of its listeners has moved to another handover step."""
        fed = (feed.all_proxies[proxy_id].followed for feed in self.feeds if proxy_id in feed.all_proxies)
        for followed in filter(None, (self.configs.followed(proxy_id), *fed)):
            followed.placement_changed()
        self.changed([proxy_id])
        for feed in self.feeds:
            feed.apply_role(proxy_id)

    def started_by_hand(self, proxy_id: str) -> None:
        """Handle the connection of an Envoy that was started by hand for this sidecar, by ending any handover at once.

        No handover is needed, because the agent stops running both the built-in proxy and its own Envoy for the
        sidecar.
        """
        if proxy_id in self._divided:
            self._divided[proxy_id].place()

    def handover_notes(self, proxy_id: str) -> list[str]:
        return self._divided[proxy_id].handover.notes() if proxy_id in self._divided else []

    def move_problem(self, proxy_id: str) -> str:
        return self._divided[proxy_id].handover.move.problem if proxy_id in self._divided else ""

    def _placement_of(self, proxy_id: str) -> Placement:
        return self._divided[proxy_id].handover.placement if proxy_id in self._divided else {}

    # -- what runs ------------------------------------------------------------------------------------------------

    def needs_envoy(self, proxy_id: str) -> bool:
        division = self._division(proxy_id)
        return division is not None and division.has_envoy

    def _division(self, proxy_id: str) -> ProxyChoice | None:
        one = self._divided.get(proxy_id)
        return one.division if one is not None else None

    def runs_builtin(self, proxy_id: str) -> bool:
        one = self._divided.get(proxy_id)
        if one is None or one.row.kind not in BUILTIN or proxy_id in self.feeds.values():
            return False
        return bool(self.lack or (one.division and one.division.has_builtin) or one.handover.needs_builtin)

    def name_of(self, proxy_id: str) -> str:
        """Return the name of the Envoy that this host runs for the proxy, or "" if there is none."""
        return self._names.get(proxy_id, "")

    @property
    def names(self) -> set[str]:
        return set[str]().union(*self._roles.values())

    @property
    def running_names(self) -> set[str]:
        """`names`, and the Envoys that still serve with the configuration of an earlier agent process."""
        return self.names | {feed.name for feed in self.feeds if feed.name and feed.session.unknown}

    @property
    def serving_names(self) -> set[str]:
        return set(self._names.values())

    def served_by(self, name: str) -> list[str] | None:
        return [i for i, its in self._roles.items() if name in its and self.proxy(i)] if self.is_decided else None

    def role_of(self, name: str, proxy_id: str) -> Role:
        return self._roles.get(proxy_id, {}).get(name, Role.DRAINS)

    def is_shared(self, name: str) -> bool:
        return name.startswith(SHARED)

    def processes(self) -> dict[str, Json]:
        """Return the settings of each Envoy that must run, by name. One that its proxies leave keeps its settings."""
        users = {name: proxy_id for proxy_id, roles in self._roles.items() for name in roles}
        chosen = {name: proxy_id for proxy_id, name in self._chosen.items()}
        kept = {name: how for name, how in self._processes.items() if name not in chosen}
        self._processes = {
            name: kept.get(name) or self._process(name, chosen.get(name, i)) for name, i in users.items()
        }
        return self._processes

    def metrics_addresses(self) -> dict[str, str]:
        """Return the address of each proxy's Prometheus listener, which the agent serves, by proxy ID."""
        others = {i: at for i, at in self.configs.metrics_addresses().items() if at and self._division(i) is None}
        return {i: at for i, at in (others | self._pages).items() if at and i not in self.feeds.values()}

    def feed_of(self, proxy_id: str) -> Feed | None:
        """Return the agent's state of the newest ADS stream that serves the proxy, or None if no stream serves it."""
        return next((feed for feed in reversed(self.feeds) if proxy_id in feed.proxies), None)

    def feed_named(self, name: str) -> Feed | None:
        """Return the ADS stream of the newest process of an Envoy that the agent runs."""
        return next((feed for feed in reversed(self.feeds) if name and feed.name == name), None)

    def previous_versions(self, name: str) -> PreviousVersions:
        """Return what the processes of an Envoy that the agent runs share. Those of ended Envoys are forgotten."""
        in_use = {*self.names, *(feed.name for feed in self.feeds)}
        self._previous = {its: one for its, one in self._previous.items() if its in in_use}
        return self._previous.setdefault(name, PreviousVersions(self.directory / f"{name}.previous"))

    def view_of(self, proxy_id: str) -> View | None:
        feed = self.feed_of(proxy_id)
        return feed.proxies[proxy_id].view if feed else None

    def proxy(self, proxy_id: str) -> ServiceRow | None:
        found = self.local.with_draining.get(proxy_id)
        return found.row if found is not None and found.row.kind in PROXIES else None

    async def rights_of(self, caller: Caller) -> Known:
        return await self.authorize(caller) if self.authorize else Known(EVERYTHING, "token")

    @cached_property
    def directory(self) -> Path:
        """Create and return the directory `envoy/`, which holds the ADS socket and a subdirectory for each Envoy.

        Its mode is 0711, so that Envoy's user can reach the socket. The mode of its parent keeps other users out.
        """
        config = self.config()
        found = Path(tempfile.mkdtemp(prefix="rostra-envoy-") if config.dev else config.data_dir).absolute() / "envoy"
        found.mkdir(exist_ok=True)
        found.chmod(0o711)
        self.is_in_use.set()
        return found

    @cached_property
    def files(self) -> FileWatches:
        return FileWatches(self.tasks, lambda: self.directory)

    @cached_property
    def loopbacks(self) -> tuple[str, ...]:
        with suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
            return "127.0.0.1", "::1"
        return ("127.0.0.1",)

    def _name(self, proxy_id: str, division: ProxyChoice) -> str:
        """Return the name of a proxy's Envoy. Sidecars with equal bootstrap settings share one."""
        is_apart = division.is_apart or self.config().proxy_shared is False
        mark = blake2b((proxy_id if is_apart else json.dumps(division.at_start)).encode(), digest_size=10).hexdigest()
        if is_apart:
            return f"own-{mark}"
        if division.at_start:
            return f"{SHARED}-{mark}"
        return SHARED

    def _process(self, name: str, proxy_id: str) -> Json:
        config = self.config()
        one = self._divided[proxy_id]
        service = "" if self.is_shared(name) else service_of(one.row)
        given = one.division.at_start if one.division else {}
        at_start = {key: value for key, value in given.items() if not key.endswith("_bind_addr")}  # sent by xDS
        if service and one.row.kind not in (API, INGRESS):
            at_start[SERVES_MESH] = True
        sockets = f"unix://../{ADS_SOCKET}", f"unix://{ADMIN_SOCKET}"
        return {
            "directory": str(self.directory / name),
            "start": [name, service, config.datacenter, *sockets, at_start],
            "threads": config.envoy_threads,
            "memory_mb": config.envoy_memory_mb,
            "resets": name in self.reporting and not (one.division and one.division.replaces_listener),
        }

    def _wake_feeds(self) -> None:
        for feed in self.feeds:
            feed.wake()

    def _found(self, lack: str) -> None:
        self.lack = lack
        self.configs.divide(not lack)
        for one in self._divided.values():
            one.place()

    def _compare_all(self) -> None:
        self._compare(list(self.local.with_draining))

    def _compare(self, proxy_ids: Collection[str]) -> None:
        """Start, replace or stop the watches of these proxy IDs to match their registrations."""
        is_other = False
        for proxy_id in proxy_ids:
            service = self.local.with_draining.get(proxy_id)
            before = self._divided.get(proxy_id)
            if service is not None and wants_supervision(service):
                token = self.configs.token_of(service)
                if before is not None and (before.row, before.token) == (service.row, token):
                    continue
                self._divided[proxy_id] = _Divided(self, service.row, token, before)
            elif before is None:
                continue
            else:
                self._divided.pop(proxy_id).handover.close()
            if before is not None:
                before.close()
            is_other = True
        if is_other or not self.is_decided:
            self.changed(proxy_ids)
        for feed in self.feeds if proxy_ids else ():
            if any(proxy_id in feed.all_proxies for proxy_id in proxy_ids):
                feed.look_at_registrations()
