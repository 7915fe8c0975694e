"""Derives timeline entries from the versions in the state: each stored version ended with one change."""

from collections.abc import Iterable
from functools import partial
from typing import Any

from rostra.acl.authorizer import Authorizer
from rostra.acl.intention import ANY
from rostra.mesh.entries import KINDS, show
from rostra.server.node.server_node import ServerNode
from rostra.server.state.engine.pacing import paced, spend
from rostra.server.state.history.field_changes import MORE, FieldChange, field_changes
from rostra.server.state.history.objects import fields_of, versions_of
from rostra.server.state.history.timeline import Entry
from rostra.server.state.history.versions import CONFIG, INTENTION, KV, POLICY, VersionRow, label, may_read
from rostra.server.state.tables import Tables
from rostra.wire.methods.timeline import TimelineQuery
from rostra.wire.values.text import common_prefix

_ENTRY_KINDS = {CONFIG: "config", INTENTION: "intention", POLICY: "policy", KV: "key"}
_ACTIONS = {"created": "added", "deleted": "removed"}
#: The configuration entries that apply to every service.
_GLOBAL_ENTRIES = ("proxy-defaults/", "mesh/")
#: The work of examining a version, and of describing it.
_ROW_WORK = 4
_ENTRY_WORK = 64
#: The fields of larger versions are not compared.
_COMPARED_BYTES_MAX = 4096


async def version_changes(
    node: ServerNode, query: TimelineQuery, can: Authorizer, known: Iterable[Entry]
) -> list[Entry]:
    """Return the newest readable changes of each kind, except the keys of the deleted trees among `known`."""
    trees: dict[int, tuple[str, ...]] = {}
    for entry in known:
        if entry.kind == "key":
            trees[entry.state_index] = (*trees.get(entry.state_index, ()), entry.name)
    found: list[Entry] = []
    for kind in (CONFIG, INTENTION) if query["service"] else _ENTRY_KINDS:
        if _ENTRY_KINDS[kind] in query["kinds"]:
            found += await node.read_in_slices(partial(_of_kind, kind, query, can, trees))
    return found


def _of_kind(
    kind: str, query: TimelineQuery, can: Authorizer, trees: dict[int, tuple[str, ...]], tables: Tables
) -> list[Entry]:
    stored = tables.versions[kind].by_age
    found: list[Entry] = []
    for row in paced(list(reversed(stored.values())), _ROW_WORK):
        if not _matches(kind, row, query, can) or (row.name, row.until_index) not in stored:  # pruned meanwhile
            continue
        after = next(one for one in versions_of(tables, kind, row.name) if one.since_index >= row.until_index)
        action = _ACTIONS.get(after.action, "changed")
        if query.get("only_deleted") and action != "removed":
            continue
        if kind == KV and action == "removed" and row.name.startswith(trees.get(row.until_index, ())):
            continue
        if kind == KV and found and found[-1].state_index == row.until_index:
            found[-1] = _with_key(found[-1], row.name, action)
            continue
        entry = Entry(row.until_ms, row.until_index, _ENTRY_KINDS[kind], action, label(kind, row))
        # Keys often hold secrets, so a list of all changes does not put their values on the screen.
        if may_read(can, kind, after) and (kind != KV or len(query["kinds"]) == 1):
            entry = entry._replace(changes=_changes(kind, row, after))
        found.append(entry.by(row.until_actor))
        if len(found) > query["limit"]:
            break
        spend(_ENTRY_WORK)
    return found


def _changes(kind: str, before: VersionRow, after: VersionRow) -> tuple[FieldChange, ...]:
    if before.is_purged or after.is_purged or after.since_index != before.until_index:
        return ()
    if max(len(before.value or b""), len(after.value or b"")) > _COMPARED_BYTES_MAX:
        return (MORE,)
    return field_changes(_fields(kind, before), _fields(kind, after))


def _fields(kind: str, row: VersionRow) -> dict[str, object]:
    """Return the fields of a version, without those that identify its object."""
    if row.value is None:
        return {}
    if kind == KV:
        return {"Value": row.value.decode(errors="backslashreplace"), "Flags": row.flags}
    fields: dict[str, Any] = fields_of(row.value)
    if kind == POLICY:
        return fields
    if kind == CONFIG and fields["Kind"] in KINDS:
        fields = {name: value for name, value in show(fields).items() if name in fields}
    if kind == INTENTION:
        fields = fields.pop("Source", {}) | fields
    return {name: value for name, value in fields.items() if name not in ("Kind", "Name", "Peer", "ID")}


def _with_key(entry: Entry, key: str, action: str) -> Entry:
    """Add a key to the entry of the other keys that the same write changed."""
    return entry._replace(
        name=common_prefix(entry.name, key),
        action=action if action == entry.action else "changed",
        objects=entry.objects + 1,
        changes=(),
    )


def _matches(kind: str, row: VersionRow, query: TimelineQuery, can: Authorizer) -> bool:
    if not query["since_ms"] <= row.until_ms <= query["until_ms"] or not may_read(can, kind, row):
        return False
    if kind == KV:
        return can.key_list(row.name)
    service = query["service"].lower()
    if not service or row.title.lower() in (service, ANY):
        return True
    if kind == CONFIG:
        return row.name.startswith(_GLOBAL_ENTRIES)
    return row.name.partition("/")[2] in (f"/{service}", f"/{ANY}")  # an intention's name is DESTINATION/PEER/SOURCE
