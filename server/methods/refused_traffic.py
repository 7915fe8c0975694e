"""Lists what refuses traffic in this datacenter, and the other problems of proxies, for `doctor` and the web UI.

Agents report with their node key, because a proxy whose token is refused cannot write to the catalog. The leader keeps
the reports in memory. For a node without a report, such as an older agent, the checks in the catalog are used.
"""

from __future__ import annotations

from collections import Counter

from rostra.acl.authorizer import Authorizer
from rostra.server.methods.node_reports import LatestReports
from rostra.server.methods.refusals import KEPT_S, ROWS_MAX
from rostra.server.state.tables import Tables
from rostra.server.state.traffic_problems import Problem, problems_in_state
from rostra.wire.conventions.refused_traffic import (
    LISTED_MAX,
    WARNING,
    Row,
)
from rostra.wire.methods.mesh import RefusedTraffic


class ProxyReports:
    def __init__(self) -> None:
        # Separate limits, so that warnings cannot evict a refusal.
        self._refusals = LatestReports[Row](ROWS_MAX, KEPT_S)
        self._warnings = LatestReports[Row](ROWS_MAX, KEPT_S)

    def take(self, node: str, rows: tuple[Row, ...], now: float) -> None:
        """Replace a node's report."""
        self._refusals.take(node, tuple(row for row in rows if row[2] != WARNING), now)
        self._warnings.take(node, tuple(row for row in rows if row[2] == WARNING), now)

    def listed(self, can: Authorizer, now: float, tables: Tables) -> RefusedTraffic:
        """Return the first rows that the caller may read, with one row for each instance, and count all of them."""
        reported = [Problem(node, *row) for one in (self._refusals, self._warnings) for node, row in one.current(now)]
        worst: dict[tuple[str, str], Problem] = {}
        for one in [*reported, *problems_in_state(tables, {one.node for one in reported})]:
            known = worst.get((one.node, one.id))
            if known is None or (known.effect == WARNING and one.effect != WARNING):
                worst[one.node, one.id] = one
        visible = [
            one for one in worst.values() if can.node_read(one.node) and (not one.id or can.service_read(one.service))
        ]
        warnings = sum(one.effect == WARNING for one in visible)
        rows = [tuple(one) for one in _ordered(visible)[:LISTED_MAX]]
        return {"rows": rows, "refusals": len(visible) - warnings, "warnings": warnings}


def _ordered(found: list[Problem]) -> list[Problem]:
    """Put refusals first, and let the services take turns, so that one with many instances hides no other."""
    seen = Counter[tuple[str, str]]()
    ranked = []
    for one in sorted(found):
        seen[one.service, one.effect] += 1
        ranked.append((one.effect == WARNING, seen[one.service, one.effect], one.service, one))
    return [one for *_, one in sorted(ranked)]
