"""Lists what refuses traffic in this datacenter, and the other problems of proxies, for `doctor` and the web UI.

Agents report with their node key, because a proxy whose token is refused cannot write to the catalog. The leader keeps
the reports in memory. For a node without a report, as just after an election, the checks in the catalog are used.
"""

import re
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

from rostra.acl.authorizer import Authorizer
from rostra.server.methods.node_reports import KEPT_S, ROWS_MAX, LatestReports
from rostra.server.state.discovery.catalog import REPORTED
from rostra.server.state.engine.rows import PROXY_PROBLEM
from rostra.server.state.tables import Tables
from rostra.server.state.walks import ailing_checks, all_members
from rostra.wire.conventions.refused_traffic import (
    LISTED_MAX,
    REFUSES_ALL,
    REFUSES_SOME,
    SERVER_DOWN,
    TEXT_CHARS_MAX,
    WARNING,
    WITHDRAWN,
    Row,
)
from rostra.wire.methods.mesh import RefusedTraffic

#: ID prefixes of the critical checks that an agent gives to a proxy that serves nobody.
_CRITICAL_CHECKS = ("_refusing:", "_closed:", "_leaf:")
_SERVER_PROBLEM = "it has stopped or is unreachable, so its agent may fail every request"
#: The two exceptions describe what would happen to a listener or a JWT that may not exist.
_REFUSAL = re.compile(
    r"(?<!required extension )(?<!other keys )\b(is|are|were) (closed|refused)\b|\bis denied\b|\bfails? closed\b"
    r"|\brefuses (all|new|plain|every)\b|\brequests? gets? 50\d\b|\bhas no configuration\b|\bEnvoy is not running\b"
    r"|\bthe (route refuses|permission denies|permission allows nothing|provider verifies no token)\b"
    r"|\bcannot be reached: "
)


class _Found(NamedTuple):
    node: str
    id: str  # of a service instance; "" for the node itself
    service: str
    effect: str
    problem: str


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
        reported = [_Found(node, *row) for one in (self._refusals, self._warnings) for node, row in one.current(now)]
        worst: dict[tuple[str, str], _Found] = {}
        for one in [*reported, *_in_state(tables, {one.node for one in reported})]:
            known = worst.get((one.node, one.id))
            if known is None or (known.effect == WARNING and one.effect != WARNING):
                worst[one.node, one.id] = one
        visible = [
            one for one in worst.values() if can.node_read(one.node) and (not one.id or can.service_read(one.service))
        ]
        warnings = sum(one.effect == WARNING for one in visible)
        rows = [tuple(one) for one in _ordered(visible)[:LISTED_MAX]]
        return {"rows": rows, "refusals": len(visible) - warnings, "warnings": warnings}


def _in_state(tables: Tables, reporting: set[str]) -> Iterator[_Found]:
    """Yield what the members and the checks show. The checks of a node that is not alive are outdated."""
    alive = set()
    for member in all_members(tables):
        if member.status == "alive":
            alive.add(tables.node_name(member.name))
            if member.name not in reporting:
                yield from _of_proxy_checks(tables, tables.node_name(member.name))
        elif member.status == "failed" and member.role == "server":
            yield _Found(member.name, "", "", SERVER_DOWN, _SERVER_PROBLEM)
    for check in ailing_checks(tables):
        if check.output.endswith(REPORTED) and check.node in alive:
            problem = f"its check {check.id} has failed, and cannot recover because the servers refuse its updates"
            yield _Found(check.node, check.service_id, check.service_name, WITHDRAWN, problem[:TEXT_CHARS_MAX])


def _of_proxy_checks(tables: Tables, node: str) -> Iterator[_Found]:
    """Yield the problems that a node's agent has published as checks. Their IDs begin with an underscore."""
    keys = tables.checks_on.get(node, ())
    for key in keys[bisect_left(keys, (node, "_")) : bisect_left(keys, (node, "`"))]:
        check = tables.checks.rows[key]
        if check.id.startswith(_CRITICAL_CHECKS) and check.status == "critical":
            effect = REFUSES_ALL
        elif check.id.startswith(PROXY_PROBLEM):
            effect = REFUSES_SOME if describes_refusal(check.output) else WARNING
        else:
            continue
        problem = check.output[:TEXT_CHARS_MAX].replace("\n", "; ")
        yield _Found(node, check.id.partition(":")[2], check.service_name, effect, problem)


def describes_refusal(problem: str) -> bool:
    """Return whether the text of a proxy's check says that the proxy refuses traffic.

    The wording decides only for a node without a report, because the catalog has nothing but this text.
    """
    return bool(_REFUSAL.search(problem))


def _ordered(found: list[_Found]) -> list[_Found]:
    """Put refusals first, and let the services take turns, so that one with many instances hides no other."""
    seen = Counter[tuple[str, str]]()
    ranked = []
    for one in sorted(found):
        seen[one.service, one.effect] += 1
        ranked.append((one.effect == WARNING, seen[one.service, one.effect], one.service, one))
    return [one for *_, one in sorted(ranked)]
