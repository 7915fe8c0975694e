"""The host denies that agents have reported, which the leader keeps in memory only to show them.

Reports cannot be verified, and many nodes can push out those of others. That changes only what diagnostics show.
"""

from __future__ import annotations

from functools import cache
from itertools import islice

from rostra.acl.authorizer import Authorizer
from rostra.acl.host_deny import PART, REMEDY, HostDeny
from rostra.runtime.observability import conditions
from rostra.server.methods.node_reports import LatestReports
from rostra.server.methods.refusals import KEPT_S
from rostra.wire.methods.mesh import HOST_DENIES_LISTED_MAX

ROWS_MAX = 16_384
_NAMED_MAX = 4


class ReportedDenies(LatestReports[HostDeny]):
    def __init__(self) -> None:
        super().__init__(ROWS_MAX, KEPT_S)

    def take(self, node: str, rows: tuple[HostDeny, ...], now: float) -> None:
        """Replace a node's report, and update the condition that `rostra doctor` shows on every host."""
        super().take(node, rows, now)
        some = sorted(f"{name} denies {deny}" for name, deny in islice(self.current(now), _NAMED_MAX + 1))
        if some:
            problem = ", ".join(some[:_NAMED_MAX]) + ", and there are more" * (len(some) > _NAMED_MAX)
            conditions.record(PART, problem, REMEDY, for_s=KEPT_S)
        else:
            conditions.clear(PART)

    def listed(self, can: Authorizer, source: str, destination: str, now: float) -> list[tuple[str, str, str]]:
        """Return (node, source, destination) of the denies of a call. A node that the caller may not read is ""."""
        is_shown = cache(lambda deny: deny.is_shown(can, source, destination))
        found = islice((row for row in self.current(now) if is_shown(row[1])), HOST_DENIES_LISTED_MAX)
        return [(node if can.node_read(node) else "", *deny) for node, deny in found]
