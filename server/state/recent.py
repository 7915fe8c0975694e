"""A list of recent changes to nodes, instances, health, intentions and config entries, for operators.

The list is not replicated. Each server builds its own while it applies the Raft log, so the list has no changes from
before the snapshot that the server started from.
"""

from __future__ import annotations

from typing import NamedTuple

from rostra.acl.authorizer import Authorizer
from rostra.mesh.entries import INTENTIONS, KINDS
from rostra.server.state.rows import CheckRow, ConfigEntryRow, IntentionRow, NodeRow, ServiceRow

KEPT_MAX = 1000
TABLES = frozenset(("nodes", "services", "checks", "intentions", "config-entries"))


class Change(NamedTuple):
    """One recent change.

    `kind` is "node", "instance", "check" or a config entry kind. `what` is "added", "changed", "removed", or a check's
    new status.
    """

    at_ms: int
    what: str
    kind: str
    name: str
    node: str = ""
    service: str = ""

    def is_visible(self, can: Authorizer) -> bool:
        if self.kind in KINDS:
            return KINDS[self.kind].may_read(can, self.service or self.name)
        return can.node_read(self.node) and (not self.service or can.service_read(self.service))


def change_of(at_ms: int, old: object, new: object) -> Change | None:
    """Describe a row's change, or return None if it is not worth listing."""
    row = new or old
    if old is None:
        what = "added"
    elif new is None:
        what = "removed"
    else:
        what = "changed"
    if isinstance(row, CheckRow):
        if new is None or not isinstance(old, CheckRow) or old.status == row.status:
            return None
        return Change(at_ms, row.status, "check", row.name or row.id, row.node, row.service_name)
    if isinstance(row, ServiceRow):
        return Change(at_ms, what, "instance", row.id, row.node, row.name)
    if isinstance(row, NodeRow):
        return Change(at_ms, what, "node", row.name, row.name)
    if isinstance(row, IntentionRow):
        return Change(at_ms, what, INTENTIONS, f"{row.source} => {row.destination}", service=row.destination)
    if isinstance(row, ConfigEntryRow) and row.entry["Kind"] != INTENTIONS:
        return Change(at_ms, what, row.entry["Kind"], row.entry["Name"])
    return None
