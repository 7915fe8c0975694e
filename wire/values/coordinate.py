"""Network coordinates in Consul's format: points whose distances estimate round-trip times, in seconds.

Besides its vector, a coordinate has a height, which models the latency of the node's access link, and an adjustment,
which corrects its distances by the measured error. Each agent computes its own coordinate
(`agent/cluster/membership/coordinate.py`). Coordinates of other nodes can be set through the API.
"""

import math
from collections.abc import Sequence
from typing import NamedTuple

#: All coordinates must have this number of dimensions.
DIMENSIONS = 8
HEIGHT_MIN_S = 1e-5


class Coordinate(NamedTuple):
    """A network coordinate. `error` is the relative uncertainty of its distances."""

    vec: Sequence[float]
    error: float = 0.0
    adjustment: float = 0.0
    height: float = 0.0


def round_trip_s(one: Coordinate, other: Coordinate) -> float:
    """Return the estimated round-trip time between two coordinates, in seconds."""
    plain = math.dist(one.vec, other.vec) + one.height + other.height
    adjusted = plain + one.adjustment + other.adjustment
    return adjusted if adjusted > 0 else plain
