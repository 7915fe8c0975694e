"""Compute this node's network coordinate from its distance to each server (docs/internals/adr/0021).

Nodes beside each other are equally far from every server, and others are not. The kernel measures the way while a
connection opens, so a busy agent measures right, and nothing is said over it. Servers log what has moved.
"""

from __future__ import annotations

import asyncio
import math
import random
import socket
import struct
from collections import deque
from typing import cast

from rostra.agent.cluster.interface import Servers
from rostra.agent.cluster.known_servers import KnownServers
from rostra.agent.cluster.server_link import ServerAddress
from rostra.agent.cluster.tokens import Tokens
from rostra.wire.caller import Caller
from rostra.wire.coordinate import DIMENSIONS, HEIGHT_MIN_S, Coordinate
from rostra.wire.errors import RostraError
from rostra.wire.methods.members import COORDINATE_UPDATE, NodeCoordinate

EVERY_S = 60.0
CONNECTING_S = 2.0
#: Of so many measurements the shortest counts: whatever else happens on the way makes it longer.
KEPT = 5
#: A node that moves less than this, and less than this share of its way to the farthest server, stays where it was.
STILL_S, STILL_SHARE = 1e-4, 0.1
#: As nearly all distances between nodes are: there may be servers near to neither.
ERROR = 0.25
#: Of the kernel's `struct tcp_info`: its size, and where the round-trip time is, in microseconds.
_INFO_BYTES, _RTT_AT = 104, 68


class CoordinateUpdater:
    """`keep` reports it as long as the agent runs."""

    def __init__(self, node: str, session: Servers, known: KnownServers, tokens: Tokens | None = None) -> None:
        self._node, self._session, self._known, self._tokens = node, session, known, tokens or Tokens()
        self._measured: dict[str, deque[float]] = {}  # by the server's key; infinite where none was reached
        self.coordinate: Coordinate | None = None

    async def keep(self) -> None:
        """Ends only by cancellation."""
        pause_s = 1.0
        while True:
            is_told = bool(self._known) and await self.report()
            pause_s = EVERY_S if is_told else min(EVERY_S, 2 * pause_s)
            await asyncio.sleep(pause_s * random.uniform(0.8, 1.2))  # noqa: S311 - spreads agents, guards nothing

    async def report(self) -> bool:
        """Measure once, and tell the servers. False: they are away, too old to know of it, or do not know the node."""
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
    """The coordinate of a node so far away from each server; `before` where it has hardly moved.

    Two servers differ by the way between them in two dimensions, hence the root. One that cannot be reached does not
    count.
    """
    reached = [0.0 if math.isinf(way_s) else round(way_s / math.sqrt(2), 7) for way_s in ways_s]
    vec = (*reached, *(0.0,) * (DIMENSIONS - len(reached)))
    if before is not None and math.dist(vec, before.vec) < max(STILL_S, STILL_SHARE * max(before.vec)):
        return before
    return Coordinate(vec, ERROR, 0.0, HEIGHT_MIN_S)


async def measure_s(server: ServerAddress) -> float:
    """Seconds to it and back; infinite where it is not reached."""
    loop = asyncio.get_running_loop()
    try:
        async with asyncio.timeout(CONNECTING_S):
            transport, _ = await loop.create_connection(asyncio.Protocol, server.host, server.port)
    except (OSError, TimeoutError, ValueError, OverflowError):  # the last two: no address at all
        return math.inf
    try:
        info = transport.get_extra_info("socket").getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO_BYTES)
        return float(struct.unpack_from("I", info, _RTT_AT)[0]) / 1e6
    except (OSError, struct.error):  # it was closed at once
        return math.inf
    finally:
        transport.abort()
