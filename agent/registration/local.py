"""The agent's local registry: the services and checks that this node should have in the catalog.

The agent is the authority for its node, and `anti_entropy.py` makes the catalog match. Changes come from HTTP
(`agent/api/agent/services.py`), configuration files and check results. A caller's change runs to completion even if the
caller is cancelled, and changes to one service or check are serialized. A registration is on disk (`store.py`) before
it is visible, unless the disk hangs for longer than a grace period. A change that takes an instance out of service is
visible first, and succeeds even if the disk is full.
`on_change` announces each change, and `check_runner.py` runs the checks.

The cost of a change must not depend on the number of services and checks: use the indexes of `inventory.py`, never
scan.
"""

import asyncio
import random as _random
import time
from collections import ChainMap
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field, replace
from functools import wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

from rostra.acl.authorizer import EVERYTHING, Authorizer
from rostra.agent.checks.check import CRITICAL
from rostra.agent.checks.exposed import ExposedChecks
from rostra.agent.checks.spec import GATEWAY_LISTENING, OUTPUT_BYTES_MAX, SIDECAR_LISTENING, CheckSpec
from rostra.agent.cluster.contact import Contact
from rostra.agent.definitions.definition import (
    SIDECAR_SUFFIX,
    Scripts,
    ScriptsDisabled,
    ServiceDefinition,
    check_address,
    expand_sidecar_checks,
    follow_listener,
    listener_address,
    parse_check,
    parse_service,
    with_gateway_check,
    with_ip_addresses,
)
from rostra.agent.definitions.proxy_kinds import SIDECAR
from rostra.agent.definitions.proxy_limits import refuse_beyond_limits
from rostra.agent.definitions.proxy_support import unapplied_in_registration
from rostra.agent.registration.bounds import (
    refuse_reserved,
    refuse_taken_ports,
    refuse_too_large,
    refuse_while_held,
    renamed,
)
from rostra.agent.registration.changes import ChangeFeed
from rostra.agent.registration.check_runner import CheckRunner
from rostra.agent.registration.drains import Drains
from rostra.agent.registration.inventory import Inventory, upstream_listeners
from rostra.agent.registration.local_files import read_kept
from rostra.agent.registration.proxy_choice import wants_supervision
from rostra.agent.registration.recovery import RECOVERY_MAX_S, Recovery
from rostra.agent.registration.registered import (
    Change,
    LocalCheck,
    LocalService,
    critical_sidecar_check,
    maintenance_row,
    proxy_problem_check,
)
from rostra.agent.registration.rights import authorize_registration, refuse_sockets
from rostra.agent.registration.sidecar_ports import Listing, SidecarPorts, port_is_busy_here
from rostra.agent.registration.store import RegistrationStore
from rostra.mesh.fields import Json
from rostra.mesh.gateways import MESH
from rostra.mesh.unapplied import refusals
from rostra.runtime.clocks.ticks import next_tick
from rostra.runtime.concurrency.tasks import Tasks, finish_all, shield
from rostra.runtime.network.targets import ANYWHERE, Targets
from rostra.runtime.observability import conditions
from rostra.runtime.observability import log as _log
from rostra.server.state.engine.rows import (
    NODE_MAINTENANCE,
    PROXY_PROBLEM,
    SERVICE_MAINTENANCE,
    CheckRow,
    ServiceRow,
    is_maintenance,
)
from rostra.wire.errors import BadRequest, Internal, NotFound
from rostra.wire.feature_level import Hold

if TYPE_CHECKING:
    from rostra.agent.cluster.caching.cache import Results

log = _log.get("agent.local")

CHECK_UPDATE_INTERVAL_S = 300.0
REAP_EVERY_S = 30.0
OUTAGE_POLL_S = 1.0
STOP_S = 1.0
_LOST_REASON = "The reason is unknown: the disk was full, or the file was damaged."
_LOST_CHECK = "The stored definition of this check was damaged. Register the check again, or deregister it."


def _uncancellable[**P, T](
    change: Callable[P, Coroutine[object, object, T]],
) -> Callable[P, Coroutine[object, object, T]]:
    """Make a method of LocalAgent run to completion even if its caller is cancelled."""

    @wraps(change)
    async def done(*args: P.args, **kwargs: P.kwargs) -> T:
        local: Any = args[0]
        task = asyncio.get_running_loop().create_task(change(*args, **kwargs), name=change.__name__)
        local._ongoing.add(task)
        task.add_done_callback(local._ended)
        return await shield(task)

    return done


@dataclass(eq=False, repr=False, kw_only=True)
class LocalAgent:
    """The registry of this node's services and checks. The constructor does no IO; `start` loads the stored state."""

    node: str
    is_server: bool = False
    data_dir: Path | None = None
    bind_address: str = "127.0.0.1"
    scripts: Scripts = field(default_factory=Scripts)
    targets: Targets = ANYWHERE  # networks that checks and proxies may connect to
    results: Results | None = None
    contact: Contact = field(default_factory=Contact.established)
    has_acls: bool = False
    sidecar_ports: tuple[int, int] = (21000, 21255)
    expose_ports: tuple[int, int] = (21500, 21755)
    socket_dirs: tuple[str, ...] = ()  # see rights.py
    hold: Hold | None = None
    drain_timeout_s: float = 0.0
    inherits_address: bool = False  # a sidecar that the agent does not run defaults to its service's address
    check_update_interval_s: float = CHECK_UPDATE_INTERVAL_S
    output_bytes_max: int = OUTPUT_BYTES_MAX
    discard_output: bool = False
    disable_flap_damping: bool | None = None
    random: Callable[[], float] = _random.random
    port_is_busy: Callable[[str, int], bool] = port_is_busy_here
    wall: Callable[[], float] = time.time
    #: Returns the addresses that a mesh gateway is configured to bind, by its service ID.
    gateway_listeners: Callable[[str], Iterable[tuple[str, int]]] = lambda _: ()
    readings: int = 1  # how often the configuration files have been read

    def __post_init__(self) -> None:
        self.inventory = Inventory(self.node)
        self.services = self.inventory.services
        self.checks = self.inventory.checks
        #: The tokens of stored registrations that could not be restored, and that a later start may need.
        self.unrestored_tokens: set[str] = set()
        self._changes = ChangeFeed()
        self._store = RegistrationStore(self.data_dir)
        self.drains = Drains(self._store, self._changes, self.wall)
        #: The registered services and the draining proxies. `last_change.proxies` announces the end of a drain.
        self.with_draining: Mapping[str, LocalService] = ChainMap(self.services, self.drains.proxies)
        self.ports = SidecarPorts(self._store, self.sidecar_ports, self.port_is_busy)
        self.exposed_checks = ExposedChecks(self.expose_ports, self.checks, self._is_port_taken)
        self._tasks = Tasks("agent.checks")
        self.recovery = Recovery(self)
        self._runner = CheckRunner(self, self.inventory, self._changes, self._store, self.exposed_checks, self._tasks)
        self.held_changes = self._runner.held_changes
        self._changing: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._ongoing: set[asyncio.Task[object]] = set()
        self._started = asyncio.Event()

    async def start(self) -> None:
        """Restore the stored registrations. Register the services of configuration files afterwards."""
        await self._store.load_states()
        await self.ports.load()
        await self.drains.load(self.drain_timeout_s)
        for kept in await self._store.load_services():
            self._restore("service", kept, self._restore_service)
        for kept in await self._store.load_checks():
            self._restore("check", kept, self._restore_check)
        self._tasks.supervise("reap critical services", self._reap)
        self._tasks.supervise("repeat failed checks", self._repeat_failed_checks)
        self._tasks.supervise("store local changes", self._store.keep_retrying)
        self._tasks.supervise("store draining proxies", self.drains.keep_stored)
        self._runner.refresh_aliases("")
        self._started.set()

    async def forget_orphans(self) -> None:
        """Delete the stored checks whose service no longer exists, and replace the damaged ones.

        Call it after the services of the configuration files have been registered.
        """
        await self._store.remove_orphans(self.checks)
        await self._replace_damaged_checks()
        await self._store.set_aside_rest()
        await self._store.end_gap()
        self._tasks.supervise("note that the agent runs", self._store.keep_noting_run)
        self._tasks.supervise("ports of sidecars", self._maintain_ports)

    @property
    def storage_error(self) -> str:
        """Why some changes are in effect but not stored yet, or ""."""
        return self._store.problem

    async def forget_replaced_checks(self) -> None:
        """Delete the stored checks that a configuration file or a stored service now defines."""
        replaced = {check_id for check_id, check in self.checks.items() if check.from_file}
        replaced.update(*(service.saved_checks for service in self.services.values()))
        await self._store.remove(*(("checks", check_id) for check_id in replaced))

    async def stop(self) -> None:
        for check in self.checks.values():
            self._runner.stop(check)
        await self._tasks.stop()
        if self._ongoing:
            await asyncio.wait(self._ongoing, timeout=STOP_S)
        for task in list(self._ongoing):
            task.cancel()
        await self._store.close()

    def _ended(self, task: asyncio.Task[object]) -> None:
        self._ongoing.discard(task)
        if not task.cancelled():
            task.exception()  # mark it as retrieved: the caller may have been cancelled

    def on_change(self, callback: Callable[[], None], *, service_id: str | None = None) -> Callable[[], None]:
        """Subscribe to changes, as `ChangeFeed.subscribe` does. The callback finds the details in `last_change`."""
        return self._changes.subscribe(callback, service_id)

    @property
    def last_change(self) -> Change:
        return self._changes.last

    # -- services -------------------------------------------------------------------------------------------------

    @_uncancellable
    async def register_service(
        self,
        definition: Mapping[str, object],
        *,
        replace_existing_checks: bool = False,
        token: str = "",
        from_file: bool = False,
        can: Authorizer = EVERYTHING,
    ) -> str:
        """Add or replace a service with its checks and sidecar, and return its ID. Raises BadRequest, Denied,
        Conflict.
        """
        wanted = parse_service(definition, node=self.node)
        named = [f"service {wanted.row.id}", f"service {wanted.row.id + SIDECAR_SUFFIX}"]
        async with self._change(*named, *(["sidecar ports"] if wanted.sidecar is not None else [])):
            parts = self._with_sidecar(wanted, from_file, can)
            for sidecar, _ in parts[1:]:
                is_automatic = wanted.sidecar is not None and not wanted.sidecar.row.port
                await self.ports.keep(sidecar.row.id, sidecar.row.port, still=self.services, is_automatic=is_automatic)
            await self._put(parts, token, from_file, replace_existing_checks)
        return wanted.row.id

    async def preview_service(
        self,
        definition: Mapping[str, object],
        *,
        replace_existing_checks: bool = False,
        token: str = "",
        can: Authorizer = EVERYTHING,
    ) -> list[str]:
        """Do a dry run of `register_service`, and return labels for what would change, such as "port of service web".

        The values are left out, because definitions may hold secrets.
        """
        await self._started.wait()
        found = []
        for wanted, _ in self._with_sidecar(parse_service(definition, node=self.node), False, can):
            row = with_ip_addresses(wanted.row)
            before = self.services.get(wanted.row.id)
            refuse_too_large(self.node, row, wanted.checks)
            if before is None:
                found.append(f"service {row.id}")
            else:
                if row.enable_tag_override or row.tags == self.inventory.defined_tags[row.id]:  # overridden since
                    row = row._replace(tags=before.row.tags)
                names = [name for name, new, old in zip(row._fields, row, before.row, strict=True) if new != old]
                found += [f"{name} of service {row.id}" for name in names]
            specs = {spec.id: replace(spec, token=spec.token or wanted.token or token) for spec in wanted.checks}
            checks = {i: self.checks[i].spec for i in specs if i in self.checks}
            found += [f"check {i}" for i, spec in specs.items() if checks.get(i) != spec]
            if replace_existing_checks:
                others = (c.row.id for c in self.checks_of(row.id) if c.row.id not in specs)
                found += [f"check {i}" for i in others if not is_maintenance(i)]
        return found

    def _with_sidecar(
        self, wanted: ServiceDefinition, from_file: bool, can: Authorizer
    ) -> list[tuple[ServiceDefinition, str]]:
        """Validate and authorize the registration of a service and of its sidecar, if it has one.

        Return [(service, "")], followed by (sidecar, the service's ID) if there is a sidecar.
        """
        if wanted.row.kind == MESH and not wanted.checks and wants_supervision(LocalService(wanted.row)):
            wanted = with_gateway_check(wanted, self.bind_address)
        parts = [(wanted, "")]
        if wanted.sidecar is not None:
            parts.append((self._complete_sidecar(wanted.sidecar, wanted.row, from_file), wanted.row.id))
        for part, _ in parts:
            refuse_reserved(part.row.id, part.checks, is_server=self.is_server, from_file=from_file)
            refuse_while_held(part.checks, None if from_file else self.hold)
            refuse_beyond_limits(part.row, bind_address=self.bind_address)
        parts = [(replace(part, checks=tuple(map(_renamed, part.checks))), of) for part, of in parts]
        specs = [spec for part, _ in parts for spec in part.checks]
        authorize_registration(can, self.node, self.inventory, [part.row for part, _ in parts], specs)
        for spec in specs:
            self.scripts.allow(spec, from_file)
        replaced = {part.row.id for part, _ in parts}
        for part, _ in () if from_file else parts:
            before = self.services.get(part.row.id)
            stored = unapplied_in_registration(before.row) if before else ()
            if refused := refusals(unapplied_in_registration(part.row), stored):
                raise BadRequest(refused[0].refusal)
            others = (one.row for one in self.services.values() if one.row.id not in replaced)
            refuse_sockets(part.row, self.socket_dirs, others)
        for sidecar, parent_id in () if from_file else parts[1:]:
            refuse_taken_ports(LocalService(sidecar.row, sidecar_of=parent_id), self.inventory)
        return parts

    @_uncancellable
    async def deregister_service(self, service_id: str) -> None:
        """Remove a service, its checks, and the sidecar that came with it. A proxy then drains. Raises NotFound."""
        async with self._change(f"service {service_id}", f"service {service_id + SIDECAR_SUFFIX}"):
            if service_id not in self.services:
                raise NotFound(
                    f'Unknown service ID "{service_id}". Ensure that the service ID is passed, not the name.'
                )
            gone = [service_id]
            if (sidecar := self.services.get(service_id + SIDECAR_SUFFIX)) and sidecar.sidecar_of == service_id:
                gone.append(sidecar.row.id)
            files: list[tuple[str, str]] = []
            for each in gone:
                for check in self.checks_of(each):
                    files += self._runner.drop(check)
                service = self.inventory.remove_service(each)
                self.drains.begin(service, self.drain_timeout_s)
                self._changes.note_service(service.row)
                if not service.from_file:
                    files.append(("services", each))
            self._runner.refresh_aliases(*gone)
            self._changes.announce()
            drains = [self.drains.store()] if self.drains.has_unstored else []
            await finish_all(*drains, self._store.remove(*files))
        await self._move_to_vacant_ports()

    @_uncancellable
    async def service_maintenance(self, service_id: str, enable: bool, reason: str = "", *, token: str = "") -> None:
        """Enable or disable maintenance mode for a service. Raises NotFound."""
        service = self.services.get(service_id)
        if service is None:
            raise NotFound(f'No service registered with ID "{service_id}"')
        row = maintenance_row(self.node, "service", SERVICE_MAINTENANCE + service_id, reason)
        row = row._replace(service_id=service_id, service_name=service.row.name, service_tags=service.row.tags)
        await self._maintenance(row, enable, service.token or token)

    @_uncancellable
    async def node_maintenance(self, enable: bool, reason: str = "", *, token: str = "") -> None:
        await self._maintenance(maintenance_row(self.node, "node", NODE_MAINTENANCE, reason), enable, token)

    def report_proxy_problem(self, proxy_id: str, output: str) -> None:
        """Show a proxy's problem as a check of its service. An empty `output` removes the check."""
        check_id = PROXY_PROBLEM + proxy_id
        proxy = self.services.get(proxy_id)
        service = self.services.get(proxy.sidecar_of, proxy) if proxy is not None and output else None
        self._show(check_id, proxy_problem_check(self.node, check_id, service, output) if service else None)

    def report_invalid_leaf(self, proxy_id: str, output: str) -> None:
        """Give a registered sidecar a critical check. An empty `output` removes the check."""
        self._fail_sidecar(proxy_id, f"_leaf:{proxy_id}", "Leaf certificate", output)

    def report_refusal(self, proxy_id: str, output: str) -> None:
        """Give a sidecar that refuses all calls a critical check. An empty `output` removes the check."""
        self._fail_sidecar(proxy_id, f"_refusing:{proxy_id}", "Sidecar refuses all calls", output)

    def report_closed(self, proxy_id: str, is_closed: bool) -> None:
        """Give a closed proxy a critical check, or remove that check."""
        output = "The proxy is closed. `rostra proxy status` on its node shows the reason." if is_closed else ""
        self._fail_sidecar(proxy_id, f"_closed:{proxy_id}", "Proxy is closed", output)

    def _fail_sidecar(self, proxy_id: str, check_id: str, name: str, output: str) -> None:
        proxy = self.services.get(proxy_id) if output else None
        self._show(check_id, critical_sidecar_check(self.node, check_id, name, proxy, output) if proxy else None)

    def _show(self, check_id: str, check: LocalCheck | None) -> None:
        """Set or remove a check that the agent itself maintains."""
        before = self.checks.get(check_id)
        if check is not None:
            self._runner.add(check)
            if before is None or before.row != check.row:
                self._changes.announce()
        elif before is not None:
            self._runner.drop(before)
            self._changes.announce()

    def adopt_tags(self, service_id: str, tags: tuple[str, ...]) -> None:
        """Adopt the tags that somebody else wrote to the catalog (EnableTagOverride)."""
        service = self.services.get(service_id)
        if service is None or service.row.tags == tags:
            return
        service.row = service.row._replace(tags=tags)
        for check in self.checks_of(service_id):
            check.row = check.row._replace(service_tags=tags)
        self._changes.note_service(service.row)
        self._runner.refresh_aliases(service_id)
        self._changes.announce()

    def checks_of(self, service_id: str) -> list[LocalCheck]:
        """Return the checks of a service, or for "" those of the node."""
        return self.inventory.checks_of(service_id)

    # -- checks ---------------------------------------------------------------------------------------------------

    @_uncancellable
    async def register_check(
        self,
        definition: Mapping[str, object],
        *,
        token: str = "",
        from_file: bool = False,
        can: Authorizer = EVERYTHING,
    ) -> str:
        """Add or replace one check. Return the ID of the check's service, or "" for a check of the node.

        Raises BadRequest, NotFound or Denied.
        """
        spec = parse_check(definition, from_file=from_file)
        refuse_reserved("", (spec,), is_server=self.is_server, from_file=from_file)
        refuse_while_held((spec,), None if from_file else self.hold)
        spec = _renamed(spec)
        async with self._change(f"check {spec.id}", f"service {spec.service_id}"):
            authorize_registration(can, self.node, self.inventory, (), (spec,))
            self.scripts.allow(spec, from_file)
            if spec.service_id and spec.service_id not in self.services:
                raise NotFound(f'ServiceID "{spec.service_id}" does not exist')
            spec = replace(spec, token=spec.token or token)
            owner = self.services.get(spec.service_id)
            self._refuse_too_large(owner.row if owner is not None else None, [spec])
            is_new = spec.id not in self.checks
            if not from_file:
                is_draining = is_new and spec.status == CRITICAL
                save = self._store.save_critical_check if is_draining else self._store.save_check
                await save(spec.id, spec=spec)
            self._runner.put(spec, self.readings if from_file else 0)
            if is_new and not from_file:
                self._runner.keep_state(self.checks[spec.id])  # see `_replace_damaged_checks`
            self._runner.refresh_alias(self.checks[spec.id])
            self._runner.refresh_aliases(spec.service_id)
            self._changes.announce()
        return spec.service_id

    @_uncancellable
    async def deregister_check(self, check_id: str) -> None:
        """Remove one check. Raises NotFound."""
        known = self.checks.get(check_id)
        owner_id = known.row.service_id if known is not None else ""
        async with self._change(f"check {check_id}", f"service {owner_id}"):
            check = self.checks.get(check_id)
            if check is None:
                raise NotFound(
                    f'Unknown check ID "{check_id}". Ensure that the check ID is passed, not the check name.'
                )
            files = self._runner.drop(check)
            owner = self.services.get(check.row.service_id)
            self._runner.refresh_aliases(check.row.service_id)
            self._changes.announce()
            await self._store.remove(*files)
            if owner is not None and check_id in owner.saved_checks:
                await self._store_current(owner.row.id)

    async def set_ttl_status(self, check_id: str, status: str, output: str = "") -> None:
        """Set the status of a TTL check and restart its timer. Raises NotFound if there is no such TTL check."""
        self._runner.set_ttl_status(check_id, status, output)

    def deferred_outputs(self, among: Iterable[str] | None = None) -> frozenset[str]:
        """Return the IDs of the checks whose new output is not due to be synced until `check_update_interval` has
        passed.

        If `among` is given, only the checks with those IDs are considered.
        """
        return frozenset(i for i in (self.checks if among is None else among) if self.checks[i].output_timer)

    def over_http(self) -> tuple[list[LocalService], list[CheckSpec]]:
        """Return the services and checks that were registered over HTTP."""
        checks = [c.spec for c in self.checks.values() if c.spec is not None and not c.from_file]
        return [s for s in self.services.values() if not s.from_file], checks

    @_uncancellable
    async def put_back(self, services: list[LocalService], specs: list[CheckSpec]) -> None:
        """Restore the HTTP registrations that definitions from configuration files have replaced.

        `services` and `specs` are what `over_http` returned before the files were registered.
        """
        for service in services:
            if self.services.get(service.row.id) is not service:
                own = [spec for spec in specs if spec.service_id == service.row.id]
                await self._store.save_service(service, own)
                self._put_service(service, own)
        for spec in specs:
            if (now := self.checks.get(spec.id)) is None or now.from_file:
                await self._store.save_check(spec.id, spec=spec)
                self._runner.put(spec, 0)
        self._changes.announce()

    # -- changing -------------------------------------------------------------------------------------------------

    @asynccontextmanager
    async def _change(self, *names: str) -> AsyncIterator[None]:
        """Wait until `start` has finished, then hold a lock for each of `names`, such as "service web" or "check ping".

        Changes under different locks run concurrently, so that they can share an fsync. They may therefore interleave
        at any `await`.
        """
        await self._started.wait()
        held = []
        try:
            for name in sorted(set(names)):  # a fixed order prevents deadlocks
                lock = self._changing.setdefault(name, asyncio.Lock())
                await lock.acquire()
                held.append(lock)
            yield
        finally:
            for lock in held:
                lock.release()

    async def _put(
        self,
        parts: list[tuple[ServiceDefinition, str]],
        token: str,
        from_file: bool,
        replace_existing_checks: bool,
    ) -> None:
        """Write the validated service and its sidecar to disk, then add both to the registry in one step."""
        services: list[tuple[LocalService, list[CheckSpec]]] = []
        dropped: list[LocalCheck] = []
        for wanted, sidecar_of in parts:
            service_id = wanted.row.id
            before = self.services.get(service_id)
            if not sidecar_of and before is not None:
                sidecar_of = before.sidecar_of
            given = {spec.id for spec in wanted.checks}
            others = [c for c in self.checks_of(service_id) if c.row.id not in given]
            if replace_existing_checks:
                dropped += [c for c in others if not is_maintenance(c.row.id)]
                others = []
                refuse_too_large(self.node, wanted.row, wanted.checks)
            else:
                self._refuse_too_large(wanted.row, wanted.checks)
            kept = [c.spec for c in others if c.spec is not None and not c.from_file]
            service = LocalService(wanted.row, wanted.token or token, sidecar_of, self.readings if from_file else 0)
            services.append((service, [*wanted.checks, *kept]))
        saving = [
            self._store.remove(("services", service.row.id)) if from_file else self._store.save_service(service, specs)
            for service, specs in services
        ]
        try:
            await finish_all(*saving)
        except Internal:  # no part of a refused registration may appear after a restart
            await asyncio.gather(*(self._store_current(service.row.id) for service, _ in services))
            raise
        files = [file for check in dropped for file in self._runner.drop(check)]
        for (service, _), (wanted, _) in zip(services, parts, strict=True):
            self._put_service(service, wanted.checks)
        for wanted, _ in parts:
            for check in self.checks_of(wanted.row.id):
                self._runner.refresh_alias(check)
        self._runner.refresh_aliases(*(wanted.row.id for wanted, _ in parts))
        self._changes.announce()
        if files:
            await self._store.remove(*files)

    async def _store_current(self, service_id: str) -> None:
        """Make the file of a service match the registry, now or when the disk allows it."""
        service = self.services.get(service_id)
        if service is None or service.from_file:
            await self._store.remove(("services", service_id))
        else:
            checks = (c for c in self.checks_of(service_id) if c.row.id in service.saved_checks)
            specs = [c.spec for c in checks if c.spec is not None and not c.from_file]
            await self._store.save_service(service, specs, retry=True, tags=self.inventory.defined_tags[service_id])

    def _refuse_too_large(self, service: ServiceRow | None, specs: Sequence[CheckSpec]) -> None:
        """Raise BadRequest if adding the checks `specs` to its existing checks would make a service too large.

        If `service` is None, the checks belong to the node.
        """
        service_id = service.id if service is not None else ""
        inventory = self.inventory
        same = (self.checks.get(check_id) for check_id in {spec.id for spec in specs})
        replaced = [check for check in same if check is not None and check.row.service_id == service_id]
        others = inventory.check_count(service_id) - len(replaced)
        others_bytes = inventory.check_bytes[service_id] - sum(check.size_bytes for check in replaced)
        refuse_too_large(self.node, service, specs, others=others, others_bytes=others_bytes)

    def _put_service(self, service: LocalService, specs: Iterable[CheckSpec]) -> None:
        row = service.row = with_ip_addresses(service.row)
        if (before := self.services.get(row.id)) is not None:
            self._changes.note_service(before.row)  # it may have been a proxy
        self.drains.cancel(row)
        has_same_tags = row.tags == self.inventory.defined_tags.get(row.id)
        self.inventory.put_service(service)
        if before is not None and service.from_file and row.enable_tag_override and has_same_tags:
            row = service.row = row._replace(tags=before.row.tags)  # a reload keeps overridden tags
            service.is_new = before.is_new
        self._changes.note_service(row)
        for spec in specs:
            self._runner.put(replace(spec, token=spec.token or service.token), service.from_file)
        for check_id, kept in self._store.orphans.pop(row.id, {}).items():
            if check_id not in self.checks:
                self._restore("check", kept, self._restore_check)
        for check in self.checks_of(row.id):
            check.row = check.row._replace(service_name=row.name, service_tags=row.tags)

    def _is_port_taken(self, address: str, port: int) -> bool:
        indexes = self.inventory.services_by_port, self.inventory.services_by_upstream_port
        return any(port in index for index in indexes) or self.port_is_busy(address, port)

    async def _maintenance(self, row: CheckRow, enable: bool, token: str) -> None:
        async with self._change(f"check {row.id}", f"service {row.service_id}"):
            before = self.checks.get(row.id)
            if enable == (before is not None) or (row.service_id and row.service_id not in self.services):
                return
            if before is not None:
                files = self._runner.drop(before)
            else:
                self._runner.add(LocalCheck(row, token=token))
            self._runner.refresh_aliases(row.service_id)
            self._changes.announce()
            if before is not None:
                await self._store.remove(*files)
            else:
                await self._store.save_critical_check(row.id, maintenance=row._asdict(), token=token)

    # -- sidecars -------------------------------------------------------------------------------------------------

    def _complete_sidecar(self, sidecar: ServiceDefinition, parent: ServiceRow, from_file: bool) -> ServiceDefinition:
        """Return the sidecar with its address and port, and with the default checks if it defines none."""
        row = sidecar.row
        if self.inherits_address and not wants_supervision(LocalService(row, sidecar_of=parent.id)):
            row = row._replace(address=row.address or parent.address)
        before = self.services.get(row.id)
        port = row.port or (before.row.port if before is not None else 0)
        if not port and not from_file and self.contact.is_cut_off:  # a later file may still define the port's owner
            port = self._vacant_port(row)
        if not port:
            own = {port for _, port in upstream_listeners(row)}
            others = self.inventory.services_by_port
            draining = {one.row.port for one in self.drains.proxies.values()}
            address = row.address or self.bind_address
            port = self.ports.choose(row.id, address, lambda p: p in own or p in others, draining)
        sidecar = replace(sidecar, row=row._replace(port=port))
        if not sidecar.default_sidecar_checks:
            return sidecar
        bound = listener_address(sidecar.row, self.bind_address)
        parent_id = (row.proxy or {}).get("destination_service_id", "")
        listener = check_address(bound, port)
        return expand_sidecar_checks(sidecar, listener=listener, parent_id=parent_id)

    def at_listener(self, spec: CheckSpec) -> CheckSpec:
        """Point a mesh gateway's default check at an address that the gateway binds. Other checks stay as they are.

        The addresses are not known at registration, because proxy-defaults can change them.
        """
        gateway = self.services.get(spec.service_id) if spec.name == GATEWAY_LISTENING else None
        if gateway is None or spec.id != f"service:{spec.service_id}" or not wants_supervision(gateway):
            return spec
        bound = [check_address(*listener) for listener in self.gateway_listeners(spec.service_id)]
        return replace(spec, tcp=bound[0]) if bound and spec.tcp not in bound else spec

    def dials_mesh_gateway(self, spec: CheckSpec) -> bool:
        """Return whether a TCP check belongs to a mesh gateway, and dials one of the gateway's ports."""
        gateway = self.services.get(spec.service_id)
        if gateway is None or gateway.row.kind != MESH:
            return False
        ports = (gateway.row.port, *(port for _, port in self.gateway_listeners(spec.service_id)))
        # A gateway that hangs has no listeners here after a restart of the agent.
        return spec.name == GATEWAY_LISTENING or any(spec.tcp.endswith(f":{port}") for port in ports)

    # -- outages of the servers -----------------------------------------------------------------------------------

    def port_warnings(self, row: ServiceRow) -> list[str]:
        """Return a warning if, during an outage, no port that callers know leads to a sidecar's application."""
        if row.kind != SIDECAR or not self.contact.is_cut_off or self.ports.is_listed(row):
            return []
        application = Listing.of(row).application
        holders = [i for port in self.ports.listed_ports(row) for i in self.inventory.services_by_port[port]]
        if not application or any(Listing.of(self.services[i].row).application == application for i in holders):
            return []
        warning = f"no caller knows port {row.port} of {row.id} until the servers return"
        if port := self._vacant_port(row):
            return [f"{warning}; register the sidecar with port {port}, which they know"]
        if holders and row.id in self.ports.automatic:
            return [f"{warning}; it takes over the port of {holders[0]} if you deregister that instance"]
        return [warning]

    def _vacant_port(self, row: ServiceRow) -> int:
        """Return a free port at which callers expect a sidecar like this one, or 0."""
        draining = {one.row.port for one in self.drains.proxies.values()}
        own = {port for _, port in upstream_listeners(row)}
        for port in self.ports.listed_ports(row):
            is_unused = port not in own and port not in self.inventory.services_by_port
            if is_unused and (port in draining or not self._is_port_taken(row.address or self.bind_address, port)):
                return port
        return 0

    async def _move_to_vacant_ports(self) -> None:
        """During an outage, give each sidecar that no caller knows the port of a deregistered one that it replaces."""
        if not self.contact.is_cut_off or not self.ports.has_vacancy(self.inventory.services_by_port):
            return
        for sidecar_id in sorted(self.ports.automatic):
            async with self._change(f"service {sidecar_id}", "sidecar ports"):
                sidecar = self.services.get(sidecar_id)
                if sidecar and not self.ports.is_listed(sidecar.row) and (port := self._vacant_port(sidecar.row)):
                    await self._move(sidecar, port)

    async def _move(self, sidecar: LocalService, port: int) -> None:
        row = sidecar.row._replace(port=port, tags=self.inventory.defined_tags[sidecar.row.id])
        listener = check_address(listener_address(row, self.bind_address), port)
        specs = filter(None, (check.spec for check in self.checks_of(row.id)))
        moved = [replace(spec, tcp=listener) for spec in specs if spec.name == SIDECAR_LISTENING and spec.tcp]
        self._put_service(replace(sidecar, row=row), moved)
        self._runner.refresh_aliases(row.id)
        self._changes.announce()
        log.info("sidecar moved to a port that its callers know", proxy=row.id, port=port)
        await self.ports.keep(row.id, port, still=self.services)
        await self._store_current(row.id)

    async def _maintain_ports(self) -> None:
        while True:
            await next_tick(OUTAGE_POLL_S)
            await self.ports.store()
            await self._move_to_vacant_ports()

    async def _repeat_failed_checks(self) -> None:
        while True:
            await next_tick(OUTAGE_POLL_S)
            for check in self.recovery.due_probes():
                self._runner.probe_again(check)

    # -- reaping --------------------------------------------------------------------------------------------------

    async def _reap(self) -> None:
        """Run `reap_critical` periodically."""
        while True:
            await asyncio.sleep(REAP_EVERY_S)
            await self.reap_critical()

    async def reap_critical(self) -> None:
        """Deregister the services whose check has been failing for longer than `deregister_critical_service_after`."""
        now = time.monotonic()
        for check in list(self.checks.values()):
            spec = check.spec
            since = check.critical_since
            if spec is None or not spec.deregister_after_s or since is None or not spec.service_id:
                continue
            if self.contact.since_outage_s() < min(spec.deregister_after_s, RECOVERY_MAX_S):
                continue
            if now - since >= spec.deregister_after_s and spec.service_id in self.services:
                log.info(
                    "deregistering a service that was critical for too long", service=spec.service_id, check=spec.id
                )
                with suppress(NotFound):  # already deregistered
                    await self.deregister_service(spec.service_id)

    # -- restoring ------------------------------------------------------------------------------------------------

    def _restore(self, what: str, kept: Json, restore: Callable[[Json], None]) -> None:
        try:
            restore(kept)
        except (KeyError, TypeError, ValueError, AttributeError, BadRequest, ScriptsDisabled) as error:
            log.err(f"cannot restore a {what}, its file is left as it is", error=f"{type(error).__name__}: {error}")
            self.unrestored_tokens.add(str(kept.get("token", "")))
            problem = f"a {what} in {self.data_dir}/{what}s was not restored"
            remedy = f"Find the reason in the process log, and register the {what} again."
            conditions.record(f"stored {what}s", problem, remedy, for_s=conditions.EVENT_S)

    async def _replace_damaged_checks(self) -> None:
        """Put a critical check in the place of each damaged one, so that no instance returns to service.

        A file's name is a hash of the check's ID. The IDs of maintenance checks are known, and a check's stored state
        has its ID and its service.
        """
        if self._store.is_damaged("checks", NODE_MAINTENANCE):
            await self.node_maintenance(True, _LOST_REASON)
        for service_id in list(self.services):
            if service_id in self.services and self._store.is_damaged("checks", SERVICE_MAINTENANCE + service_id):
                await self.service_maintenance(service_id, True, _LOST_REASON)
        for check_id, state in list(self._store.states.items()):
            if self._store.is_damaged("checks", check_id):
                row = CheckRow(
                    self.node, check_id, check_id, CRITICAL, output=_LOST_CHECK, service_id=state["service_id"]
                )
                if service := self.services.get(row.service_id):
                    row = row._replace(service_name=service.row.name, service_tags=service.row.tags)
                await self._maintenance(row, True, "")

    def _restore_service(self, kept: Json) -> None:
        row = read_kept(ServiceRow, kept["service"])._replace(node=self.node)
        service = LocalService(row, kept.get("token", ""), kept.get("sidecar_of", ""), is_new=False)
        specs = [read_kept(CheckSpec, one) for one in kept.get("checks", ())]
        specs = [follow_listener(spec, row, self.bind_address) for spec in specs]
        service.saved_checks = frozenset(spec.id for spec in specs)
        refuse_reserved(row.id, specs, is_server=self.is_server)
        refuse_sockets(row, self.socket_dirs)
        self._put_service(service, specs)

    def _restore_check(self, kept: Json) -> None:
        stored = kept["maintenance"] if "maintenance" in kept else kept["spec"]
        if (service_id := stored.get("service_id")) and service_id not in self.services:
            self._store.add_orphan(service_id, stored, kept)
        elif "maintenance" in kept:
            row = read_kept(CheckRow, stored)._replace(node=self.node)
            if row.id not in self.checks:  # its service may have registered a damaged check again
                self._runner.add(LocalCheck(row, token=kept.get("token", "")))
        else:
            self._runner.put(read_kept(CheckSpec, stored), from_file=0)

    def limit(self, targets: Targets) -> None:
        """Restrict the networks that proxies (immediately) and checks (from their next run) may connect to."""
        if targets.networks != self.targets.networks:
            self.targets = targets
            self.reconfigure_proxies()

    def reconfigure_proxies(self) -> None:
        """Announce that a setting has changed which all proxies depend on."""
        self._changes.pending.proxies.update(i for i, service in self.with_draining.items() if service.row.kind)
        self._changes.announce()


def _renamed(spec: CheckSpec) -> CheckSpec:
    return renamed(spec, log.warn)
