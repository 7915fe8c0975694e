"""`translate_wan_addrs`: replaces the addresses of another datacenter's nodes and services by their WAN addresses.

The tagged address `wan` is used, or else `wan_ipv4` or `wan_ipv6`. An empty one counts as absent. Tagged addresses
themselves stay as they are, and `?filter` sees the addresses before translation, both as in Consul.
"""

from collections.abc import Callable, Mapping

from rostra.agent.cluster.caching.row_set import Rendering
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.views.api_json import WHOLE_KEY
from rostra.server.state.discovery.catalog import Nodes, NodeServices
from rostra.server.state.discovery.health import ConnectInstances, ServiceInstances
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import NodeRow, ServiceRow, read_row
from rostra.server.state.mesh.gateway import GatewayInstances

HEADER = "X-Consul-Translate-Addresses"
_WAN_TAGS = ("wan", "wan_ipv4", "wan_ipv6")


def wan_address(address: str, tagged: Mapping[str, object]) -> str:
    """Return the WAN address among the tagged addresses, or `address` if there is none."""
    return next((found for tag in _WAN_TAGS if type(found := tagged.get(tag)) is str and found), address)


def tagged_addresses(service: ServiceRow) -> dict[str, object]:
    """Return a service's tagged addresses without their ports."""
    return {tag: one.get("address") for tag, one in service.tagged_addresses.items() if type(one) is dict}


def wan_node(row: Row) -> NodeRow:
    node = read_row(NodeRow, row)
    return node._replace(address=wan_address(node.address, node.tagged_addresses))


def wan_service(row: Row) -> ServiceRow:
    service = read_row(ServiceRow, row)
    wan = service.tagged_addresses.get("wan")
    port = wan.get("port") if type(wan) is dict else None
    return service._replace(
        address=wan_address(service.address, tagged_addresses(service)),
        port=port if type(port) is int and 0 < port <= 65535 else service.port,
    )


def wan_instance(row: Row) -> Row:
    """Translate a row of `health.service`."""
    return wan_node(row[0]), wan_service(row[1]), *row[2:]


_TRANSLATIONS: dict[type, Callable[[Key, Row], Row]] = {
    Nodes: lambda key, row: wan_node(row),
    NodeServices: lambda key, row: wan_node(row) if key == WHOLE_KEY else wan_service(row),
    **dict.fromkeys((ServiceInstances, ConnectInstances, GatewayInstances), lambda key, row: wan_instance(row)),
}


def translated(query: Query[object], plain: Rendering, filtered: Rendering | None = None) -> Rendering:
    """Return a rendering of the rows of `query` that has WAN addresses.

    `filtered` is `plain` with `?filter` applied. It is returned unchanged if the query's rows have no addresses.
    """
    view = filtered or plain
    translate = _TRANSLATIONS.get(type(query))
    if translate is None:
        return view

    def encode(key: Key, row: Row) -> bytes:
        if view is not plain and not (untranslated := view.encode(key, row)):
            return untranslated
        wan_row = translate(key, row)
        return view.encode(key, row) if wan_row == row else plain.encode(key, wan_row)

    return Rendering(None, (view.key, "wan"), encode, view.join, view.keep)
