"""Find the idle HTTP connections of this host's Envoys, which Envoy's periodic reports omit.

The kernel lists the sockets of each listener. An upstream's listener implies both ends of a connection. The caller of
an inbound connection is known from the flows of its requests. A gateway's outside clients are no callers in the mesh.
"""

from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from ipaddress import ip_address
from typing import NamedTuple

from rostra.acl.intention_marks import qualified
from rostra.agent.definitions.proxy_kinds import SIDECAR
from rostra.agent.proxies.envoy.instances import Envoys
from rostra.agent.proxies.envoy.supervision.sockets import Address, Ends, covers, parse_address
from rostra.agent.proxies.supervision.denied_connections import configuration_of
from rostra.mesh.flows import UNKNOWN
from rostra.mesh.gateways import TERMINATING
from rostra.runtime.network.listeners import tcp_connections
from rostra.wire.values.address import unmapped


class Parties(NamedTuple):
    """The known ends of a connection. The source or destination may be `UNKNOWN`."""

    proxy_id: str
    direction: str
    source: str
    destination: str


def http_listeners(envoys: Envoys, proxy_ids: Collection[str]) -> dict[Address, Parties]:
    """Return the listeners at which these proxies may have idle HTTP connections."""
    return {address: parties for proxy_id in proxy_ids for address, parties in _listeners_of(envoys, proxy_id)}


def accepted_at(listeners: Mapping[Address, Parties]) -> dict[Ends, Parties]:
    """Return the open connections of these listeners. Call this in a thread."""
    by_port: dict[int, list[Address]] = {}
    for address in listeners:
        by_port.setdefault(address[1], []).append(address)
    found = {}
    for connection in tcp_connections(by_port) if by_port else ():
        local, remote = ((unmapped(str(ip_address(packed))), port) for packed, port in connection)
        if listener := next((one for one in by_port[local[1]] if covers(one, local)), None):
            found[local, remote] = listeners[listener]
    return found


def identified(connections: Mapping[Ends, Parties], callers: Mapping[str, tuple[str, str]]) -> dict[Ends, Parties]:
    """Name the ends of inbound connections. `callers` is that of `flows/lines.py`. Call this in a thread."""
    found = dict(connections)
    for socket, (source, destination) in callers.items() if connections else ():
        with suppress(ValueError):
            local, remote = map(parse_address, socket.split())
            if (parties := found.get((local, remote))) and parties.direction == "inbound":
                found[local, remote] = parties._replace(source=source, destination=destination)
    return found


def _listeners_of(envoys: Envoys, proxy_id: str) -> Iterator[tuple[Address, Parties]]:
    if (current := configuration_of(envoys, proxy_id)) is None:
        return
    snapshot, traffic = current.snapshot, current.traffic
    if traffic.kind == TERMINATING and any(one.inbound.protocol != "tcp" for one in traffic.linked):
        for at in traffic.binds:
            yield (at.host, at.port), Parties(proxy_id, "inbound", UNKNOWN, UNKNOWN)
    if traffic.kind != SIDECAR:
        return
    if traffic.has_public and traffic.own.protocol != "tcp" and (public := snapshot.public):
        yield (public.host, public.port), Parties(proxy_id, "inbound", UNKNOWN, snapshot.service)
    for one in traffic.outbound:
        if one.is_http and one.bind and one.bind.port:
            name = qualified("" if one.site == snapshot.datacenter else one.site, one.name)
            yield (one.bind.host, one.bind.port), Parties(proxy_id, "outbound", snapshot.service, name)
