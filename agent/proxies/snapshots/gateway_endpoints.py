"""Read the addresses and the health of a mesh gateway from its catalog row."""

from typing import NamedTuple

from rostra.agent.cluster.interface import Row
from rostra.connect_proxy.snapshot import Endpoint, SnapshotError
from rostra.server.state.engine.rows import CheckRow, NodeRow, ServiceRow, read_row
from rostra.wire.conventions.link_routing import dials_out
from rostra.wire.conventions.serving import serves


class Gateway(NamedTuple):
    """A mesh gateway, with the endpoints at which its own site and other sites reach it."""

    lan: Endpoint
    wan: Endpoint
    is_healthy: bool
    name: str = ""  # of its service
    dials_out: bool = False  # other sites cannot reach it, so it opens tunnels to their gateways


def gateway_of(row: Row) -> Gateway | None:
    """Convert the row of a gateway instance, or return None if an address of it is invalid.

    The tagged addresses `lan` and `wan` take precedence. A gateway without an address of its own has those of its node.
    """
    node = read_row(NodeRow, row[0])
    service = read_row(ServiceRow, row[1])

    def endpoint(tag: str, usual: str) -> Endpoint:
        tagged = {key.lower(): value for key, value in service.tagged_addresses.get(tag, {}).items()}
        return Endpoint(tagged.get("address") or service.address or usual, tagged.get("port") or service.port)

    try:
        lan = endpoint("lan", node.address)
        wan = endpoint("wan", node.tagged_addresses.get("wan") or node.address)
    except SnapshotError, AttributeError:  # the row may come from another site
        return None
    is_healthy = all(serves(read_row(CheckRow, check).status) for check in row[2])
    return Gateway(lan, wan, is_healthy, service.name, dials_out(service.meta))
