"""This site's mesh gateways, as far as links need them: where other sites reach them, and where they connect from."""

from collections.abc import Iterator
from itertools import islice

from rostra.server.federation.link.site_card import GATEWAYS_MAX, is_host
from rostra.server.state.discovery.catalog import MESH_GATEWAY
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.rows import NodeRow, ServiceRow
from rostra.server.state.engine.transaction import Tables
from rostra.server.state.mesh.config_entry import find_entry
from rostra.wire.conventions.link_routing import dials_out

#: Further gateways are ignored, because each heartbeat and each accepted connection looks at all of them.
CONSIDERED_MAX = 64


def gateway_addresses(tables: Tables) -> tuple[tuple[str, int], ...]:
    """Return the WAN addresses of the gateways that other sites can reach.

    Unhealthy gateways are included, so that a flapping check causes no writes at the linked sites.
    """
    found = {_wan_address(node, service) for node, service in _gateways(tables) if not dials_out(service.meta)}
    return tuple(sorted(one for one in found if is_host(one[0]) and 0 < one[1] < 65536)[:GATEWAYS_MAX])


def is_gateway_host(tables: Tables, address: str) -> bool:
    """Return whether `address` is that of a registered gateway or of its node."""
    return any(address in (node.address, service.address) for node, service in _gateways(tables))


def peers_through_gateways(tables: Lookups) -> bool:
    """Return `Peering.PeerThroughMeshGateways` of the `mesh` entry."""
    entry = find_entry(tables, ("mesh", "mesh")) or {}
    return bool((entry.get("Peering") or {}).get("PeerThroughMeshGateways"))


def _gateways(tables: Tables) -> Iterator[tuple[NodeRow, ServiceRow]]:
    for key in islice(tables.mesh_gateways.get(MESH_GATEWAY, ()), CONSIDERED_MAX):
        yield tables.nodes.rows[key[0]], tables.services.rows[key]


def _wan_address(node: NodeRow, service: ServiceRow) -> tuple[str, int]:
    tagged = service.tagged_addresses.get("wan") or {}
    host = tagged.get("address") or service.address or node.tagged_addresses.get("wan") or node.address
    return host, tagged.get("port") or service.port
