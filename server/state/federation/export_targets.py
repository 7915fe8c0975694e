"""The services that a peer may call: those that are exported to it, and the local targets of their discovery chains."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import partial
from typing import ClassVar

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.mesh.chain import Options, compile_chain
from rostra.server.state.engine.cursors import scan
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.resource import Resource
from rostra.server.state.engine.transaction import Tables, UnfilteredQuery, View
from rostra.server.state.federation.exports import NEVER_EXPORTED, exported_to
from rostra.server.state.federation.link import ACCEPTED, WATCH_KEY
from rostra.server.state.mesh.config_entry import EXPORTS_KEY, ROUTING_KINDS, find_entry
from rostra.wire.errors import BadRequest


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
        view.reads(WATCH_KEY)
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


class ExportTargetResource(Resource, queries=(ExportedPeers,)):
    """The query of a service's peers. This resource has no tables."""
