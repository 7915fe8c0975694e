"""Alias checks, which mirror the health of a service or node."""

import asyncio
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING

from rostra.agent.checks.check import CRITICAL, PASSING, WARNING, Result
from rostra.agent.checks.spec import CheckSpec
from rostra.agent.registration import following
from rostra.agent.registration.last_run import Gap
from rostra.server.state.engine.rows import (
    CheckRow,
    is_maintenance,
    read_row,
)

if TYPE_CHECKING:
    from rostra.agent.cluster.caching.cache import Results
    from rostra.agent.cluster.interface import Key


#: The outputs by which the catalog shows that a check of another node has no result yet.
_NO_RESULT = (Gap.ABSENCE.value, Gap.REBOOT.value)
#: The end of the output of an alias whose target has no output.
_MIRRORS_NO_OUTPUT = '" failing: '


def alias_result(node: str, service_id: str, checks: Iterable[CheckRow], *, service_exists: bool) -> Result:
    """Return the worst status among the node's own checks and, if `service_id` is set, those of that service.

    The status that a proxy takes from its service is left out. Otherwise a service with an alias of its own proxy could
    never recover.
    """
    status = PASSING
    output = "No checks found."
    for check in checks:
        if check.service_id not in ("", service_id) or check.id.startswith(following.FOLLOWED_STATUS):
            continue
        if check.status == PASSING:
            if status == PASSING:
                output = "All checks passing."
            continue
        if check.status == WARNING and status != PASSING:
            continue
        status = WARNING if check.status == WARNING else CRITICAL
        output = f'Aliased check "{check.name}" failing: {check.output}'
        if status == CRITICAL:
            break
    if service_id and not service_exists:
        return Result(CRITICAL, f"Service {service_id} could not be found on node {node}")
    return Result(status, output)


def follow(spec: CheckSpec, results: Results, observe: Callable[[Result, bool], None]) -> Callable[[], None]:
    """Watch a service on another node, and return a function that stops the watches.

    `observe` gets the service's health, and whether it has failed: a check without a result has not. A new check shows
    its first result only by a change of its status or output, so a first failure without any output is missed.
    """
    from rostra.server.state.discovery.catalog import NodeServices
    from rostra.server.state.discovery.health import NodeChecks

    services = results.live(NodeServices(spec.alias_node), token=spec.token)
    checks = results.live(NodeChecks(spec.alias_node), token=spec.token)

    def is_mirrored(check_id: Key) -> bool:
        row = checks.rows.get(check_id)
        return row is not None and read_row(CheckRow, row).service_id in ("", spec.alias_service)

    mirrored = set(filter(is_mirrored, checks.rows))
    new_ids: set[str] = set()

    def checks_changed() -> None:
        mirrored.difference_update(checks.changed_keys)
        mirrored.update(filter(is_mirrored, checks.changed_keys))
        refresh()

    def refresh() -> None:
        nonlocal new_ids
        if services.is_ready and checks.is_ready:
            rows = [read_row(CheckRow, checks.rows[key]) for key in sorted(mirrored)]
            exists = ("s", spec.alias_service) in services.rows
            mirror = partial(alias_result, spec.alias_node, spec.alias_service, service_exists=exists)
            blank = filter(_looks_new, rows)
            new_ids = {row.id for row in blank if row.id in new_ids or row.modify_index == row.create_index}
            with_results = [row for row in rows if row.id not in new_ids and not row.output.endswith(_NO_RESULT)]
            observe(mirror(rows), mirror(with_results).status == CRITICAL)

    removers = (services.on_change(refresh), checks.on_change(checks_changed))
    asyncio.get_running_loop().call_soon(refresh)

    def stop() -> None:
        for remove in removers:
            remove()

    return stop


def _looks_new(row: CheckRow) -> bool:
    """Return whether an agent runs this check, and it is critical without any output."""
    is_run = bool(row.type) and not is_maintenance(row.id)
    return is_run and row.status == CRITICAL and (not row.output or row.output.endswith(_MIRRORS_NO_OUTPUT))
