"""What the proxies of all hosts have counted of requests to services that are being split, for `rostra traffic`.

Agents report their counters again and again, and the leader keeps the last ones in memory. Nothing enters the log: a
new leader knows them after the next reports.
"""

from __future__ import annotations

from collections import OrderedDict
from typing import Any

from rostra.wire.errors import BadRequest

KEPT_S = 30.0
ROWS_MAX, OF_NODE_MAX, COUNTS_MAX = 20_000, 256, 32

#: The service that was called, its subset, a name for the proxy's process, and its counters.
Row = tuple[str, str, str, tuple[int, ...]]


def checked(rows: Any) -> tuple[Row, ...]:
    """Raises BadRequest."""
    if type(rows) is not tuple or len(rows) > OF_NODE_MAX or not all(map(_is_row, rows)):
        raise BadRequest(f"figures are at most {OF_NODE_MAX} rows of three names and {COUNTS_MAX} counters")
    return rows


def _is_row(row: Any) -> bool:
    match row:
        case (str(), str(), str(), tuple(counts)) if max(map(len, row[:3])) < 256 and len(counts) <= COUNTS_MAX:
            return all(type(count) is int and count >= 0 for count in counts)
    return False


class Figures:
    """Times are monotonic seconds."""

    def __init__(self) -> None:
        self._of_node: OrderedDict[str, tuple[float, tuple[Row, ...]]] = OrderedDict()
        self._rows = 0

    def take(self, node: str, rows: tuple[Row, ...], now: float) -> None:
        """In the place of that node's last ones. The oldest reports make room."""
        self._rows += len(rows) - len(self._of_node.pop(node, (0.0, ()))[1])
        if rows:
            self._of_node[node] = now, rows
        while self._rows > ROWS_MAX:
            self._rows -= len(self._of_node.popitem(last=False)[1][1])

    def of(self, service: str, now: float) -> list[Row]:
        """With the node in the place of the service."""
        wanted = service.lower()
        fresh = ((node, rows) for node, (at, rows) in self._of_node.items() if now - at < KEPT_S)
        return [(node, *row[1:]) for node, rows in fresh for row in rows if row[0] == wanted][: 8 * OF_NODE_MAX]
