"""Group endpoints into priorities by locality: first the caller's zone, then its region, then everything else.

An instance's region and zone come from its own `Locality`, else from its node's `Locality`, else from the keys `region`
and `zone` of the node's metadata. A priority gets all requests while at least half of its instances are healthy.
Otherwise it is merged with the next priority.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

from msgspec import Struct

from rostra.agent.cluster.interface import Row
from rostra.agent.proxycfg.subsets import Subset
from rostra.agent.xds.traffic import DirectEndpoint, Priorities
from rostra.connect_proxy.snapshot import ENDPOINTS_MAX, Endpoint
from rostra.mesh.proxy_config import config_of, relays_tcp
from rostra.server.state.engine.rows import NodeRow, ServiceRow

_META = NodeRow._fields.index("meta")
_OF_NODE = NodeRow._fields.index("locality")
_OF_SERVICE = ServiceRow._fields.index("locality")
_KIND = ServiceRow._fields.index("kind")
_PROXY = ServiceRow._fields.index("proxy")
_PLACES = ("region", "zone")

#: An instance's distance from the caller, and its endpoint, or None while it is unhealthy.
Placed = tuple[int, Endpoint | None]


class Located(Struct, frozen=True):
    """A callable that converts an instance's row to its distance from the caller and its endpoint.

    It returns None for an instance outside `subset`. `here` holds the caller's region and zone, if they are set.
    """

    subset: Subset
    here: tuple[tuple[str, str], ...] = ()

    @classmethod
    def near(cls, subset: Subset, node_meta: Mapping[str, str]) -> Located:
        return cls(subset, tuple((key, node_meta[key]) for key in _PLACES if key in node_meta))

    def __call__(self, row: Row) -> Placed | None:
        there = _locality(row) if self.here else {}
        differing = (len(self.here) - i for i, (key, value) in enumerate(self.here) if there.get(key) != value)
        return (next(differing, 0), self._endpoint(row)) if self.subset.selects(row) else None

    def _endpoint(self, row: Row) -> Endpoint | None:
        found = self.subset.endpoint(row)
        service = row[1]
        is_native = not service[_KIND]
        if found and (is_native or relays_tcp(config_of(service[_PROXY]))):
            return DirectEndpoint(found.address, found.port, found.weight)
        return found


def _locality(row: Row) -> dict[str, str]:
    """Return the region and zone of an instance. Rows from older servers have no locality field."""
    node, service, _ = row
    found = dict(node[_META])
    for locality in (*node[_OF_NODE : _OF_NODE + 1], *service[_OF_SERVICE : _OF_SERVICE + 1]):
        found |= locality
    return found


def by_priority(instances: Iterable[Placed]) -> Priorities:
    """Group the healthy endpoints into priorities, nearest first. Endpoints of weight 0 come last."""
    at: dict[int, list[Endpoint | None]] = {}
    for distance, endpoint in instances:
        at.setdefault(len(_PLACES) + 1 if endpoint and not endpoint.weight else distance, []).append(endpoint)
    priorities: list[list[Endpoint]] = []
    spills = False
    for distance, those in sorted(at.items()):
        healthy = [one for one in those if one is not None]
        priorities.append(priorities.pop() + healthy if spills and distance <= len(_PLACES) else healthy)
        spills = 2 * len(healthy) < len(those)
    return tuple(tuple(priority[:ENDPOINTS_MAX]) for priority in priorities if priority)
