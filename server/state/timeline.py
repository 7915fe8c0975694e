"""Derives timeline entries from the rows that a command changed: health, deleted key trees and restores.

The entries are not part of the state. Every server derives the same ones, and `server/timeline/` moves them to disk.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator
from typing import Any, NamedTuple

from rostra.server.state.catalog import mesh_destination
from rostra.server.state.health_guard_decision import LossRow
from rostra.server.state.rows import FLAP_SCORE, CheckRow, ServiceRow, is_maintenance
from rostra.server.state.transaction import Tables, Tx

HEALTH_TABLES = frozenset(("checks", "services", "losses"))
#: The limit on entries that wait for the disk. The oldest are dropped.
PENDING_MAX = 20_000
#: A check of a node appears in the history of the services of this many of its instances.
NODE_INSTANCES_MAX = 512
#: An entry keeps this much of a check's output.
OUTPUT_CHARS_MAX = 1024
FLAP_DAMPING = "flap-damping"
HEALTH_GUARD = "health-guard"
HEALTH_KINDS = ("check", "instance")
KINDS = (*HEALTH_KINDS, "config", "intention", "policy", "key", "snapshot")


class Entry(NamedTuple):
    """One change. Entries are stored and sent as arrays, so add a new field at the end, with a default.

    `action` is "added", "changed", "removed", "restored", "held" or "released". `state_index` is 0 for a change that
    did not pass through the Raft log.
    """

    at_ms: int
    state_index: int
    kind: str
    action: str
    name: str
    node: str = ""
    service: str = ""
    status: str = ""
    previous_status: str = ""
    output: str = ""
    held_by: str = ""
    objects: int = 1  # how many keys the write changed; `name` is then their prefix
    accessor: str = ""


#: An entry, and the services in whose history it appears.
Filed = tuple[Entry, tuple[str, ...]]


class PendingEntries:
    """The entries that this server has not written to disk yet."""

    def __init__(self) -> None:
        self.queue: deque[Filed] = deque(maxlen=PENDING_MAX)

    def note_health(self, tx: Tx) -> None:
        """Add the changes of health among `tx.changes`."""
        self.queue.extend(_health_entries(tx))

    def note_deleted_tree(self, tx: Tx, prefix: str, keys: int) -> None:
        """Add a recursive deletion."""
        entry = Entry(tx.at_ms, tx.index, "key", "removed", prefix, accessor=accessor_of(tx.actor))
        self.queue.append((entry._replace(objects=keys), ()))

    def note_restore(self, tx: Tx) -> None:
        self.queue.append((Entry(tx.at_ms, tx.index, "snapshot", "restored", "", accessor=accessor_of(tx.actor)), ()))


def affected_services(tables: Tables, check: CheckRow) -> tuple[str, ...]:
    """Return the services whose health depends on a check."""
    ids = [check.service_id] if check.service_id else tables.services_on.get(check.node, [])[:NODE_INSTANCES_MAX]
    return _names(filter(None, (tables.services.get((check.node, each)) for each in ids)))


def _names(instances: Iterable[ServiceRow]) -> tuple[str, ...]:
    """Return the names of these instances, and of the services whose sidecars they are."""
    return tuple({name: None for row in instances for name in (row.name, mesh_destination(row)) if name})


def accessor_of(actor: str) -> str:
    """Return the AccessorID in the actor of a Raft log entry, or "" if no token made the change."""
    accessor, separator, _ = actor.partition(" at ")
    return accessor if separator else ""


def _health_entries(tx: Tx) -> Iterator[Filed]:
    change: Any
    for change in tx.changes:
        table, key, old, new = change
        row = new or old
        if table is tx.tables.checks:
            if entry := _check_entry(tx, old, new):
                yield entry, affected_services(tx.tables, row)
        elif table is tx.tables.services:
            if old is None or new is None:
                action = "added" if old is None else "removed"
                entry = Entry(tx.at_ms, tx.index, "instance", action, row.id, row.node, row.name)
                yield entry._replace(accessor=accessor_of(tx.actor)), _names([row])
        elif table is tx.tables.losses and (action := _guard_action(tx.tables, key, old, new)):
            row = tx.tables.services.rows[key]
            entry = Entry(tx.at_ms, tx.index, "instance", action, row.id, row.node, row.name, held_by=HEALTH_GUARD)
            yield entry, _names([row])


def _guard_action(tables: Tables, key: tuple[str, str], old: LossRow | None, new: LossRow | None) -> str:
    """Return "held" or "released" if the health guard began or ceased to hide an instance's failure."""
    was_held = old is not None and old.is_held
    is_held = new is not None and new.is_held
    if was_held == is_held or key not in tables.services.rows or not tables.ailments_of(key):
        return ""
    return "held" if is_held else "released"


def _check_entry(tx: Tx, old: CheckRow | None, new: CheckRow | None) -> Entry | None:
    check = new or old
    assert check is not None
    instance = (check.node, check.service_id)
    held_by = ""
    if old is None or new is None:
        if check.status == "passing" or (check.service_id and instance not in tx.tables.services.rows):
            return None
        action = "added" if old is None else "removed"
    elif FLAP_SCORE in old.definition and FLAP_SCORE not in new.definition:
        action = "released"
        held_by = FLAP_DAMPING
    elif old.status != new.status or (new.status != "passing" and new.output and not old.output):
        action = "changed"  # a check that never passed has no change of status, and only its first output says why
        if new.status != "passing" and instance in tx.tables.held:
            held_by = HEALTH_GUARD
    else:
        return None
    output = ""
    if new:
        output = new.notes if is_maintenance(check.id) else new.output
    return Entry(
        *(tx.at_ms, tx.index, "check", action, check.id, check.node, check.service_name),
        status=new.status if new else "",
        previous_status=old.status if old else "",
        output=output[:OUTPUT_CHARS_MAX],
        held_by=held_by,
    )
