"""The reports of agents: their formats, and the stores in which the leader keeps each node's latest one.

Agents report periodically. Nothing enters the Raft log, so a new leader has no rows until they report again.
`refused_traffic.py` has the store for the problems of proxies.
"""

from collections.abc import Iterable, Iterator
from functools import cache
from itertools import islice
from typing import Any

from rostra.acl.authorizer import Authorizer
from rostra.acl.host_deny import PART, REMEDY, HostDeny
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.observability import conditions
from rostra.server.state.discovery.catalog import find, refusal_state
from rostra.server.state.tables import Tables
from rostra.wire.conventions import refusals, refused_traffic
from rostra.wire.errors import BadRequest
from rostra.wire.methods.mesh import HOST_DENIES_LISTED_MAX

KEPT_S = 3 * refusals.REPORT_EVERY_S
ROWS_MAX = 4096
REFUSALS_LISTED_MAX = 256

DENIES_MAX = 16_384
_DENIES_NAMED_MAX = 4

CANARY_KEPT_S = 30.0
CANARY_ROWS_MAX = 20_000
CANARY_OF_NODE_MAX = 256
CANARY_COUNTS_MAX = 32

#: The service that was called, its subset, a name for the proxy's process, and its counters.
CanaryRow = tuple[str, str, str, tuple[int, ...]]


def checked_canary_stats(rows: object) -> tuple[CanaryRow, ...]:
    """Validate the rows of a report of request counters. Raises BadRequest."""
    if type(rows) is not tuple or len(rows) > CANARY_OF_NODE_MAX or not all(map(_is_canary_row, rows)):
        raise BadRequest(
            f"canary stats are at most {CANARY_OF_NODE_MAX} rows of three names and {CANARY_COUNTS_MAX} counters"
        )
    return rows


def _is_canary_row(row: object) -> bool:
    match row:
        case (str(), str(), str(), tuple(counts)) if max(map(len, row[:3])) < 256 and len(counts) <= CANARY_COUNTS_MAX:
            return all(type(count) is int and count >= 0 for count in counts)
    return False


def _checked_texts(rows: object, *, rows_max: int, columns: int, chars_max: int) -> tuple[Any, ...]:
    """Validate a report whose rows consist of `columns` strings. Raises BadRequest."""

    def is_row(row: object) -> bool:
        return type(row) is tuple and len(row) == columns and all(type(s) is str and len(s) <= chars_max for s in row)

    if type(rows) is not tuple or len(rows) > rows_max or not all(map(is_row, rows)):
        raise BadRequest(f"a report has at most {rows_max} rows of {columns} texts of {chars_max} characters")
    return rows


def checked_refusals(rows: object) -> tuple[refusals.Row, ...]:
    return _checked_texts(rows, rows_max=refusals.OF_NODE_MAX, columns=3, chars_max=refusals.TEXT_CHARS_MAX)


def checked_problems(rows: object) -> tuple[refused_traffic.Row, ...]:
    chars_max = refused_traffic.TEXT_CHARS_MAX
    return _checked_texts(rows, rows_max=refused_traffic.OF_NODE_MAX, columns=4, chars_max=chars_max)


class LatestReports[Row]:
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


class Refusals(LatestReports[refusals.Row]):
    """The service registrations that the servers have refused, for `rostra explain` and the web UI.

    Only its agent knows that a service is refused.
    """

    def __init__(self) -> None:
        super().__init__(ROWS_MAX, KEPT_S)

    def listed(self, can: Authorizer, service: str, now: float) -> list[tuple[str, str, str, str]]:
        """Return the refused service registrations that the caller may read. Each row begins with the name of its node.

        A non-empty `service` restricts the result to that service.
        """
        wanted = ((node, *row) for node, row in self.current(now) if service.lower() in ("", row[1].lower()))
        visible = (row for row in wanted if can.node_read(row[0]) and (not row[1] or can.service_read(row[2])))
        return list(islice(visible, REFUSALS_LISTED_MAX))


def with_states(rows: Iterable[tuple[str, ...]], tables: Tables) -> list[tuple[str, ...]]:
    """Append the state in the catalog to each row of `Refusals.listed`."""
    found = []
    for row in rows:
        key = tables.node_name(row[0]), row[1]
        found.append((*row[:4], refusal_state(find(tables, *key) is not None, tables.checks_for(key))))
    return found


class ReportedDenies(LatestReports[HostDeny]):
    """The host denies that agents have reported, which the leader keeps only to show them.

    Reports cannot be verified, and many nodes can push out those of others. That changes only what diagnostics show.
    """

    def __init__(self) -> None:
        super().__init__(DENIES_MAX, KEPT_S)

    def take(self, node: str, rows: tuple[HostDeny, ...], now: float) -> None:
        """Replace a node's report, and update the condition that `rostra doctor` shows on every host."""
        super().take(node, rows, now)
        some = sorted(f"{name} denies {deny}" for name, deny in islice(self.current(now), _DENIES_NAMED_MAX + 1))
        if some:
            problem = ", ".join(some[:_DENIES_NAMED_MAX]) + ", and there are more" * (len(some) > _DENIES_NAMED_MAX)
            conditions.record(PART, problem, REMEDY, for_s=KEPT_S)
        else:
            conditions.clear(PART)

    def listed(self, can: Authorizer, source: str, destination: str, now: float) -> list[tuple[str, str, str]]:
        """Return (node, source, destination) of the denies of a call. A node that the caller may not read is ""."""
        is_shown = cache(lambda deny: deny.is_shown(can, source, destination))
        found = islice((row for row in self.current(now) if is_shown(row[1])), HOST_DENIES_LISTED_MAX)
        return [(node if can.node_read(node) else "", *deny) for node, deny in found]


class CanaryStats(LatestReports[CanaryRow]):
    """The proxies' request counters for services whose traffic is split, as shown by `rostra traffic`."""

    def __init__(self) -> None:
        super().__init__(CANARY_ROWS_MAX, CANARY_KEPT_S)

    def of(self, service: str, now: float) -> list[CanaryRow]:
        """Return the unexpired rows of a service, with the reporting node in place of the service's name."""
        wanted = service.lower()
        return [(node, *row[1:]) for node, row in self.current(now) if row[0] == wanted][: 8 * CANARY_OF_NODE_MAX]
