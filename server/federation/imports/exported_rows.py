"""Encodes instances and configuration entries for export. A field that is not named here is never sent."""

from typing import Any

from rostra.mesh.fields import Json
from rostra.mesh.kinds.routing import CLOSE_STALE
from rostra.server.state.discovery.health import Instance
from rostra.server.state.engine.normalize import STATUSES
from rostra.server.state.engine.rows import is_maintenance
from rostra.server.state.federation.imported import GATEWAYS, SERVICE
from rostra.wire.transport.frames import pack

NODE_FIELDS = ("name", "id", "address", "datacenter", "tagged_addresses", "meta", "locality")
SERVICE_FIELDS = (
    "node",
    "id",
    "name",
    "address",
    "port",
    "tags",
    "meta",
    "tagged_addresses",
    "weight_passing",
    "weight_warning",
    "kind",
    "ports",
    "locality",
)
MESH_GATEWAY = "mesh-gateway"
#: The fields with which an entry sends calls to other sites. Their values mean nothing at the importer.
SITE_FIELDS = ("Datacenter", "Datacenters", "Peer", "SamenessGroup", "NearestSites")
#: The fields whose keys are chosen by users, and so may look like one of SITE_FIELDS.
FREE_FORM_FIELDS = ("RequestHeaders", "ResponseHeaders", "Subsets", "Meta")
_VIRTUAL_ADDRESS = "consul-virtual"


def instance_data(part: str, instance: Instance) -> bytes | None:
    """Encode an instance as `ImportedRow.data`, or return None if its kind does not belong to this part.

    Its checks become one status, and a proxy keeps only the name of its service and its named ports.
    """
    node, service, checks = instance
    if (part == SERVICE and service.kind) or (part == GATEWAYS and service.kind != MESH_GATEWAY):
        return None
    fields = _fields(service, SERVICE_FIELDS)
    if addresses := fields.get("tagged_addresses"):
        fields["tagged_addresses"] = {
            tag: one for tag, one in addresses.items() if not tag.startswith(_VIRTUAL_ADDRESS)
        }
    if service.kind == "connect-proxy":
        fields["proxy"] = {"destination_service_name": (service.proxy or {}).get("destination_service_name", "")}
        if ports := (service.proxy or {}).get("local_service_ports"):
            fields["proxy"]["local_service_ports"] = ports
    elif service.native and part != SERVICE:
        fields["native"] = True
    status = max((check.status for check in checks), key=STATUSES.index, default="")
    return pack((_fields(node, NODE_FIELDS), fields, status, any(is_maintenance(check.id) for check in checks)))


def entry_data(entry: Json, datacenter: str) -> bytes:
    """Encode an entry of a discovery chain as `ImportedRow.data`."""
    entry = local_entry(entry, datacenter)
    if entry.pop(CLOSE_STALE, False):  # importers read it from `Meta`
        entry["Meta"] = {CLOSE_STALE: "true"}
    return pack(entry)


def local_entry(entry: Json, datacenter: str) -> Json:
    """Return an entry of a discovery chain without its targets at other sites.

    A site never exports what it imports, so a peer cannot follow a redirect or a failover to a third site.
    """
    redirect = _local(entry.get("Redirect", {}), datacenter)
    if redirect.keys() == {"Service"} and redirect["Service"].lower() == entry["Name"].lower():
        redirect = {}  # it only chose this datacenter, and a redirect to the service itself is invalid
    entry = {name: value for name, value in entry.items() if name not in ("ExternalSNI", "Failover", "Redirect")} | {
        "Redirect": redirect,
        "Failover": {
            subset: local
            for subset, section in entry.get("Failover", {}).items()
            if (local := _local_failover(section, datacenter))
        },
    }
    kept = {name: value for name, value in entry.items() if value or name not in ("Failover", "Redirect")}
    return dict(without_sites(kept))


def without_sites(value: Any) -> Any:
    """Return a part of an entry without any field that names a site."""
    if type(value) is dict:
        return {
            name: item if name in FREE_FORM_FIELDS else without_sites(item)
            for name, item in value.items()
            if name not in SITE_FIELDS
        }
    return tuple(map(without_sites, value)) if type(value) in (tuple, list) else value


def _local_failover(section: Json, datacenter: str) -> Json:
    if "Targets" in section:
        targets = [local for target in section["Targets"] if (local := _local(target, datacenter))]
        return {"Targets": targets} if targets else {}
    if datacenter not in section.get("Datacenters", (datacenter,)):
        return {}
    return _local({name: section[name] for name in ("Service", "ServiceSubset") if name in section}, datacenter)


def _local(target: Json, datacenter: str) -> Json:
    """Return a target without its site if it is in this datacenter, and otherwise nothing."""
    is_local = target.get("Datacenter", datacenter) == datacenter and not {"Peer", "SamenessGroup"} & target.keys()
    return {name: value for name, value in target.items() if name not in SITE_FIELDS} if is_local else {}


def _fields(row: Any, names: tuple[str, ...]) -> dict[str, Any]:
    defaults = row._field_defaults
    return {name: value for name in names if (value := getattr(row, name)) != defaults.get(name)}
