"""Queries about mesh gateways: this site's gateways, and the instances and exports by which a gateway routes.

Each query covers all services, so that the number of a gateway's watches does not grow with the catalog.
"""

from collections.abc import Iterable
from typing import ClassVar, NamedTuple

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.mesh.gateways import TERMINATING
from rostra.server.state.discovery.catalog import (
    MESH_GATEWAY,
    MESH_GATEWAYS_KEY,
    MESH_INSTANCES_KEY,
    mesh_destination,
)
from rostra.server.state.discovery.health import Instance, InstanceQuery, ServiceInstances
from rostra.server.state.engine.cursors import scan_group
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Pair, Resource
from rostra.server.state.engine.rows import ServiceRow
from rostra.server.state.engine.transaction import PublicQuery, UnfilteredQuery, View
from rostra.server.state.federation.exports import exported_to, local_targets
from rostra.server.state.federation.link import ACCEPTED, WATCH_KEY
from rostra.server.state.mesh.config_entry import EXPORTS_KEY, ROUTING_KINDS, find_entry


class MeshGateways(Struct, InstanceQuery, PublicQuery, frozen=True):
    """Query {(node, service id): Instance} of the services of the kind mesh-gateway."""

    kind: ClassVar[str] = "gateway.mesh"

    def keys(self, view: View) -> Iterable[Pair]:
        view.reads(MESH_GATEWAYS_KEY)
        return scan_group(view.tables.mesh_gateways, MESH_GATEWAY)

    def row(self, view: View, key: Pair) -> Instance | None:
        service = view.tables.services.get(key)
        return ServiceInstances(service.name).row(view, key) if service and service.kind == MESH_GATEWAY else None


class MeshInstances(Struct, InstanceQuery, PublicQuery, frozen=True):
    """Query {(node, service id): Instance} of all sidecars, native instances and terminating gateways."""

    kind: ClassVar[str] = "mesh-gateway.instances"

    def keys(self, view: View) -> Iterable[Pair]:
        view.reads(MESH_INSTANCES_KEY)
        return view.tables.instance_keys()

    def row(self, view: View, key: Pair) -> Instance | None:
        service = view.tables.services.get(key)
        return ServiceInstances(service.name).row(view, key) if service and _is_in_mesh(service) else None


def _is_in_mesh(row: ServiceRow) -> bool:
    return row.kind == TERMINATING or bool(mesh_destination(row))


class SiteExportsRow(NamedTuple):
    """The services that a linked site may call through a mesh gateway."""

    site: str
    is_datacenter: bool  # it may call every service
    names: tuple[str, ...]  # the services that are exported to it, in lower case; "*" is every service


class SiteExports(Struct, UnfilteredQuery, frozen=True):
    """Query {site: SiteExportsRow} of the accepted links, or where the chains of exported services lead.

    With `targets`, the result is {("targets", name): its chain's services} for each exported service with a router,
    splitter or resolver. A server thus compiles the chains in slices, and once for all sites. The two kinds of rows
    cannot share a result, because agents sort its keys.
    """

    kind: ClassVar[str] = "mesh-gateway.exports"
    targets: bool = False

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return can.mesh_read() or can.service_read_all("")

    def keys(self, view: View) -> list[str | Pair]:
        view.reads(EXPORTS_KEY)
        view.reads(WATCH_KEY)
        if not self.targets:
            return [*(view.tables.links.order or ())]
        tables = view.tables
        entry = find_entry(view.tables, ("exported-services", "default")) or {}
        names = sorted({service["Name"].lower() for service in entry.get("Services", ())})
        routed = [name for name in names if any(find_entry(tables, (kind, name)) for kind in ROUTING_KINDS)]
        return [("targets", name) for name in routed]

    def row(self, view: View, key: str | Pair) -> tuple[object, ...] | None:
        tables = view.tables
        if not isinstance(key, str):
            return tuple(sorted(local_targets(tables, key[1])))
        link = tables.links.get(key)
        if self.targets or link is None or link.state not in ACCEPTED:
            return None
        exported = exported_to(tables, key)
        return SiteExportsRow(key, link.is_datacenter, ("*",) if exported.is_all else tuple(sorted(exported.names)))


class MeshGatewayResource(Resource, queries=(MeshGateways, MeshInstances, SiteExports)):
    """It has no table: the catalog keeps the index of mesh gateways."""
