"""What a caller must be allowed to register something at an agent."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from rostra.acl.authorizer import DENIED, Authorizer
from rostra.agent.checks import kinds
from rostra.agent.checks.spec import CheckSpec
from rostra.agent.registration.inventory import Inventory
from rostra.server.state.catalog import mesh_destination
from rostra.server.state.rows import ServiceRow
from rostra.wire.errors import Denied


def authorize_registration(
    can: Authorizer,
    node: str,
    present: Inventory,
    services: Sequence[ServiceRow],
    checks: Iterable[CheckSpec],
) -> None:
    """Raises Denied unless `can` may write all that is registered, and all that it replaces.

    Asked once the definition is read, so that no spelling is missed, and at the moment at which it counts. A proxy
    is found as its destination, so that name counts as well as its own. The refusal names what was asked for alone.
    A check that runs a program runs it as the agent's user: that takes the right to change the agent.
    """
    new = {row.id: row.name for row in services}
    names = {*new.values(), *(mesh_destination(row) or row.name for row in services)}
    names |= {found.row.name for service_id in new for found in present.services_like(service_id)}
    for spec in checks:
        for found in present.services_like(spec.alias_service) if spec.alias_node in ("", node) else ():
            if not can.service_read(found.row.name):  # its output shows that of the other's checks
                raise Denied(f"{DENIED}: Missing service:read on the service that an alias follows")
        if kinds.of(spec).runs_programs and not can.agent_write(node):
            raise Denied(f"{DENIED}: Missing agent:write on {node}, which a check that runs a program needs")
        if spec.service_id not in new:
            owners = present.services_like(spec.service_id)
            names |= {owner.row.name for owner in owners} or {""}
        names |= {found.row.service_name for found in present.checks_like(spec.id)}
    for name in sorted(names):
        if not (can.service_write(name) if name else can.node_write(node)):
            told = f" on {name}" if name in new.values() else ""
            raise Denied(f"{DENIED}: Missing {f'service:write{told}' if name else f'node:write on {node}'}")
