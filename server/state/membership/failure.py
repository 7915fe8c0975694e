"""The failure of a node that has sessions, in two steps: its services leave DNS early, and its locks are lost later.

The leader times the second step (`server/leader/failed_sessions.py`).
"""

from typing import ClassVar

from msgspec import Struct

from rostra.server.state.discovery.catalog import SERF_HEALTH, put_check
from rostra.server.state.engine.normalize import check_fields
from rostra.server.state.engine.resource import Resource
from rostra.server.state.engine.transaction import ServerCommand, Tx
from rostra.server.state.key_value.lock import Ending
from rostra.server.state.key_value.session import end_session


def serf_health(alive: bool) -> dict[str, str]:
    return {
        "id": SERF_HEALTH,
        "name": "Serf Health Status",
        "status": "passing" if alive else "critical",
        "output": "Agent alive and reachable" if alive else "Agent not live or unreachable",
    }


class FailNode(Struct, ServerCommand, frozen=True):
    """Make a node's serfHealth check critical, but keep the sessions that depend on it."""

    kind: ClassVar[str] = "failure.node"
    node: str

    def apply(self, tx: Tx) -> None:
        node = tx.tables.node_name(self.node)
        if node in tx.tables.nodes.rows:
            put_check(tx, check_fields(tx.tables, node, serf_health(False)), keeps_sessions=True)


class EndFailedSessions(Struct, ServerCommand, frozen=True):
    """End sessions of a node that has been silent for its failure timeout, if its serfHealth check has index `cas`."""

    kind: ClassVar[str] = "failure.end-sessions"
    node: str
    cas: int
    ids: tuple[str, ...]

    def apply(self, tx: Tx) -> bool:
        """Return False if the check has changed, because the node has returned."""
        check = tx.tables.checks.get((self.node, SERF_HEALTH))
        if check is None or check.modify_index != self.cas:
            return False
        for session_id in self.ids:
            end_session(tx, session_id, Ending("check-critical", SERF_HEALTH, may_be_silent=True))
        return True


class FailureResource(Resource, commands=(FailNode, EndFailedSessions)):
    def declare(self) -> None:
        """It has no tables."""
