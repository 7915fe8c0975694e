"""What an agent knows of one of its services or checks, beside the row that the catalog gets."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import dataclass, field

from rostra.agent.checks.check import CRITICAL, PASSING, Thresholds
from rostra.agent.checks.periodic import Deadline
from rostra.agent.checks.spec import CheckSpec
from rostra.server.state.rows import CheckRow, ServiceRow

_NO_REASON = "Maintenance mode is enabled for this {}, but no reason was provided. This is a default message."


@dataclass(slots=True, eq=False)
class LocalService:
    row: ServiceRow
    token: str = ""
    sidecar_of: str = ""  # id of the service whose definition asked for this proxy
    from_file: int = 0  # which reading of the configuration files had it; 0: it came over HTTP, and is kept on disk
    is_new: bool = True  # the catalog has not got it yet: what others have written there is of an earlier one


@dataclass(slots=True, eq=False)
class LocalCheck:
    """`spec` is None for maintenance and for remarks, which nothing runs."""

    row: CheckRow
    spec: CheckSpec | None = None
    token: str = ""
    from_file: int = 0
    thresholds: Thresholds = field(default_factory=Thresholds)
    critical_since: float | None = None  # monotonic
    changes: int = 0  # of its status
    ttl: Deadline | None = None
    task: asyncio.Task[None] | None = None
    stop: Callable[[], None] = lambda: None
    quiet_until: float = 0.0  # an output-only change before this time waits
    output_timer: asyncio.TimerHandle | None = None


def maintenance_row(node: str, what: str, check_id: str, reason: str) -> CheckRow:
    """The check that takes a "node" or a "service" out of answers."""
    name, notes = f"{what.capitalize()} Maintenance Mode", reason or _NO_REASON.format(what)
    return CheckRow(node, check_id, name, CRITICAL, notes, type="maintenance")


def remark(
    node: str, services: dict[str, LocalService], checks: dict[str, LocalCheck], proxy_id: str, output: str
) -> bool:
    """Puts the check that tells a proxy's problems into `checks`, or takes it out. Whether that changed anything."""
    check_id, proxy = f"_envoy:{proxy_id}", services.get(proxy_id)
    before = checks.get(check_id)
    if before is not None and before.spec is not None:  # somebody has registered one of that name
        return False
    if proxy is None or not output:
        return checks.pop(check_id, None) is not None
    of = services.get(proxy.sidecar_of, proxy)
    row = CheckRow(node, check_id, "Envoy has a problem", PASSING, output=output[:1024], service_id=of.row.id)
    row = row._replace(service_name=of.row.name, service_tags=of.row.tags)
    checks[check_id] = LocalCheck(row, token=of.token, from_file=of.from_file)
    return before is None or before.row != row
