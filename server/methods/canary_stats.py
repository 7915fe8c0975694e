"""The proxies' request counters for services whose traffic is split, as shown by `rostra traffic`.

Agents report the counters periodically, and the leader keeps each node's latest report in memory. Nothing enters the
Raft log, so a new leader has no counters until the agents report again.
"""

from __future__ import annotations

from rostra.server.methods.node_reports import LatestReports
from rostra.wire.errors import BadRequest

KEPT_S = 30.0
ROWS_MAX = 20_000
OF_NODE_MAX = 256
COUNTS_MAX = 32

#: The service that was called, its subset, a name for the proxy's process, and its counters.
Row = tuple[str, str, str, tuple[int, ...]]


def checked(rows: object) -> tuple[Row, ...]:
    """Validate the rows of a report. Raises BadRequest."""
    if type(rows) is not tuple or len(rows) > OF_NODE_MAX or not all(map(_is_row, rows)):
        raise BadRequest(f"canary stats are at most {OF_NODE_MAX} rows of three names and {COUNTS_MAX} counters")
    return rows


def _is_row(row: object) -> bool:
    match row:
        case (str(), str(), str(), tuple(counts)) if max(map(len, row[:3])) < 256 and len(counts) <= COUNTS_MAX:
            return all(type(count) is int and count >= 0 for count in counts)
    return False


class CanaryStats(LatestReports[Row]):
    def __init__(self) -> None:
        super().__init__(ROWS_MAX, KEPT_S)

    def of(self, service: str, now: float) -> list[Row]:
        """Return the unexpired rows of a service, with the reporting node in place of the service's name."""
        wanted = service.lower()
        return [(node, *row[1:]) for node, row in self.current(now) if row[0] == wanted][: 8 * OF_NODE_MAX]
