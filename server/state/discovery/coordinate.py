"""Storage of the nodes' network coordinates, whose distances estimate round-trip times (`wire/values/coordinate.py`).

Each agent reports its coordinate every minute, and the leader appends the changed coordinates to the Raft log in
batches. A node's coordinate is deleted with the node.
"""

from collections.abc import Iterable
from typing import ClassVar, NamedTuple

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.server.state.engine.cursors import scan
from rostra.server.state.engine.resource import Resource, Table
from rostra.server.state.engine.transaction import CatalogQuery, ServerCommand, Tx, View


class CoordinateRow(NamedTuple):
    """A node's network coordinate. All numbers are seconds, except `error`, which has no unit."""

    node: str
    vec: tuple[float, ...]
    error: float = 0.0
    adjustment: float = 0.0
    height: float = 0.0


class UpdateCoordinates(Struct, ServerCommand, frozen=True):
    """Store a batch of coordinates, each with the fields of CoordinateRow. Those of unknown nodes are skipped."""

    kind: ClassVar[str] = "coordinate.update"
    coordinates: tuple[tuple[str, tuple[float, ...], float, float, float], ...]

    def apply(self, tx: Tx) -> None:
        tables = tx.tables
        for coordinate in self.coordinates:
            row = CoordinateRow(*coordinate)
            row = row._replace(node=tables.node_name(row.node))
            if row.node in tables.nodes.rows:
                tx.put(tables.coordinates, _key(row), row)
                tx.invalidate("table:coordinates", _key(row))


class Coordinates(Struct, CatalogQuery, frozen=True):
    """Query {node in lower case: CoordinateRow}, of `only` these nodes if given."""

    kind: ClassVar[str] = "coordinate.list"
    only: tuple[str, ...] = ()

    def keys(self, view: View) -> Iterable[str]:
        view.reads("table:coordinates")
        return sorted(set(self.only)) or scan(view.tables.coordinates.order)

    def row(self, view: View, key: str) -> CoordinateRow | None:
        return view.tables.coordinates.get(key) if not self.only or key in self.only else None

    def visible(self, can: Authorizer, key: str, row: CoordinateRow) -> bool:
        return can.node_read(row.node)


class CoordinateResource(Resource, commands=(UpdateCoordinates,), queries=(Coordinates,)):
    """Coordinates by node."""

    def declare(self) -> None:
        self.coordinates: Table[str, CoordinateRow] = Table("coordinates", CoordinateRow, key=_key, ordered=True)


def forget_coordinate(tx: Tx, node: str) -> None:
    """Delete the coordinate of a removed node."""
    if tx.delete(tx.tables.coordinates, node.lower()) is not None:
        tx.invalidate("table:coordinates", node.lower())


def _key(row: CoordinateRow) -> str:
    return row.node.lower()
