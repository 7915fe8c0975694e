"""Decide what a sidecar takes over from its service, and describe what it does not.

Callers in the mesh see only the sidecar's row and checks. It always follows its service's checks and maintenance
mode, and follows overridden tags if both were registered with the same tags.
"""

from collections.abc import Iterator

from rostra.agent.checks.check import CRITICAL, PASSING
from rostra.agent.registration.inventory import Inventory, destination_id
from rostra.agent.registration.registered import LocalCheck, LocalService, critical_sidecar_check
from rostra.server.state.discovery.catalog import mesh_destination
from rostra.server.state.engine.rows import SERVICE_MAINTENANCE, is_maintenance

#: The prefix of the check that takes a sidecar out of the mesh. It is separate from the sidecar's own maintenance mode.
FOLLOWED_MAINTENANCE = "_maintenance:"
#: The prefix of the check that a sidecar without an alias of its service has while that service is not passing.
FOLLOWED_STATUS = "_service_status:"


def service_behind(inventory: Inventory, proxy: LocalService) -> LocalService | None:
    """Return the service that a sidecar represents. Permissions go by name, so a matching ID alone is not enough."""
    service = inventory.services.get(destination_id(proxy.row) or _id_by_port(inventory, proxy))
    if service is None or service.row.kind:
        return None
    is_named = service.row.name.lower() == mesh_destination(proxy.row).lower()
    return service if is_named or proxy.sidecar_of == service.row.id else None


def _id_by_port(inventory: Inventory, proxy: LocalService) -> str:
    """Return the ID of the only instance with the name and port to which a proxy forwards, or ""."""
    settings = proxy.row.proxy or {}
    port = settings.get("local_service_port")
    name = mesh_destination(proxy.row).lower()
    rows = (inventory.services[i].row for i in (inventory.services_by_port[port] if port else ()))
    found = [row for row in rows if not row.kind and row.name.lower() == name]
    if len(found) > 1:
        found = [row for row in found if row.address == settings.get("local_service_address", "127.0.0.1")]
    return found[0].id if len(found) == 1 else ""


def maintenance_check(inventory: Inventory, proxy: LocalService, service: LocalService) -> LocalCheck | None:
    """Return the sidecar's critical check if its service is in maintenance mode."""
    if (own := inventory.checks.get(SERVICE_MAINTENANCE + service.row.id)) is None:
        return None
    output = f"service {service.row.id} is in maintenance: {own.row.notes}"
    check_id = FOLLOWED_MAINTENANCE + proxy.row.id
    check = critical_sidecar_check(own.row.node, check_id, "Service in maintenance mode", proxy, output)
    check.follows = service.row.id
    return check


def status_check(inventory: Inventory, proxy: LocalService, service: LocalService) -> LocalCheck | None:
    """Return a check with the worst status of a sidecar's service, unless that is passing or an alias shows it."""
    service_id = service.row.id
    rows = (check.row for check in inventory.checks_of(service_id))
    failing = [row for row in rows if row.status != PASSING and not is_maintenance(row.id)]
    if not failing or any(one.alias_target(one.row.node) == service_id for one in inventory.checks_of(proxy.row.id)):
        return None
    worst = next((row for row in failing if row.status == CRITICAL), failing[0])
    output = f"check {worst.id} of service {service_id} is {worst.status}: {worst.output}"
    check = critical_sidecar_check(worst.node, FOLLOWED_STATUS + proxy.row.id, "Service is failing", proxy, output)
    check.row = check.row._replace(status=worst.status)
    check.follows = service_id
    return check


#: The functions that derive a sidecar's checks from its service, by the prefix of the check's ID.
DERIVED_CHECKS = {FOLLOWED_MAINTENANCE: maintenance_check, FOLLOWED_STATUS: status_check}


def follows_tags(inventory: Inventory, proxy: LocalService, service: LocalService) -> bool:
    are_same = inventory.defined_tags[proxy.row.id] == inventory.defined_tags[service.row.id]
    return are_same and service.row.enable_tag_override and not proxy.row.enable_tag_override


def differences(inventory: Inventory, service_id: str) -> Iterator[str]:
    """Yield a warning for each way in which the sidecars of this service, or this sidecar, do not follow."""
    for proxy in inventory.proxies_around(service_id):
        if (service := service_behind(inventory, proxy)) is None:
            continue
        ours = proxy.row
        theirs = service.row
        if theirs.enable_tag_override and not follows_tags(inventory, proxy, service):
            yield (
                f"{ours.id} does not follow the overridden tags of {theirs.id}, so subsets do not see them:"
                " register it with the same tags, and without enable_tag_override"
            )
        if (ours.weight_passing, ours.weight_warning) == (1, 1) != (theirs.weight_passing, theirs.weight_warning):
            yield f"the weights of {theirs.id} do not apply in the mesh: set weights for {ours.id} too"
