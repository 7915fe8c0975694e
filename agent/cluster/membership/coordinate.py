"""Computes this node's network coordinate from its round-trip time to each server (docs/internals/adr/0021).

Nodes that are near each other have similar round-trip times to every server, and so get similar coordinates. The kernel
measures each round trip during a TCP handshake, so a busy agent does not distort the result, and no data is sent. The
servers append a coordinate to the Raft log only if it has changed.
"""

import asyncio
import math
import socket
import struct
from collections import deque
from typing import cast

from rostra.agent.cluster.access.tokens import Tokens
from rostra.agent.cluster.connection.dialed import ServerAddress
from rostra.agent.cluster.connection.known_servers import KnownServers
from rostra.agent.cluster.interface import Servers
from rostra.runtime.concurrency.backoff import Backoff
from rostra.wire.caller import Caller
from rostra.wire.errors import RostraError
from rostra.wire.methods.members import COORDINATE_UPDATE, NodeCoordinate
from rostra.wire.transport.dialing import open_transport
from rostra.wire.values.coordinate import DIMENSIONS, HEIGHT_MIN_S, Coordinate

EVERY_S = 60.0
CONNECTING_S = 2.0
#: The shortest of this many measurements is used, because noise only adds delay.
KEPT = 5
#: A coordinate stays unchanged if it moves less than this time.
STILL_S = 1e-4
#: It also stays unchanged if it moves less than this share of its largest component.
STILL_SHARE = 0.1
#: The reported error estimate. Distances between nodes are inexact: no server may be near either node.
ERROR = 0.25
#: The size of the kernel's `struct tcp_info`.
_INFO_BYTES = 104
#: The offset in that struct of the round-trip time, which is in microseconds.
_RTT_AT = 68


class CoordinateUpdater:
    """Measures this node's coordinate and reports it to the servers."""

    def __init__(self, node: str, session: Servers, known: KnownServers, tokens: Tokens | None = None) -> None:
        self._node = node
        self._session = session
        self._known = known
        self._tokens = tokens or Tokens()
        self._measured: dict[str, deque[float]] = {}  # by the server's key; infinite where none was reached
        self.coordinate: Coordinate | None = None

    async def keep(self) -> None:
        """Report the coordinate periodically until cancelled."""
        backoff = Backoff(2.0, EVERY_S, jitter=(0.8, 1.2))
        while True:
            if self._known and await self.report():
                backoff.last_s = EVERY_S
            await asyncio.sleep(backoff.next_s())

    async def report(self) -> bool:
        """Measure and report once. Return False if the servers are unreachable or do not know the node."""
        servers = self._known.now[:DIMENSIONS]
        ways = await asyncio.gather(*(measure_s(server) for server in servers))
        kept = {s.key_hash: self._measured.get(s.key_hash, deque(maxlen=KEPT)) for s in servers}
        for server, way_s in zip(servers, ways, strict=True):
            kept[server.key_hash].append(way_s)
        self._measured = kept
        self.coordinate = located([min(kept[s.key_hash]) for s in servers], self.coordinate)
        try:
            coordinate = cast(NodeCoordinate, {"node": self._node, **self.coordinate._asdict()})
            told = await self._session.call(COORDINATE_UPDATE, coordinate, caller=Caller(self._tokens.agent))
        except RostraError:
            return False
        return told is True


def located(ways_s: list[float], before: Coordinate | None) -> Coordinate:
    """Compute this node's network coordinate from `ways_s`, its round-trip time to each server in seconds.

    If the result has hardly moved, return the previous coordinate, `before`.

    The vector has one component per server: the round-trip time divided by √2, or 0 if the server is unreachable. The
    division makes the Euclidean distance between two servers equal their round-trip time, because their vectors differ
    by that time in two components.
    """
    reached = [0.0 if math.isinf(way_s) else round(way_s / math.sqrt(2), 7) for way_s in ways_s]
    vec = (*reached, *(0.0,) * (DIMENSIONS - len(reached)))
    if before is not None and math.dist(vec, before.vec) < max(STILL_S, STILL_SHARE * max(before.vec)):
        return before
    return Coordinate(vec, ERROR, 0.0, HEIGHT_MIN_S)


async def measure_s(server: ServerAddress) -> float:
    """Return the round-trip time to `server` in seconds, or infinity if it is unreachable."""
    try:
        async with asyncio.timeout(CONNECTING_S):
            transport = await open_transport(asyncio.Protocol(), server.host, server.port)
    except OSError, TimeoutError, ValueError, OverflowError:  # the last two: an invalid address
        return math.inf
    try:
        info = transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_BYTES)
        return float(struct.unpack_from("I", info, _RTT_AT)[0]) / 1e6
    except OSError, struct.error:  # it was closed at once
        return math.inf
    finally:
        transport.abort()
