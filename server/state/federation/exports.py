"""Reads the entry `exported-services`: the services that are exported to each peer.

A peer may call those services, and the local targets of their discovery chains.
"""

from collections.abc import Iterable, Iterator
from functools import partial
from itertools import chain
from typing import ClassVar, NamedTuple

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.mesh.chain import Options, compile_chain
from rostra.server.state.engine.cursors import scan, scan_group
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Resource
from rostra.server.state.engine.transaction import Tables, UnfilteredQuery, View
from rostra.server.state.federation.link import ACCEPTED
from rostra.server.state.federation.link import WATCH_KEY as LINKS_KEY
from rostra.server.state.mesh.config_entry import EXPORTS_KEY, ROUTING_KINDS, find_entry
from rostra.wire.errors import BadRequest

ENTRY = ("exported-services", "default")
#: Invalidated without a row key whenever the entry changes.
WATCH_KEY = "config:default"
#: The service of the servers themselves.
NEVER_EXPORTED = "consul"


class Exported(NamedTuple):
    """The services that are exported to one peer."""

    names: frozenset[str]  # in lower case, without "*"
    is_all: bool

    def has(self, service: str) -> bool:
        name = service.lower()
        return name in self.names or (self.is_all and name != NEVER_EXPORTED)


def exported_to(tables: Lookups, peer: str) -> Exported:
    """Return what the entry exports to `peer`, whether or not that peering exists. Depends on `WATCH_KEY`."""
    names = frozenset(
        service["Name"].lower()
        for service in (find_entry(tables, ENTRY) or {}).get("Services", ())
        if any(consumer.get("Peer") == peer for consumer in service.get("Consumers", ()))
    )
    return Exported(names - {"*", NEVER_EXPORTED}, "*" in names)


def export_candidates(tables: Tables, peer: str) -> Iterator[str | None]:
    """Yield each service that is exported to `peer`, with "*" expanded, and None for each other service examined.

    This is a cursor. A name may repeat, and its last spelling is the preferred one.
    """
    exported = exported_to(tables, peer)
    for name, _ in _listed(tables):
        yield name if name != "*" and exported.has(name) else None
    if not exported.is_all:
        return
    for kind in ROUTING_KINDS:
        for key in scan_group(tables.entries_of_kind, kind):
            entry = find_entry(tables, key)
            yield entry["Name"] if entry is not None and key[1] not in ("*", NEVER_EXPORTED) else None
    for name in scan(tables.service_name_order):
        yield name if name != "*" and _is_ordinary(tables, name) else None


def _listed(tables: Tables) -> tuple[tuple[str, tuple[str, ...]], ...]:
    """Return each item of the entry as (service name or "*", its peers)."""
    return tuple(
        (service["Name"], tuple(one["Peer"] for one in service.get("Consumers", ()) if "Peer" in one))
        for service in (find_entry(tables, ENTRY) or {}).get("Services", ())
        if service["Name"].lower() != NEVER_EXPORTED
    )


def _is_ordinary(tables: Tables, name: str) -> bool:
    """Return whether "*" covers a registered service. It does not cover proxies and gateways."""
    instances = tables.instances_of.get(name.lower())
    return bool(instances and name.lower() != NEVER_EXPORTED and not tables.services.rows[instances[0]].kind)


class Exports(Struct, UnfilteredQuery, frozen=True):
    """Query the entry's items as (name, peers) under the key "", and {name: ()} of the services that "*" covers."""

    kind: ClassVar[str] = "exports.list"

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return can.mesh_read()

    def keys(self, view: View) -> Iterable[str]:
        view.reads(WATCH_KEY)
        if not any(name == "*" for name, _ in _listed(view.tables)):
            return [""]
        view.reads("table:service-names")
        return chain([""], scan(view.tables.service_name_order))

    def row(self, view: View, key: str) -> tuple[tuple[str, tuple[str, ...]], ...] | None:
        if not key:
            return _listed(view.tables)
        return () if key in view.tables.service_names and _is_ordinary(view.tables, key) else None


def local_targets(tables: Lookups, service: str) -> set[str]:
    """Return the lower-case names of this site's services to which the chain of `service` can send calls."""
    datacenter = tables.cluster.rows[""].datacenter
    found = set()
    for protocol in ("", "tcp"):  # a caller may override the protocol, which disables routers and splitters
        try:
            chain = compile_chain(service, partial(find_entry, tables), Options(datacenter, protocol=protocol)).chain
        except BadRequest:
            continue  # a caller cannot compile it either
        for target in chain["Targets"].values():
            if target.get("Datacenter") == datacenter and not target.get("Peer"):
                found.add(target["Service"].lower())
    return found - {NEVER_EXPORTED}


class ExportedPeers(Struct, UnfilteredQuery, frozen=True):
    """Query {site: (site,)} of the linked sites to which `service` is exported, or an exported service's chain leads.

    A service's proxy refuses the callers of any other peer, whatever the intentions say. A federated datacenter needs
    no export.
    """

    kind: ClassVar[str] = "exports.peers"
    service: str

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return can.service_read(self.service)

    def keys(self, view: View) -> Iterable[str]:
        view.reads(EXPORTS_KEY)
        view.reads(LINKS_KEY)
        return scan(view.tables.links.order)

    def row(self, view: View, key: str) -> tuple[str] | None:
        tables = view.tables
        name = self.service.lower()
        link = view.tables.links.get(key)
        if link is None or link.state not in ACCEPTED or name == NEVER_EXPORTED:
            return None
        exported = exported_to(tables, key)
        callers = (one for one in _routed_to(tables, name) if exported.has(one))
        return (key,) if exported.has(name) or any(name in local_targets(tables, one) for one in callers) else None


def _routed_to(tables: Tables, service: str) -> Iterator[str]:
    """Yield the services whose routers, splitters or resolvers lead to `service`, directly or through others."""
    found = [service]
    seen = {service}
    for name in found:
        for kind, other in tables.entries_needing.get(("service", name), ()):
            if kind in ROUTING_KINDS and other not in seen:
                seen.add(other)
                found.append(other)
                yield other


class ExportResource(Resource, queries=(Exports, ExportedPeers)):
    """The queries of the exported services and of a service's peers. This resource has no tables."""
