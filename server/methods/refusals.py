"""The list of service registrations that the servers have refused, for `rostra explain` and the web UI.

A refused service is not in the catalog, so only its agent knows of it. Each agent reports its refused services
periodically, and the leader keeps the latest report of each node in memory. Nothing enters the Raft log.
"""

from __future__ import annotations

from itertools import islice

from rostra.acl.authorizer import Authorizer
from rostra.server.methods.node_reports import LatestReports
from rostra.wire.refusals import REPORT_EVERY_S, Row

KEPT_S = 3 * REPORT_EVERY_S
ROWS_MAX = 4096
LISTED_MAX = 256


class Refusals(LatestReports[Row]):
    def __init__(self) -> None:
        super().__init__(ROWS_MAX, KEPT_S)

    def listed(self, can: Authorizer, service: str, now: float) -> list[tuple[str, str, str, str]]:
        """Return the refused service registrations that the caller may read. Each row begins with the name of its node.

        A non-empty `service` restricts the result to that service.
        """
        wanted = ((node, *row) for node, row in self.current(now) if service.lower() in ("", row[1].lower()))
        return list(islice((row for row in wanted if can.node_read(row[0]) and can.service_read(row[2])), LISTED_MAX))
