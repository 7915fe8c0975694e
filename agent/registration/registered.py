"""The agent's local state of a service or check, in addition to its catalog row."""

import asyncio
import time
from collections.abc import Callable
from dataclasses import dataclass
from functools import lru_cache

from msgspec import Struct, field

from rostra.agent.checks.check import CRITICAL, PASSING, Thresholds
from rostra.agent.checks.flaps import Flaps
from rostra.agent.checks.kinds import ALIAS
from rostra.agent.checks.periodic import Deadline
from rostra.agent.checks.spec import CheckSpec
from rostra.server.state.engine.rows import BESIDE_DEFINITION, FLAP_SCORE, CheckRow, ServiceRow
from rostra.wire.values.durations import SECOND, format_duration

_NO_REASON = "Maintenance mode is enabled for this {}, but no reason was provided. This is a default message."


@dataclass(slots=True, eq=False)
class LocalService:
    row: ServiceRow
    token: str = ""
    sidecar_of: str = ""  # id of the service whose definition asked for this proxy
    from_file: int = 0  # the reading of the configuration files that defined it; 0: registered over HTTP, and stored
    is_new: bool = True  # not synced yet, so catalog changes by others belong to an earlier registration
    saved_checks: frozenset[str] = frozenset()  # IDs of the checks in this service's file; others have their own file


class LocalCheck(Struct, eq=False):
    """A registered check and its timers.

    `spec` is None for a check that only displays a state and is never run: maintenance mode, or a proxy's problem.
    """

    row: CheckRow
    spec: CheckSpec | None = None
    token: str = ""
    from_file: int = 0
    thresholds: Thresholds = field(default_factory=Thresholds)
    flaps: Flaps = field(default_factory=Flaps)
    #: Since when it fails (monotonic). It follows the results, not the initial status or the one that damping holds.
    critical_since: float | None = None
    failed_at: float = field(default_factory=time.monotonic)  # of its last result other than passing, or its creation
    is_unconfirmed: bool = False  # its stored status was outdated, and it has not passed since
    changes: int = 0  # how often the result's status has changed
    ttl: Deadline | None = None
    task: asyncio.Task[None] | None = None
    stop: Callable[[], None] = lambda: None
    quiet_until: float = 0.0  # an output-only change before this time waits
    output_timer: asyncio.TimerHandle | None = None
    hold_timer: asyncio.TimerHandle | None = None
    follows: str = ""  # the ID of the service from which a proxy takes this check, see following.py
    size_bytes: int = 0  # what it counts towards its service's size limit, see bounds.py

    def alias_target(self, node: str) -> str | None:
        """Return the ID of the local service whose health this alias check mirrors, or "" if it mirrors the node
        itself.

        `node` is this agent's node name. Return None if the check is not an alias, or if its target is on another node.
        """
        spec = self.spec
        is_local_alias = spec is not None and spec.type == ALIAS.name and spec.alias_node in ("", node)
        return spec.alias_service if spec is not None and is_local_alias else None

    def is_damped(self, disabled_by_agent: bool | None) -> bool:
        """Return whether flap damping applies: the agent or the check enables it, and neither disables it.

        An alias is never damped, because it shows the status of other checks.
        """
        spec = self.spec
        if spec is None or spec.type == ALIAS.name or spec.disable_flap_damping or disabled_by_agent:
            return False
        return spec.enable_flap_damping or disabled_by_agent is False

    @property
    def lacks_result(self) -> bool:
        """True if the check is critical only because it has no result yet."""
        return self.spec is not None and self.flaps.status == CRITICAL and self.critical_since is None

    def after(self, status: str, output: str, now: float, *, may_hold: bool = True) -> CheckRow:
        """Record a check result, and return the check's new catalog row.

        While flap damping is in effect for the check, the row's status can get worse but not better.
        """
        row = self.row
        flaps = self.flaps
        self.is_unconfirmed &= status == CRITICAL
        if status != flaps.status:
            self.changes += 1
        worst = flaps.observe(status, now)
        if not may_hold:
            flaps.release()  # otherwise, enabling damping would bring back an earlier failure
        if not flaps.is_held(now):
            is_same = status == row.status and output == row.output and not row.definition
            return row if is_same else row._replace(status=status, output=output, definition={})
        if worst == row.status and row.definition:
            return row
        return row._replace(status=worst, output=output, definition={FLAP_SCORE: round(flaps.score(now), 1)})

    def shown(self, now: float) -> CheckRow:
        """Return the check's row with its current flap score.

        The score in the catalog may be older: the catalog is not updated when only the score changes.
        """
        row = self.row
        return row._replace(definition={FLAP_SCORE: round(self.flaps.score(now), 1)}) if row.definition else row

    def with_interval(self, row: CheckRow) -> CheckRow:
        """Return a row of this check with the `Interval` and `Timeout` that current Consul shows, if it has a probe."""
        spec = self.spec
        if spec is None or not spec.interval_s:
            return row
        return row._replace(definition=row.definition | _timing(spec.interval_s, spec.timeout_s))

    def end_timers(self) -> None:
        for timer in filter(None, (self.output_timer, self.hold_timer)):
            timer.cancel()
        self.output_timer = self.hold_timer = None

    def to_keep(self, wall: float) -> dict[str, object]:
        """Return the check's state to store for a restart.

        The flap score is not stored, so the state has the status of the latest result, not the one that flap damping
        holds.
        """
        row = self.row
        if self.flaps.status != row.status:
            row = row._replace(status=self.flaps.status, output="")
        kept: dict[str, object] = {
            "id": row.id,
            "service_id": row.service_id,
            "type": row.type,
            "status": row.status,
            "output": row.output,
        }
        if self.ttl is not None and row.status != CRITICAL:
            kept["expires_at"] = wall + self.ttl.ttl_s
        if self.critical_since is not None:
            kept["has_failed"] = True
        return kept


class Change(Struct):
    """The IDs of the services and checks that one change to the registry added, replaced or removed.

    `proxies` has the IDs of the proxies whose configuration the change may affect.
    """

    services: set[str] = field(default_factory=set)
    checks: set[str] = field(default_factory=set)
    proxies: set[str] = field(default_factory=set)


@lru_cache(64)
def _timing(interval_s: float, timeout_s: float) -> dict[str, object]:
    seconds = {"Interval": interval_s, "Timeout": timeout_s}
    return {BESIDE_DEFINITION[name]: format_duration(round(value * SECOND)) for name, value in seconds.items()}


def maintenance_row(node: str, what: str, check_id: str, reason: str) -> CheckRow:
    """Return the critical check that puts a "node" or a "service" into maintenance mode."""
    name = f"{what.capitalize()} Maintenance Mode"
    notes = reason or _NO_REASON.format(what)
    return CheckRow(node, check_id, name, CRITICAL, notes, type="maintenance")


def critical_sidecar_check(node: str, check_id: str, name: str, proxy: LocalService, output: str) -> LocalCheck:
    """Return a check that takes a sidecar out of the mesh, and leaves its service in DNS."""
    check = proxy_problem_check(node, check_id, proxy, output)
    check.row = check.row._replace(name=name, status=CRITICAL)
    return check


def proxy_problem_check(node: str, check_id: str, service: LocalService, output: str) -> LocalCheck:
    """Return the check that shows a proxy's problem among the checks of `service`."""
    row = CheckRow(node, check_id, "Envoy has a problem", PASSING, output=output[:1024], service_id=service.row.id)
    row = row._replace(service_name=service.row.name, service_tags=service.row.tags)
    return LocalCheck(row, token=service.token, from_file=service.from_file)
