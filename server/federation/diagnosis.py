"""Reports this site's primary, local overrides, mesh gateways and quotas, for `rostra doctor` and the alerts."""

from collections.abc import Iterator
from itertools import islice

from rostra.server.federation.metrics import Sample
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.arguments import Peer
from rostra.server.rpc.method import MethodHandler, by_node_key, handle, method_table
from rostra.server.state.engine.transaction import Tables, View
from rostra.server.state.federation.imported import ImportedGateways
from rostra.server.state.federation.link import ACTIVE
from rostra.server.state.federation.link_withdrawal import is_optional
from rostra.server.state.federation.local_override import blocked_tokens
from rostra.server.state.federation.mesh_gateway import MeshGateways
from rostra.wire.caller import Caller
from rostra.wire.conventions.serving import serves
from rostra.wire.methods import NoArguments
from rostra.wire.methods.links import LINK_SITE_STATE, SiteState

#: At most this many mesh gateways of a site are counted, because another site chooses how many it announces.
COUNTED_MAX = 64


def diagnosis_methods(node: ServerNode) -> dict[str, MethodHandler]:
    """Return the method table. The reply comes from this server's own state, so it needs no leader."""

    async def site_state(peer: Peer, request: NoArguments, caller: Caller | None) -> SiteState:
        tables = node.store.tables
        primary = tables.primary.get("")
        return {
            "level": tables.level,
            "primary": primary.datacenter if primary is not None else "",
            "blocked_tokens": len(blocked_tokens(tables)),
            "local_denies": len(tables.denies.rows),
            "optional_links": [row.name for row in tables.links.rows.values() if is_optional(tables, row)],
            "gateways": await node.read(gateway_counts),
            "withheld": {site: status.withheld for site, status in tables.import_status.rows.items()},
        }

    return method_table(handle(LINK_SITE_STATE, site_state, by_node_key))


def gateway_counts(tables: Tables) -> dict[str, tuple[int, int]]:
    """Return (healthy, all) for each site that has mesh gateways. This site is "". Without links, return {}."""
    found = {}
    view = View(tables)
    for site in ("", *tables.links.rows) if tables.links.rows else ():
        query = ImportedGateways(site) if site else MeshGateways()
        rows = [row for key in islice(query.keys(view), COUNTED_MAX) if (row := query.row(view, key))]
        if rows:
            found[site] = sum(all(serves(check.status) for check in row[2]) for row in rows), len(rows)
    return found


def diagnosis_samples(node: ServerNode, tables: Tables) -> Iterator[Sample]:
    for link in node.tables.links.rows.values():
        imports = node.tables.import_status.get(link.name)
        has_problem = bool(link.reason or (imports is not None and imports.problem))
        yield Sample("link.degraded", int(link.state == ACTIVE and has_problem), link.name)
    for site, (healthy, total) in gateway_counts(tables).items():
        yield Sample("link.gateways", total, site or node.datacenter)
        yield Sample("link.gateways_healthy", healthy, site or node.datacenter)
