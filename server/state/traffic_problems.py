"""Finds what refuses traffic according to the members and the checks."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterator
from typing import NamedTuple

from rostra.server.state.discovery.catalog import REPORTED
from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.rows import PROXY_PROBLEM
from rostra.server.state.tables import Tables
from rostra.wire.conventions.refused_traffic import (
    REFUSES_ALL,
    REFUSES_SOME,
    SERVER_DOWN,
    TEXT_CHARS_MAX,
    WARNING,
    WITHDRAWN,
    describes_refusal,
)

#: ID prefixes of the critical checks that an agent gives to a proxy that serves nobody.
_CRITICAL_CHECKS = ("_refusing:", "_closed:", "_leaf:")
_SERVER_PROBLEM = "it has stopped or is unreachable, so its agent may fail every request"


class Problem(NamedTuple):
    node: str
    id: str  # of a service instance; "" for the node itself
    service: str
    effect: str
    problem: str


def problems_in_state(tables: Tables, reporting: set[str]) -> Iterator[Problem]:
    """Yield what the members and the checks show. The checks of a node that is not alive are outdated."""
    alive = set()
    for member in paced(list(tables.members.rows.values())):
        if member.status == "alive":
            alive.add(tables.node_name(member.name))
            if member.name not in reporting:
                yield from _of_proxy_checks(tables, tables.node_name(member.name))
        elif member.status == "failed" and member.role == "server":
            yield Problem(member.name, "", "", SERVER_DOWN, _SERVER_PROBLEM)
    for key in paced(list(tables.ailing)):
        check = tables.checks.rows.get(key)  # it may have been removed during a pause
        if check and check.output.endswith(REPORTED) and check.node in alive:
            problem = f"its check {check.id} has failed, and cannot recover because the servers refuse its updates"
            yield Problem(check.node, check.service_id, check.service_name, WITHDRAWN, problem[:TEXT_CHARS_MAX])


def _of_proxy_checks(tables: Tables, node: str) -> Iterator[Problem]:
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
        yield Problem(node, check.id.partition(":")[2], check.service_name, effect, problem)
