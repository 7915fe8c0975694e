"""Reverses one write: each object that it changed gets the version that it replaced.

An object is restored only while it has the content that the write gave it. Contents are compared, and not indexes, so
several writes can be undone in reverse order.
"""

from bisect import bisect_left, bisect_right
from operator import attrgetter
from typing import ClassVar, NamedTuple

from msgspec import Struct

from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.transaction import ServerCommand, Tables, Tx
from rostra.server.state.history.objects import current_content, fields_of, versions_of
from rostra.server.state.history.steps import (
    Step,
    apply_steps,
    by_destination,
    count_actions,
    has_content,
    shared_after,
)
from rostra.server.state.history.versions import INTENTION, KV, VersionRow, intentions_name
from rostra.server.state.key_value.lock import is_semaphore_in_use
from rostra.wire.errors import Conflict

#: The reasons why an object cannot be restored.
CHANGED = "changed"
LOCKED = "locked"
PURGED = "purged"
ENTRY_CHANGED = "entry-changed"

_until = attrgetter("until_index")


class UndoPlan(NamedTuple):
    """The objects of a write. Those that have their earlier content again are in neither `steps` nor `conflicts`."""

    objects: list[Step]
    steps: list[Step]
    conflicts: list[tuple[Step, str]]
    missing: int  # the number of further objects, whose earlier versions are not kept


class UndoWrite(Struct, ServerCommand, frozen=True):
    """Undo the write at `write_index`. Unless `is_partial` is set, restore all its objects or none.

    A server proposes this after it has authorized each object, which is too much work for `allowed`. It did so at the
    index `checked_at`. `is_replicated` says that the primary datacenter owns some of the objects. `prefix` is common
    to all keys, and only names them in the audit log.
    """

    kind: ClassVar[str] = "history.undo"
    write_index: int
    checked_at: int
    is_partial: bool = False
    is_replicated: bool = False
    prefix: str | None = None

    def apply(self, tx: Tx) -> tuple[int, tuple[int, ...]]:
        """Return this write's index, and the counts of its actions. Raises BadRequest or Conflict."""
        plan = plan_undo(tx.tables, self.write_index)
        is_outdated = tx.tables.replaced.rows.get("", 0) > self.checked_at
        for step in paced(plan.steps):  # the server has validated other objects than keys only as they were then
            if step.kind != KV and last_change(tx.tables, step) > self.checked_at:
                is_outdated = True
        if is_outdated or ((plan.conflicts or plan.missing) and not self.is_partial):
            raise Conflict("the objects or their history changed meanwhile, so nothing was undone: try again")
        apply_steps(tx, plan.steps)
        return tx.index, count_actions(plan.steps)


def plan_undo(tables: Tables, index: int, *, only: str | None = None) -> UndoPlan:
    """Compare the versions that the write at `index` replaced with the current state. `only` selects a kind."""
    objects = []
    steps = []
    conflicts = []
    written = 0
    for kind, log in tables.versions.items():
        rows = list(log.table.rows.values()) if only in (None, kind) else []
        replaced = rows[bisect_left(rows, index, key=_until) : bisect_right(rows, index, key=_until)]
        for row in paced(sorted(replaced, key=attrgetter("name")), 2):
            step = Step(kind, row, current_content(tables, kind, row.name))
            objects.append(step)
            written = max(written, row.write_objects)
            if has_content(row, step.current):
                continue
            if reason := _conflict(tables, step):
                conflicts.append((step, reason))
            else:
                steps.append(step)
    blocked = {name for name, group in by_destination(steps).items() if not _fit_entry(tables, name, group)}
    possible = []
    for step in paced(steps):
        if step.kind == INTENTION and step.wanted.title.lower() in blocked:
            conflicts.append((step, ENTRY_CHANGED))
        else:
            possible.append(step)
    return UndoPlan(objects, possible, conflicts, max(0, written - len(objects)))


def last_change(tables: Tables, step: Step) -> int:
    return tables.versions[step.kind].of_name.get(step.wanted.name, [step.wanted])[-1].until_index


def count_sources(tables: Tables, destination: str) -> int:
    of_peers = tables.peer_intentions.get(destination)
    return len(tables.intentions_for.get(destination, ())) + len(of_peers.entry["Sources"] if of_peers else ())


def _conflict(tables: Tables, step: Step) -> str:
    wanted = step.wanted
    if wanted.is_purged:
        return PURGED
    if step.kind == KV and (row := tables.kv.get(wanted.name)) is not None and row.session:
        return LOCKED
    if step.kind == KV and is_semaphore_in_use(tables, wanted.name):
        return LOCKED
    versions = tables.versions[step.kind].of_name.get(wanted.name, [])
    written = bisect_right(versions, wanted.until_index, key=_until)
    return CHANGED if written < len(versions) and not has_content(versions[written], step.current) else ""


def _fit_entry(tables: Tables, destination: str, steps: list[Step]) -> bool:
    """Return False if the steps would delete shared fields with the last source, or restore one without its `JWT`."""
    shared = shared_after(tables, destination, steps)
    deleted, changed, created = count_actions(step for step in steps if step.source)
    if shared and count_sources(tables, destination) + created == deleted:
        return False
    versions = versions_of(tables, INTENTION, intentions_name(destination))
    return "JWT" in shared or not changed + created or not _may_have_had_jwt(versions, steps[0].wanted.until_index)


def _may_have_had_jwt(shared: list[VersionRow], index: int) -> bool:
    if len(shared) < 2:
        return False
    then = shared[bisect_left(shared, index, hi=len(shared) - 1, key=_until)]
    return then.is_purged or then.since_index >= index or (then.value is not None and "JWT" in fields_of(then.value))
