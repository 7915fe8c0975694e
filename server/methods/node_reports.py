"""An in-memory store in which the leader keeps each node's latest report, with a limit on the total number of rows.

It holds canary request counters, refused service registrations, the problems of proxies, and host denies.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Generic, TypeVar

from rostra.runtime.caches.limited_map import LimitedMap

Row = TypeVar("Row")


class LatestReports(Generic[Row]):
    """The rows of each node's latest report. A report expires after `kept_s` seconds. Times come from a monotonic
    clock.
    """

    def __init__(self, rows_max: int, kept_s: float) -> None:
        self._kept_s = kept_s
        self._of_node = LimitedMap[str, tuple[float, tuple[Row, ...]]](rows_max, lambda report: len(report[1]))

    def take(self, node: str, rows: tuple[Row, ...], now: float) -> None:
        """Replace a node's report. While there are more than `rows_max` rows in total, the oldest reports are
        dropped.
        """
        self._of_node.pop(node, None)
        if rows:
            self._of_node[node] = now, rows

    def current(self, now: float) -> Iterator[tuple[str, Row]]:
        """Yield each row that has not expired, with its node."""
        return ((node, row) for node, (at, rows) in self._of_node.items() if now - at < self._kept_s for row in rows)
