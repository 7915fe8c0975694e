"""Describes and validates an undo, a rollback or a purge without changing the state.

These functions pause like a command (`state/engine/pacing.py`), but other commands may be applied during a pause.
"""

from collections.abc import Iterator, Sequence
from itertools import islice

from msgspec.structs import replace

from rostra.acl.authorizer import Authorizer
from rostra.mesh.entries import INTENTIONS, checked, lines, may_write
from rostra.mesh.unapplied import never_applied, refusals
from rostra.server.state.engine.cursors import scan_prefix
from rostra.server.state.engine.pacing import paced, spend
from rostra.server.state.engine.transaction import Tables, Tx
from rostra.server.state.history.commands import PurgeVersions
from rostra.server.state.history.modify_indexes import rewritten_versions
from rostra.server.state.history.objects import current_content, fields_of, versions_of
from rostra.server.state.history.points import Point, version_at
from rostra.server.state.history.selection import Selection
from rostra.server.state.history.steps import ACTIONS, Step, apply_steps, by_destination, count_actions, has_content
from rostra.server.state.history.undo import (
    CHANGED,
    ENTRY_CHANGED,
    LOCKED,
    PURGED,
    UndoPlan,
    count_sources,
    last_change,
)
from rostra.server.state.history.versions import CONFIG, EXISTING, KV, POLICY, VersionRow, label, may_read
from rostra.server.state.mesh.config_entry import whole_entry_row
from rostra.wire.errors import BadRequest
from rostra.wire.methods.history import Change, PurgeReport, Skipped, UndoReport, Version
from rostra.wire.values.text import common_prefix

#: The limits of a report: the items of each list, the characters of a name, and the bytes of all values.
LISTED_MAX = 500
_NAME_CHARS_MAX = 512
_VALUES_BYTES_MAX = 256 << 10
#: The work of validating one entry.
_ENTRY_WORK = 64
_NO_HISTORY = "no-history"
#: The value of a version without fields: an empty map in msgpack.
_NO_FIELDS = b"\x80"
_DETAILS = {
    CHANGED: "changed again at index {}",
    LOCKED: "locked by a session",
    PURGED: "its earlier version was purged",
    ENTRY_CHANGED: f"the shared fields of its {INTENTIONS} entry, such as JWT, or its other sources have changed",
}


def may_see(step: Step, can: Authorizer) -> bool:
    is_listed = step.kind != KV or can.key_list(step.wanted.name)
    return is_listed and all(may_read(can, step.kind, row) for row in _both_versions(step))


def may_take(step: Step, can: Authorizer) -> bool:
    """Return True if the caller could make this change with an ordinary write."""
    names = [label(CONFIG, row) if step.kind == CONFIG else row.title for row in _both_versions(step)]
    if not all(Selection(step.kind, name).may_write(can) for name in names):
        return False
    return step.kind != CONFIG or not step.wanted.value or may_write(can, fields_of(step.wanted.value))


def _both_versions(step: Step) -> list[VersionRow]:
    """Return the current and the wanted version, with nothing but their contents."""
    name, wanted_title = step.wanted[:2]
    contents = (step.current, step.wanted[1:4])
    return [VersionRow(name, title or wanted_title, value, flags, "", 0, 0, "") for title, value, flags in contents]


def validate(tables: Tables, steps: Sequence[Step]) -> None:
    """Apply the steps to a copy of the tables that they need. Raises BadRequest. Any value is valid for a key."""
    steps = [step for step in paced(steps) if step.kind != KV]
    if not steps:
        return
    copy = type(tables)()
    kinds = {step.kind for step in paced(steps)}
    names = ["cluster", "acl", "policies"] if POLICY in kinds else ["cluster"]
    names += ["entries", "intentions", "peer_intentions"] if kinds != {POLICY} else []
    for name in names:
        getattr(copy, name).take_over(getattr(tables, name), wholly=True)
    keys = [(INTENTIONS, name) for name in paced(by_destination(steps))]
    keys += [step.wanted.name.partition("/")[::2] for step in paced(steps) if step.kind == CONFIG]
    before = {key: whole_entry_row(copy, key) for key in paced(keys)}
    apply_steps(Tx(copy), steps)
    for key, old in paced(before.items(), _ENTRY_WORK):
        row = whole_entry_row(copy, key)
        if row and (refused := refusals(never_applied(checked(row.entry)), never_applied(old.entry) if old else ())):
            raise BadRequest(lines(one.refusal for one in refused))


def key_prefix(plan: UndoPlan) -> str | None:
    """Return the common prefix of a write's keys, including those without history, or None if it changed no key."""
    rows = [step.wanted for step in paced(plan.objects) if step.kind == KV]
    prefixes = [row.name[: row.write_prefix_chars] if row.write_objects else row.name for row in paced(rows)]
    return common_prefix(min(prefixes), max(prefixes)) if rows else None


def describe_undo(tables: Tables, plan: UndoPlan, can: Authorizer) -> UndoReport:
    """Return the report of a plan. The caller must be allowed to see all of `plan.objects`."""
    conflicts = [
        _skipped(step.kind, label(step.kind, step.wanted), reason, _DETAILS[reason].format(last_change(tables, step)))
        for step, reason in paced(plan.conflicts[:LISTED_MAX])
    ]
    missing = plan.missing
    prefix = key_prefix(plan)
    if missing and prefix is not None and can.key_read_all(prefix) and can.key_list(prefix):
        conflicts[:0] = _missing_keys(tables, prefix, plan, can)
    elif missing:
        missing = 1  # their number is not this caller's to know
        conflicts.insert(0, _skipped(plan.objects[0].kind, "", _NO_HISTORY, "other objects have no earlier version"))
    steps = _as_shown(tables, plan.steps)
    return UndoReport(
        at_ms=plan.objects[0].wanted.until_ms,
        counts=count_actions(steps),
        changes=list(islice(_changes(steps), LISTED_MAX)),
        conflicts=conflicts[:LISTED_MAX],
        skipped=len(plan.conflicts) + missing,
        error="",
        undo_index=0,
    )


def _as_shown(tables: Tables, steps: Sequence[Step]) -> list[Step]:
    """Return the steps with the actions that users will see.

    The shared fields of a service-intentions entry have the entry's name, but the entry exists as long as it has a
    source. To add its first shared field, or to remove its last, therefore only changes such an entry.
    """
    shown: dict[tuple[str, str], Step] = {}
    for destination, group in paced(by_destination(steps).items()):
        deleted, _, created = count_actions(step for step in paced(group) if step.source)
        sources = count_sources(tables, destination)
        for step in paced(group):
            if not step.source and sources and sources + created > deleted:
                title, value, flags = step.current
                wanted = step.wanted._replace(value=step.wanted.value or _NO_FIELDS)
                shown[step.kind, wanted.name] = Step(step.kind, wanted, (title, value or _NO_FIELDS, flags))
    return [shown.get((step.kind, step.wanted.name), step) for step in paced(steps)]


def _skipped(kind: str, name: str, reason: str, detail: str) -> Skipped:
    return Skipped(kind=kind, name=name[:_NAME_CHARS_MAX], reason=reason, detail=detail)


def _missing_keys(tables: Tables, prefix: str, plan: UndoPlan, can: Authorizer) -> Iterator[Skipped]:
    """Count the keys without an earlier version. Their names are not stored, so name those that may be among them."""
    keys = "1 key with this prefix has" if plan.missing == 1 else f"{plan.missing} keys with this prefix have"
    yield _skipped(KV, f"{prefix}*", _NO_HISTORY, f"{keys} no earlier version in the history")
    log = tables.versions[KV]
    index = plan.objects[0].wanted.until_index
    for key in paced(scan_prefix(log.names, prefix)):
        for oldest in log.of_name.get(key, [])[:1]:
            if oldest.action != EXISTING and oldest.since_index >= index and can.key_list(key):
                yield _skipped(KV, key, _NO_HISTORY, f"its history reaches back only to index {oldest.since_index}")


def _changes(steps: Sequence[Step]) -> Iterator[Change]:
    size_bytes = 0
    for action in ACTIONS:
        for step in paced(steps):
            if step.action == action:
                size_bytes += 4 * len(step.wanted.name) + len(step.wanted.value or b"") + len(step.current[1] or b"")
                versions = list(map(tuple, _both_versions(step))) if size_bytes <= _VALUES_BYTES_MAX else []
                name = label(step.kind, step.wanted)[:_NAME_CHARS_MAX]
                yield Change(kind=step.kind, name=name, action=action, versions=versions)


def plan_rollback(tables: Tables, selection: Selection, point: Point, can: Authorizer) -> tuple[list[Step], int]:
    """Return the steps for the readable objects, and the time of their last change up to the point. Raises Conflict."""
    kind = selection.of_kind
    steps = []
    at_ms = 0
    for versions in _readable_versions(tables, selection, can):
        step = Step(kind, version_at(kind, versions, point), current_content(tables, kind, versions[0].name))
        at_ms = max(at_ms, step.wanted.since_ms)
        if not has_content(step.wanted, step.current):
            steps.append(step)
    return steps, at_ms


def describe_purge(tables: Tables, command: PurgeVersions, can: Authorizer) -> PurgeReport:
    """List the versions that a purge erases, and the selected objects' other versions with the same values."""
    exact = replace(command, is_exact=True)
    erased: list[VersionRow] = []
    kept: list[VersionRow] = []
    readable = list(_readable_versions(tables, command, can))
    names = (versions[0].name for versions in readable)
    found = rewritten_versions(tables, command, names, command.version) if command.version else []
    rewritten = {row.name: row.since_index for row in paced(found) if not row.is_purged}
    for versions in readable:
        for row in paced(versions):
            is_selected = exact.erases(row) or rewritten.get(row.name) == row.since_index
            (erased if is_selected else kept).append(row)
    values = {row.value for row in _paced_by_size(erased) if row.value}
    copies = [row for row in _paced_by_size(kept) if row.value in values]
    return PurgeReport(
        count=len(erased),
        versions=_listed(command.of_kind, erased),
        copy_count=len(copies),
        copies=_listed(command.of_kind, copies),
        rewritten=list(rewritten.items()),
    )


def _readable_versions(tables: Tables, selection: Selection, can: Authorizer) -> Iterator[list[VersionRow]]:
    kind = selection.of_kind
    for name in paced(selection.names(tables)):
        versions = versions_of(tables, kind, name)
        spellings = {row.title: row for row in paced(versions)}
        if versions and all(may_read(can, kind, row) for row in spellings.values()):
            yield versions


def _paced_by_size(rows: list[VersionRow]) -> Iterator[VersionRow]:
    for row in rows:
        spend(1 + len(row.value or b"") // 4096)
        yield row


def _listed(kind: str, rows: list[VersionRow]) -> list[Version]:
    return [
        (label(kind, row)[:_NAME_CHARS_MAX], row.since_index, row.since_ms, not row.until_index)
        for row in paced(rows[:LISTED_MAX])
    ]
