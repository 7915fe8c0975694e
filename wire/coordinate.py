"""Network coordinates: a node is a point in a space in which distances are round-trip times, in seconds.

A point has a height above that space, for the way from the node into the network, and an adjustment, which is what
measurements add to its distances or take off. This is the form that tools of Consul compute with. Agents make their own
(`agent/cluster/coordinate.py`), and anybody may report those of other nodes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

#: Of the space: all coordinates must lie in the same one.
DIMENSIONS = 8
HEIGHT_MIN_S = 1e-5


class Coordinate(NamedTuple):
    """`error` has no unit: how far off its distances may be, as a share."""

    vec: Sequence[float]
    error: float = 0.0
    adjustment: float = 0.0
    height: float = 0.0


def round_trip_s(one: Coordinate, other: Coordinate) -> float:
    """Estimated seconds there and back."""
    plain = math.dist(one.vec, other.vec) + one.height + other.height
    adjusted = plain + one.adjustment + other.adjustment
    return adjusted if adjusted > 0 else plain
