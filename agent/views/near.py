"""`?near`: sorts results by estimated round-trip time from a node, using the servers' network coordinates.

Without coordinates, or for an unknown node, the order stays unchanged.
"""

import math
from collections.abc import Mapping
from contextlib import suppress
from functools import partial
from operator import itemgetter

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.caching.row_set import Rendering
from rostra.agent.cluster.interface import Key, Row
from rostra.runtime.concurrency.slices import by_rank, each_in_slices, joined
from rostra.server.state.discovery.catalog import Nodes
from rostra.server.state.discovery.coordinate import Coordinates
from rostra.server.state.discovery.health import Checks, ConnectInstances, ServiceInstances
from rostra.wire.errors import RostraError
from rostra.wire.values.coordinate import Coordinate, round_trip_s

#: This agent's own node.
OWN_NODE = "_agent"
#: The node with the client's IP address. For prepared queries only.
CLIENTS_NODE = "_ip"
#: Queries whose row keys begin with a node name.
OF_NODES = (Nodes, Checks, ServiceInstances, ConnectInstances)
#: How long the first request waits for the coordinates.
_READY_S = 2.0


class Nearness:
    """The distances from one node to all others. `rows` maps lower-case node names to the fields of CoordinateRow."""

    __slots__ = ("_here", "_known", "_rows")

    def __init__(self, node: str, rows: Mapping[Key, Row]) -> None:
        self._rows = rows
        self._here = self._coordinate(node)
        self._known: dict[str, float] = {}

    def __bool__(self) -> bool:
        """Return whether distances are available for sorting."""
        return self._here is not None

    def to_s(self, node: str) -> float:
        """Return the round-trip time to a node in seconds, or infinity if it has no coordinate."""
        found = self._known.get(node)
        if found is None:
            there = self._coordinate(node)
            found = math.inf if there is None or self._here is None else round_trip_s(self._here, there)
            self._known[node] = found
        return found

    def _coordinate(self, node: str) -> Coordinate | None:
        row = self._rows.get(node.lower())
        return None if row is None else Coordinate(*row[1:5])


async def nearness(results: Results, node: str, *, own: str, token: str) -> Nearness:
    """Return the estimated round-trip times from `node` to all other nodes.

    If `node` is `_agent`, they are measured from the agent's own node, whose name is `own`.
    """
    live = results.live(Coordinates(), token=token)
    with suppress(RostraError):  # missing coordinates are no reason to fail a request
        await live.ready(_READY_S)
    return Nearness(own if node == OWN_NODE else node, live.rows)


# -- sorting rendered bodies -------------------------------------------------------------------------------------------


def apart(view: Rendering) -> Rendering:
    """Return a variant of a `Rendering` (a recipe for a response body) that prefixes each encoded row with its node
    name.

    `pieces_in` splits the resulting body into rows again. The rows are thus encoded only once, although each request
    may sort them by distance from a different `?near` node.
    """

    def encode(key: Key, row: Row) -> bytes:
        piece = view.encode(key, row)
        return piece and node_of(key).replace("\0", "").encode() + b"\0" + piece

    return Rendering(None, (view.key, "apart"), encode, partial(joined, separator=b"\0"), view.keep)


async def pieces_in(body: bytes) -> list[tuple[str, bytes]]:
    """Split a body that was rendered with `apart` into (node name, encoded row) pairs, in key order.

    The separator is a zero byte, which cannot occur in JSON.
    """
    parts = iter(body.split(b"\0") if body else ())
    return [(node.decode(), piece) async for node, piece in each_in_slices(zip(parts, parts, strict=True))]


async def nearest_first(pieces: list[tuple[str, bytes]], near: Nearness | None) -> list[bytes]:
    """Sort (node name, encoded row) pairs by the node's distance, nearest first, and return the encoded rows.

    If no distances are available, the order is unchanged.
    """
    if not near:
        return list(map(itemgetter(1), pieces))
    return await by_rank((near.to_s(node), piece) for node, piece in pieces)


def node_of(key: Key) -> str:
    return key if isinstance(key, str) else key[0]
