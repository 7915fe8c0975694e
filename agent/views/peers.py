"""Turns the queries and JSON of the local catalog into those of a peer's imported services."""

import time
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from msgspec.structs import replace

from rostra.agent.cluster.caching.row_set import Rendering
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.views.api_json import Shape
from rostra.server.state.discovery.catalog import Nodes, NodeServices, ServiceNames, Services
from rostra.server.state.discovery.health import Checks, ConnectInstances, NodeChecks, ServiceInstances
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import read_row
from rostra.server.state.federation.imported import ImportStatus
from rostra.server.state.federation.peer_catalog import (
    PeerChecks,
    PeerInstances,
    PeerNodeChecks,
    PeerNodes,
    PeerNodeServices,
    PeerServiceNames,
    PeerServices,
)


def of_peer(query: Query[object], peer: str) -> Query[object] | None:
    """Return the query that reads the same from a peer's imports, or None if peers export no such thing."""
    match query:
        case ServiceInstances() | ConnectInstances():
            return PeerInstances(peer, query.name, connect=isinstance(query, ConnectInstances))
        case ServiceNames():
            return PeerServiceNames(peer, query.with_tags)
        case Nodes():
            return PeerNodes(peer)
        case Services():
            return PeerServices(peer)
        case Checks():
            return PeerChecks(peer)
        case NodeServices():
            return PeerNodeServices(peer, query.name)
        case NodeChecks():
            return PeerNodeChecks(peer, query.node)
    return None


def with_peer_name(view: Rendering, peer: str) -> Rendering:
    """Return a copy of an unfiltered `Rendering` whose nodes, services and checks have `PeerName`."""
    shape = _named_shape(view.shape, peer)
    return replace(view, shape=shape, key=(view.key, "peer", peer), encode=shape.all.encode)


@lru_cache(maxsize=256)
def _named_shape(shape: Shape, peer: str) -> Shape:
    def show(key: Key, row: Row) -> object:
        return _named(shape.show(key, row), peer)

    return Shape(show, dump=shape.dump, fields=shape.fields, named=shape.named)


def _named(shown: Any, peer: str) -> object:
    if type(shown) is list:
        return [_named(one, peer) for one in shown]
    if type(shown) is not dict:
        return shown
    if "Checks" in shown:
        return shown | {part: _named(shown[part], peer) for part in ("Node", "Service", "Checks")}
    return shown | {"PeerName": peer}


def import_age_s(statuses: Mapping[Key, Row], peer: str) -> float:
    """Return how long a peer's imports have not been current, or 0. `statuses` are the rows of `ImportStatuses`."""
    since_ms = read_row(ImportStatus, statuses[peer]).stale_since_ms if peer in statuses else 0
    return max(0.001, time.time() - since_ms / 1000) if since_ms else 0.0
