"""Queries about gateways: the services behind a gateway, and the gateways that lead to a service.

They have no tables of their own: the results join config entries with instances.
"""

from bisect import bisect_left, bisect_right
from functools import partial
from itertools import islice
from operator import itemgetter
from typing import ClassVar

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.mesh.chain import protocol_of
from rostra.mesh.entries import key_of
from rostra.mesh.fields import Json
from rostra.mesh.gateways import API, GATEWAYS, INGRESS, ROUTES, TERMINATING, behind, why_waiting
from rostra.server.state.discovery.health import Instance, ServiceInstances, sees_instance
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Pair, Resource
from rostra.server.state.engine.transaction import PublicQuery, Tables, View
from rostra.server.state.mesh.config_entry import OF_ALL_GATEWAYS, entries_of, find_entry, gateway_named, routes_of


class GatewayInstances(Struct, PublicQuery, frozen=True):
    """Query {(node, service id): Instance} of a service's terminating gateways, or of its ingress gateways.

    As in the gateways themselves, an ingress gateway's `*` stands for the services with a sidecar, and a terminating
    gateway's `*` for the others.
    """

    kind: ClassVar[str] = "gateway.instances"
    service: str
    is_ingress: bool = False

    def keys(self, view: View) -> list[Pair]:
        for watch_key in (OF_ALL_GATEWAYS, "config:global", f"config:{self.service.lower()}"):
            view.reads(watch_key)
        entries = list(entries_of(view.tables, *self._kinds))
        if any(one["Name"] == "*" for entry in entries for _, one in behind(entry, ())):
            view.reads_broadly(f"service:{self._sidecar_name}")
        gateways = [one for one in entries if self._leads(view.tables, one)]
        return sorted(key for one in gateways for key in ServiceInstances(one["Name"]).keys(view))

    def row(self, view: View, key: Pair) -> Instance | None:
        instance = view.tables.services.get(key)
        gateway = find_entry(view.tables, (instance.kind, instance.name.lower())) if instance else None
        if gateway is None or not self._leads(view.tables, gateway):
            return None
        return ServiceInstances(gateway["Name"]).row(view, key)

    def visible(self, can: Authorizer, key: Pair, row: Instance) -> bool:
        return can.service_read(self.service) and sees_instance(can, row)

    @property
    def _kinds(self) -> tuple[str, ...]:
        return (INGRESS, API) if self.is_ingress else (TERMINATING,)

    @property
    def _sidecar_name(self) -> str:
        return f"{self.service.lower()}-sidecar-proxy"

    def _leads(self, tables: Tables, gateway: Json) -> bool:
        name = self.service.lower()
        protocol = protocol_of(self.service, partial(find_entry, tables))[0]
        needing = tables.entries_needing.get(("service", name), [])
        named = (tables.entries.rows[key].entry for kind in ROUTES for key in _of_kind(needing, kind))
        routes = (route for route in named if not why_waiting(route, partial(find_entry, tables)))
        fits_wildcard = (self._sidecar_name in tables.instances_of) == self.is_ingress
        return gateway["Kind"] in self._kinds and any(
            one["Name"].lower() == name
            or (one["Name"] == "*" and fits_wildcard and listener.get("Protocol", protocol) == protocol)
            for listener, one in behind(gateway, routes)
        )


def _of_kind(keys: list[Pair], kind: str) -> list[Pair]:
    """Return the keys of one kind from a sorted list of entry keys."""
    return keys[bisect_left(keys, kind, key=itemgetter(0)) : bisect_right(keys, kind, key=itemgetter(0))]


class GatewayServices(Struct, frozen=True):
    """Query the services behind a gateway, in the format of /v1/catalog/gateway-services.

    The result has one row for the gateway's config entry, and one for each of its routes. A row is keyed by the entry's
    (kind, name), and lists the services that the entry leads to.
    """

    kind: ClassVar[str] = "gateway.services"
    gateway: str

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return can.service_read(self.gateway)

    def keys(self, view: View) -> list[Pair]:
        view.reads(OF_ALL_GATEWAYS)
        routes = map(key_of, routes_of(view.tables, self.gateway))
        return sorted([*((kind, self.gateway.lower()) for kind in GATEWAYS), *routes])

    def row(self, view: View, key: Pair) -> tuple[Json, ...] | None:
        gateway = gateway_named(view.tables, self.gateway)
        entry = find_entry(view.tables, key)
        if gateway is None or entry is None or (entry is not gateway and gateway["Kind"] != API):
            return None
        stored = view.tables.entries.rows[key_of(gateway)]
        return tuple(
            {"Gateway": {"Name": gateway["Name"]}, "Service": {"Name": service["Name"]}, "GatewayKind": gateway["Kind"]}
            | ({"Port": listener["Port"], "Protocol": listener.get("Protocol", "tcp")} if listener else {})
            | {name: service[name] for name in _SHOWN if name in service}
            | {"CreateIndex": stored.create_index, "ModifyIndex": stored.modify_index}
            for listener, service in islice(behind(gateway, [entry]), _OF_ENTRY_MAX)
        )

    def visible(self, can: Authorizer, key: Pair, row: tuple[Json, ...]) -> bool:
        """Always show the gateway's own entry. Show a route only if the caller may read all its services."""
        return key[0] in GATEWAYS or all(can.service_read(one["Service"]["Name"]) for one in row)


_OF_ENTRY_MAX = 1024
_SHOWN = ("Hosts", "CAFile", "CertFile", "KeyFile", "SNI")


class GatewayResource(Resource, queries=(GatewayInstances, GatewayServices)):
    """The gateway queries. This resource has no tables."""
