"""Service registrations that the servers refuse, as the agents report them, for `rostra explain` and the web UI.

A refused service is not in the catalog, so only its agent knows of it. Agents repeat their report while anything is
refused, and the leader keeps the latest ones in memory. Nothing enters the Raft log.
"""

from __future__ import annotations

from collections import OrderedDict
from itertools import islice

from rostra.acl.authorizer import Authorizer
from rostra.wire.refusals import REPORT_EVERY_S, Row

KEPT_S = 3 * REPORT_EVERY_S
ROWS_MAX, LISTED_MAX = 4096, 256


class Refusals:
    """The latest report of each node. Times are monotonic seconds."""

    def __init__(self) -> None:
        self._of_node: OrderedDict[str, tuple[float, tuple[Row, ...]]] = OrderedDict()
        self._rows = 0

    def take(self, node: str, rows: tuple[Row, ...], now: float) -> None:
        """Replace that node's report. Beyond ROWS_MAX, the oldest reports are dropped."""
        self._rows += len(rows) - len(self._of_node.pop(node, (0.0, ()))[1])
        if rows:
            self._of_node[node] = now, rows
        while self._rows > ROWS_MAX:
            self._rows -= len(self._of_node.popitem(last=False)[1][1])

    def listed(self, can: Authorizer, service: str, now: float) -> list[tuple[str, str, str, str]]:
        """Return the unexpired rows of that service ("": any) that the caller may read, each preceded by its node."""
        fresh = ((node, rows) for node, (at, rows) in self._of_node.items() if now - at < KEPT_S)
        wanted = ((node, *row) for node, rows in fresh for row in rows if service.lower() in ("", row[1].lower()))
        return list(islice((row for row in wanted if can.node_read(row[0]) and can.service_read(row[2])), LISTED_MAX))
