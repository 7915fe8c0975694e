"""Checks a registration with an agent: the ACL permissions that it needs, and the socket paths of its proxy.

A proxy connects to `LocalServiceSocketPath` and creates `LocalBindSocketPath` with its own permissions, and Envoy
replaces whatever is at that path. Without a limit, `service:write` on one service would be enough to reach Docker's
socket or the agent's own through the mesh, or to delete a file. Configuration files are the operator's, and may name
any path.
"""

import os
from collections.abc import Collection, Iterable, Sequence

from rostra.acl.authorizer import DENIED, Authorizer
from rostra.agent.checks import kinds
from rostra.agent.checks.spec import CheckSpec
from rostra.agent.definitions.proxy_kinds import SIDECAR
from rostra.agent.definitions.proxy_limits import sockets_of
from rostra.agent.registration.inventory import Inventory
from rostra.agent.registration.proxy_choice import NOMAD_PREFIX, service_of
from rostra.mesh.gateways import MESH
from rostra.server.state.discovery.catalog import mesh_destination
from rostra.server.state.engine.rows import ServiceRow
from rostra.wire.errors import BadRequest, Denied


def authorize_registration(
    can: Authorizer,
    node: str,
    present: Inventory,
    services: Sequence[ServiceRow],
    checks: Iterable[CheckSpec],
) -> None:
    """Raise Denied unless the authorizer `can` may write everything that the registration adds or replaces.

    Call it with the parsed definition, so that no alternative spelling of a field escapes the check, and while holding
    the registration's lock. A proxy is discovered under its destination's name, so it needs write permission on both
    its own name and that name. The error names only services from the request. A script check runs as the agent's user,
    and therefore needs `agent:write`.
    """
    if any(row.kind == MESH for row in services) and not can.mesh_write():
        raise Denied(f"{DENIED}: Missing mesh:write, which a mesh gateway needs because it attracts all sites' traffic")
    new = {row.id: row.name for row in services}
    names = {*new.values(), *(mesh_destination(row) or row.name for row in services)}
    names |= {found.row.name for service_id in new for found in present.services_like(service_id)}
    for spec in checks:
        for found in present.services_like(spec.alias_service) if spec.alias_node in ("", node) else ():
            if not can.service_read(found.row.name):  # an alias shows the output of the target's checks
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


def refuse_sockets(proxy: ServiceRow, directories: Collection[str], others: Iterable[ServiceRow] = ()) -> None:
    """Raise BadRequest unless each socket is directly in one of `directories`, and no other service uses it.

    Subdirectories do not qualify, because one could be a symbolic link. Nomad's proxies are exempt, because their paths
    are inside the task.
    """
    sockets = dict(sockets_of(proxy))
    if not sockets or _is_nomads(proxy):
        return
    allowed = {os.path.normpath(one) for one in directories}
    foreign = (row for row in others if service_of(row) != service_of(proxy) and not _is_nomads(row))
    taken = {path for row in foreign for path in (row.socket_path, *dict(sockets_of(row)).values())}
    for field, path in sockets.items():
        if (directory := os.path.dirname(path)) not in allowed:
            raise BadRequest(
                f"{field} {path!r} is not allowed over HTTP: add {directory!r} to proxy.socket_dirs in the agent's "
                "configuration, or define the service in a configuration file"
            )
        if path in taken:
            raise BadRequest(f"{field} {path!r} is used by another service: choose another path")


def _is_nomads(row: ServiceRow) -> bool:
    """Return whether this proxy belongs to a Nomad task: both its ID and its service's ID have Nomad's prefix.

    The caller chooses both IDs, so they do not prove that the caller is Nomad. They do ensure that the proxy never runs
    on the host, outside a task: the agent does not start a proxy with such an ID, and `-sidecar-for` selects a proxy
    only by the ID of its service.
    """
    service_id = (row.proxy or {}).get("destination_service_id", "") if row.kind == SIDECAR else row.id
    return row.id.startswith(NOMAD_PREFIX) and service_id.startswith(NOMAD_PREFIX)
