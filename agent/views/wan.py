"""The servers of linked datacenters, as members and network coordinates of Consul's WAN pool.

There is no such pool. A remote server's status and distance are those of the link to its datacenter.
"""

import math
from collections.abc import Sequence
from statistics import fmean

from rostra.agent.cluster.sites.datacenters import Datacenters
from rostra.server.state.engine.rows import MemberRow
from rostra.server.state.federation.link import ACTIVE, CONFLICT, LinkRow
from rostra.wire.values.coordinate import DIMENSIONS, HEIGHT_MIN_S, Coordinate

#: The reported error estimate of a remote server's coordinate.
_ERROR = 0.25


def remote_servers(datacenters: Datacenters) -> list[tuple[str, MemberRow]]:
    """Return (datacenter, member) for the servers of all other datacenters, nearest datacenter first."""
    links = [datacenters.links()[name] for name in datacenters.names()]
    return [(link.name, member) for link in links for member in _servers_of(link)]


def _servers_of(link: LinkRow) -> list[MemberRow]:
    status = "alive" if link.state in (ACTIVE, CONFLICT) else "failed"
    return [
        MemberRow(name, "", "server", host, "", status, rpc_port=port, version=version)
        for name, host, port, version in link.servers
    ]


def remote_coordinates(datacenters: Datacenters, own: Sequence[Coordinate]) -> dict[str, Coordinate]:
    """Return a coordinate for each other datacenter whose link has a round-trip time.

    `own` are the coordinates of this datacenter's servers. Each result is one round trip away from their centre. The
    offset is in the last two dimensions, which only clusters of seven or more servers use. Its direction is arbitrary,
    because the round-trip time between two other datacenters is not known here.
    """
    centre = [fmean(one.vec[axis] for one in own) if own else 0.0 for axis in range(DIMENSIONS)]
    names = sorted(datacenters.names())
    found = {}
    for position, name in enumerate(names):
        if rtt_us := datacenters.links()[name].rtt_us:
            distance = max(0.0, rtt_us / 1e6 - 2 * HEIGHT_MIN_S)
            angle = 2 * math.pi * position / len(names)
            vec = (*centre[:-2], centre[-2] + distance * math.cos(angle), centre[-1] + distance * math.sin(angle))
            found[name] = Coordinate(vec, _ERROR, 0.0, HEIGHT_MIN_S)
    return found
