"""The query for this datacenter's mesh gateways, whatever their service names are."""

from __future__ import annotations

from dataclasses import dataclass
from typing import ClassVar

from rostra.acl.authorizer import Authorizer
from rostra.server.state.catalog import MESH_GATEWAY, MESH_GATEWAYS_KEY, MESH_GATEWAYS_SINCE
from rostra.server.state.health import Instance, ServiceInstances, sees_instance
from rostra.server.state.resource import Pair, Resource
from rostra.server.state.transaction import PublicQuery, View
from rostra.wire.errors import Conflict


@dataclass(frozen=True, slots=True)
class MeshGateways(PublicQuery):
    """Query {(node, service id): Instance} of the services of the kind mesh-gateway."""

    kind: ClassVar[str] = "gateway.mesh"

    def keys(self, view: View) -> list[Pair]:
        if view.tables.level < MESH_GATEWAYS_SINCE:
            raise Conflict("not yet: a server of the cluster is of an older version (rostra operator feature list)")
        view.reads(MESH_GATEWAYS_KEY)
        return list(view.tables.mesh_gateways.get(MESH_GATEWAY, ()))

    def row(self, view: View, key: Pair) -> Instance | None:
        service = view.tables.services.get(key)
        return ServiceInstances(service.name).row(view, key) if service and service.kind == MESH_GATEWAY else None

    def visible(self, can: Authorizer, key: Pair, row: Instance) -> bool:
        return sees_instance(can, row)


class MeshGatewayResource(Resource, queries=(MeshGateways,)):
    """It has no table: the catalog keeps the index of mesh gateways."""

    def declare(self) -> None:
        pass
