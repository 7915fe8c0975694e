"""Run this node's checks, and apply their results: thresholds, flap damping, aliases and TTL expiry.

A check keeps its status across re-registration and restarts. Only a TTL check keeps it across reboots (`last_run.py`).
A check without a result is critical, but has not *failed*: only a failure leads to deregistration. A change of output
alone is announced at most once per `check_update_interval_s`.
"""

import asyncio
import math
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from typing import TYPE_CHECKING, Protocol

from rostra.agent.checks import kinds, tcp
from rostra.agent.checks.check import CRITICAL, PASSING, Result, Thresholds, cap_reported, expired_output
from rostra.agent.checks.exposed import ExposedChecks
from rostra.agent.checks.flaps import HELD_ABOVE, Flaps
from rostra.agent.checks.periodic import Deadline, run_periodically
from rostra.agent.checks.spec import CheckSpec
from rostra.agent.checks.url import without_secrets
from rostra.agent.cluster.interface import Servers
from rostra.agent.definitions.definition import Scripts
from rostra.agent.registration import following
from rostra.agent.registration.alias_checks import alias_result, follow
from rostra.agent.registration.bounds import check_bytes
from rostra.agent.registration.changes import ChangeFeed
from rostra.agent.registration.inventory import Inventory
from rostra.agent.registration.last_run import Gap
from rostra.agent.registration.local_files import STATES
from rostra.agent.registration.recovery import Recovery
from rostra.agent.registration.registered import LocalCheck, LocalService
from rostra.agent.registration.store import RegistrationStore
from rostra.mesh.fields import Json
from rostra.runtime.concurrency.tasks import AGAIN_MAX_S, Tasks
from rostra.runtime.network.targets import Targets
from rostra.runtime.observability import log as _log
from rostra.server.state.engine.normalize import is_worse
from rostra.server.state.engine.rows import (
    CheckRow,
)
from rostra.server.state.history.timeline import OUTPUT_CHARS_MAX
from rostra.wire.errors import BadRequest, NotFound, RostraError
from rostra.wire.methods.timeline import HELD_CHANGES_MAX, TIMELINE_REPORT, HeldChange

if TYPE_CHECKING:
    from rostra.agent.cluster.caching.cache import Results

log = _log.get("agent.local")

#: Extra room for the note that says an output was truncated or its TTL expired.
REMARK_BYTES = 128
STATUS_TELL_S = 10.0
LOGGED_OUTPUT_CHARS_MAX = 256
#: How long a sidecar that passed may take to listen again after a restart of the agent.
SIDECAR_SETTLES_S = 5.0
#: The limit on changes that wait to be reported. The oldest are dropped.
WAITING_MAX = 512
REPORT_EVERY_S = 1.0
_SCRIPTS_DISABLED = "This check cannot run: set enable_script_checks, define it in a file, or deregister it."


class CheckSettings(Protocol):
    """The agent's settings that affect checks. They are read at each use, because a reload changes some of them."""

    node: str
    targets: Targets
    results: Results | None
    check_update_interval_s: float
    output_bytes_max: int
    discard_output: bool
    disable_flap_damping: bool | None
    scripts: Scripts
    recovery: Recovery

    def random(self) -> float: ...
    def wall(self) -> float: ...
    def at_listener(self, spec: CheckSpec) -> CheckSpec: ...

    def dials_mesh_gateway(self, spec: CheckSpec) -> bool: ...


@dataclass(eq=False, repr=False)
class CheckRunner:
    """Starts and stops the agent's health checks.

    It notifies the registry's listeners of check results. A caller that adds or removes a check must notify them
    itself.
    """

    _settings: CheckSettings
    _inventory: Inventory
    _changes: ChangeFeed
    _store: RegistrationStore
    _exposed: ExposedChecks
    _tasks: Tasks

    def __post_init__(self) -> None:
        self._statuses = _log.RateLimited(log, STATUS_TELL_S)
        self.held_changes = HeldChanges(self._settings.wall)

    def put(self, spec: CheckSpec, from_file: int) -> None:
        """Start running `spec`. A replaced check keeps its status, and an unchanged check keeps running."""
        before = self._inventory.checks.get(spec.id)
        is_same = before is not None and before.spec == spec and before.row.service_id == spec.service_id
        is_forbidden = self._is_forbidden(spec, from_file)
        if before is not None and is_same and is_forbidden == self._is_forbidden(spec, before.from_file):
            before.from_file = from_file
            return
        owner = self._inventory.services.get(spec.service_id)
        row = CheckRow(
            node=self._settings.node,
            id=spec.id,
            name=spec.name,
            status=spec.status,
            notes=spec.notes,
            service_id=spec.service_id,
            service_name=owner.row.name if owner else "",
            service_tags=owner.row.tags if owner else (),
            type=spec.type,
        )
        kept = self._store.states.pop(spec.id, None)
        if is_forbidden:  # without the check, its instance would count as passing
            if before is not None:
                self.stop(before)
            log.warn("a stored script check is not started, because script checks are disabled", check=spec.id)
            self.add(LocalCheck(row._replace(status=CRITICAL, output=_SCRIPTS_DISABLED), spec, spec.token))
            return
        is_state_lost = self._store.is_damaged(STATES, spec.id)
        if is_state_lost:
            row = row._replace(status=CRITICAL)
        if before is not None and before.spec is not None:
            self.stop(before)
            row = row._replace(status=before.row.status, output=before.row.output)
            kept = None
        elif kept is not None and kept.get("type") == spec.type and kept.get("service_id") == spec.service_id:
            row = row._replace(status=kept["status"], output=kept["output"])
        else:
            kept = None
        is_outdated = before is None and self._store.gap.outdates(spec.type)
        has_failed = before.critical_since is not None if before else bool(kept and kept.get("has_failed"))
        initial = spec.status if from_file else CRITICAL  # a registration's status is as old as the registration
        is_reset = is_outdated and is_worse(initial, row.status)
        if is_reset:
            row = row._replace(status=initial, output=self._store.gap.value)
        check = LocalCheck(row, spec, spec.token, from_file, Thresholds.of(spec), Flaps(row.status))
        check.is_unconfirmed = (is_outdated or bool(before and before.is_unconfirmed)) and row.status == CRITICAL
        if kept is not None and self._store.gap is Gap.REBOOT:
            has_expired = kept.get("expires_at", math.inf) <= self._settings.wall()
            check.is_unconfirmed |= has_expired or row.status == CRITICAL
        if has_failed and not is_outdated:
            check.critical_since = time.monotonic()
        with suppress(BadRequest):  # one that an earlier release stored may exceed today's limit
            check.size_bytes = check_bytes(self._settings.node, spec)
        self.add(check)
        if before is not None and before.spec is not None:
            check.flaps = before.flaps
            check.row = row._replace(definition=before.row.definition)
            if before.row.definition:  # flap damping continues, unless the new definition disables it
                self._set(check, check.flaps.status, row.output, has_failed)
        self._start_check(check, spec, None if is_reset else kept)
        has_moved = before is not None and (before.row.type, before.row.service_id) != (spec.type, spec.service_id)
        if has_moved or is_state_lost or is_reset:
            self.keep_state(check)  # a restart must find this status

    def _is_forbidden(self, spec: CheckSpec, from_file: int) -> bool:
        """Return whether this is a script check that was registered over HTTP while that was still allowed."""
        return not from_file and not self._settings.scripts.remote and kinds.of(spec).runs_programs

    def add(self, check: LocalCheck) -> None:
        self._inventory.put_check(check)
        self._changes.pending.checks.add(check.row.id)

    def drop(self, check: LocalCheck) -> list[tuple[str, str]]:
        """Stop and remove a check. Return the (kind, ID) of its files in the data directory, for the caller to
        delete.
        """
        self.stop(check)
        self._inventory.remove_check(check.row.id)
        self._changes.pending.checks.add(check.row.id)
        return [("checks", check.row.id), (STATES, check.row.id)]

    def stop(self, check: LocalCheck) -> None:
        check.stop()
        check.stop = lambda: None
        if check.task is not None:
            check.task.cancel()
        check.end_timers()

    def probe_again(self, check: LocalCheck) -> None:
        """Cancel a check's running probe, and start its schedule again."""
        if check.task is not None and check.spec is not None:
            check.task.cancel()
            self._start_check(check, check.spec, None)

    def set_ttl_status(self, check_id: str, status: str, output: str = "") -> None:
        """Set the status of a TTL check and restart its timer. Raises NotFound if there is no such TTL check."""
        check = self._inventory.checks.get(check_id)
        if check is None or check.spec is None or check.ttl is None:
            raise NotFound(f'CheckID "{check_id}" does not have associated TTL')
        check.ttl.renew()
        before = check.row.status
        self._observe(check, Result(status, cap_reported(output, check.spec.output_bytes_max)))
        if check.row.status == before:  # a new status has been stored already, with the new expiry
            self.keep_state(check)

    def refresh_aliases(self, *service_ids: str) -> None:
        """Recompute the alias checks that mirror these services, and make their sidecars follow them.

        The ID "" stands for the node and recomputes all local alias checks, because each of them includes the node's
        checks.
        """
        for service_id in service_ids:
            for proxy in self._inventory.proxies_around(service_id):
                self._follow(proxy)
        aliases = self._inventory.aliases
        targets = aliases.keys() if "" in service_ids else service_ids
        for check in [self._inventory.checks[check_id] for target in targets for check_id in aliases[target]]:
            self.refresh_alias(check)

    def _follow(self, proxy: LocalService) -> None:
        """Give a sidecar the maintenance mode, the status and the overridden tags of its service."""
        inventory = self._inventory
        service = following.service_behind(inventory, proxy)
        if service and following.follows_tags(inventory, proxy, service) and proxy.row.tags != service.row.tags:
            proxy.row = proxy.row._replace(tags=service.row.tags)
            for check in inventory.checks_of(proxy.row.id):
                check.row = check.row._replace(service_tags=service.row.tags)
            self._changes.note_service(proxy.row)
        for prefix, derive in following.DERIVED_CHECKS.items():
            before = inventory.checks.get(prefix + proxy.row.id)
            wanted = derive(inventory, proxy, service) if service else None
            # A sidecar does not return to the mesh because its service is deregistered, only if it is registered again.
            if before and (service or proxy.is_new or before.follows in inventory.services):
                self.drop(before)
            if wanted:
                self.add(wanted)

    def refresh_alias(self, check: LocalCheck) -> None:
        """Recompute a check if it is an alias of this node or of one of its services."""
        target = check.alias_target(self._settings.node)
        if target is None or check.spec is None:
            return
        watched = [*self._inventory.checks_of(""), *(self._inventory.checks_of(target) if target else ())]
        others = [other for other in watched if other is not check]
        mirror = partial(alias_result, self._settings.node, target, service_exists=target in self._inventory.services)
        result = mirror([other.row for other in others])
        has_failed = result.status == CRITICAL
        if has_failed:
            has_failed = mirror([other.row for other in others if not other.lacks_result]).status == CRITICAL
        self._observe_alias(check, result, has_failed)

    def _start_check(self, check: LocalCheck, spec: CheckSpec, kept: Json | None) -> None:
        kind = kinds.of(spec)
        if kind is kinds.TTL:
            left_s = None
            if kept is not None and kept.get("expires_at"):
                left_s = min(spec.ttl_s, max(0.0, kept["expires_at"] - self._settings.wall()))
            check.ttl = Deadline(spec.ttl_s, lambda: self._expire(check), first_s=left_s)
            check.stop = check.ttl.stop
        elif kind.probe is None:
            if spec.alias_node and spec.alias_node != self._settings.node and self._settings.results is not None:
                check.stop = follow(spec, self._settings.results, partial(self._observe_alias, check))
        else:
            owner = self._inventory.services.get(spec.service_id)
            # A sidecar's process starts with the agent, so keep the stored status until it has had time to listen.
            settles = kept is not None and check.row.status != CRITICAL and owner is not None and bool(owner.sidecar_of)
            work = partial(
                run_periodically,
                spec,
                partial(self._probe, kind.probe),
                observe=partial(self._observe, check),
                is_critical=lambda: check.row.status == CRITICAL,
                settles_s=SIDECAR_SETTLES_S if settles else 0.0,
                random=self._settings.random,
            )
            most_s = max(AGAIN_MAX_S, spec.interval_s)
            check.task = self._tasks.supervise(f"check {spec.id}", work, first_s=spec.interval_s, most_s=most_s)

    async def _probe(self, probe: kinds.Probe, spec: CheckSpec) -> Result:
        spec = self._exposed.routed(self._settings.at_listener(spec))
        if spec.type == "tcp" and self._settings.dials_mesh_gateway(spec):
            return await tcp.run(spec, self._settings.targets, awaits_close=True)
        result = await probe(spec, self._settings.targets)
        target = spec.grpc or spec.http or spec.tcp or spec.udp or spec.h2ping
        return Result(result.status, without_secrets(result.output, target))

    def _observe(self, check: LocalCheck, result: Result) -> None:
        if result.status != PASSING:
            self._settings.recovery.note_failure(check)
        status = check.thresholds.observe(result.status)
        if status is not None:
            self._set(check, status, result.output, status == CRITICAL)

    def _observe_alias(self, check: LocalCheck, result: Result, has_failed: bool) -> None:
        """Apply a result without thresholds, because an alias gets one only when its target changes."""
        assert check.spec is not None
        if result.status != PASSING:
            self._settings.recovery.note_failure(check)
        self._set(check, result.status, cap_reported(result.output, check.spec.output_bytes_max), has_failed)

    def _expire(self, check: LocalCheck) -> None:
        self._set(check, CRITICAL, expired_output(check.row.output), True)
        self.keep_state(check)

    def _set(self, check: LocalCheck, status: str, output: str, has_failed: bool) -> None:
        """Apply a result; only this method changes a check's status. A change of output alone may be announced later.

        `has_failed` is true for a critical result, unless an alias only mirrors checks that have no result yet.
        """
        if self._inventory.checks.get(check.row.id) is not check:
            return  # the check was removed while its probe was running
        shown = (
            ""
            if self._settings.discard_output
            else cap_reported(output, self._settings.output_bytes_max, remark_bytes=REMARK_BYTES)
        )
        row = check.row
        loop = asyncio.get_running_loop()
        previous_result = check.flaps.status
        is_new_outcome = has_failed is (check.critical_since is None)
        if is_new_outcome:
            check.critical_since = time.monotonic() if has_failed else None
        check.row = check.after(
            status, shown, loop.time(), may_hold=check.is_damped(self._settings.disable_flap_damping)
        )
        if status != previous_result and check.row.definition and check.row.status == row.status:
            self.held_changes.add(row.id, previous_result, status, shown)
        has_changed = check.row.status != row.status or check.row.definition != row.definition
        if has_changed or row.definition:
            check.end_timers()
        # the status is held; apply this result when the hold expires, unless a newer one arrives
        if check.row.definition:
            check.hold_timer = loop.call_at(check.flaps.held_until, self._set, check, status, output, has_failed)
        if is_new_outcome and not has_changed:  # such as the first failure of a check that began as critical
            self.keep_state(check)
            self.refresh_aliases(row.service_id)
        if check.row is row:
            return
        if has_changed:
            self._log_status(check, was=row.status)
            check.quiet_until = loop.time() + self._settings.check_update_interval_s
            self.keep_state(check)
            self._changes.pending.checks.add(row.id)
            self.refresh_aliases(row.service_id)
            self._changes.announce()
        elif loop.time() >= check.quiet_until:
            self._announce_output(check)
        elif check.output_timer is None:
            check.output_timer = loop.call_at(check.quiet_until, self._announce_output, check)

    def _log_status(self, check: LocalCheck, *, was: str) -> None:
        """Log a status change with the start of its output. A flapping check that is not held is rate limited."""
        row = check.row
        level = "info" if row.status == PASSING else "warn"
        service = {"service": row.service_id}
        fields: dict[str, object] = {
            "check": row.id,
            **(service if row.service_id else {}),
            "status": row.status,
            "was": was,
            **({"output": row.output[:LOGGED_OUTPUT_CHARS_MAX]} if row.output else {}),
        }
        event = "check is flapping; its status is held until it is stable" if row.definition else "check changed"
        if row.definition or check.flaps.score(asyncio.get_running_loop().time()) <= HELD_ABOVE:
            log.write(level, event, fields)
        else:
            self._statuses.write(level, event, f"{row.id} {row.status} {event}", fields)

    def _announce_output(self, check: LocalCheck) -> None:
        if check.output_timer is not None:
            check.output_timer.cancel()
        check.output_timer = None
        check.quiet_until = asyncio.get_running_loop().time() + self._settings.check_update_interval_s
        self._changes.pending.checks.add(check.row.id)
        self._changes.announce()

    def keep_state(self, check: LocalCheck) -> None:
        if check.spec is not None and self._inventory.checks.get(check.row.id) is check:
            state = check.to_keep(self._settings.wall())
            self._store.save_soon(check.row.id, state, fails_closed=state["status"] != PASSING)


# Report the check changes that flap damping keeps out of the catalog, so that the health history has them too.
#
# The reports bypass the Raft log, which flap damping exists to protect.


class HeldChanges:
    """The held changes that no server has stored yet. `wall` returns seconds since 1970."""

    def __init__(self, wall: Callable[[], float]) -> None:
        self._wall = wall
        self._waiting: deque[HeldChange] = deque(maxlen=WAITING_MAX)
        self._has_changes = asyncio.Event()
        self._last_ms = 0

    def add(self, check_id: str, previous_status: str, status: str, output: str) -> None:
        at_ms = int(self._wall() * 1000)
        if 0 <= self._last_ms - at_ms < WAITING_MAX:  # the time identifies a change, so it must not repeat
            at_ms = self._last_ms + 1
        self._last_ms = at_ms
        self._waiting.append((at_ms, check_id, previous_status, status, output[:OUTPUT_CHARS_MAX]))
        self._has_changes.set()

    async def report(self, servers: Servers) -> None:
        """Send the changes to this agent's server, until cancelled."""
        while True:
            await self._has_changes.wait()
            await asyncio.sleep(REPORT_EVERY_S)
            if not servers.connected:  # a report that waited for a connection would carry an outdated time
                continue
            changes = list(islice(self._waiting, HELD_CHANGES_MAX))
            try:
                await servers.call(TIMELINE_REPORT, {"now_ms": int(self._wall() * 1000), "changes": changes}, once=True)
            except BadRequest:
                pass  # a repetition would be refused too
            except RostraError:
                continue
            while self._waiting and self._waiting[0] in changes:
                self._waiting.popleft()
            if not self._waiting:
                self._has_changes.clear()


# Alias checks, which mirror the health of another service or node.
#
# For a target on this node, `check_runner.py` calls the pure `alias_result` whenever the target changes. A target on
# another node is followed with watches.
