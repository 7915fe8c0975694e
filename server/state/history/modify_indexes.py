"""Finds the versions that a ModifyIndex stands for.

Some writes raise an object's ModifyIndex without a new version: a lock operation, a transaction that deletes and
recreates a key, and a rewrite of a policy. The history does not record them, so this module infers them
from the other tables. An index that those suggest but cannot confirm is accepted, so that a purge leaves no secret.
"""

from collections.abc import Iterable

from rostra.server.state.engine.pacing import paced
from rostra.server.state.engine.transaction import Tables
from rostra.server.state.history.selection import Selection
from rostra.server.state.history.versions import EXISTING, KV, POLICY, VersionRow
from rostra.server.state.key_value.lock import PAST_HOLDS_KEPT


def rewritten_versions(tables: Tables, selection: Selection, names: Iterable[str], index: int) -> list[VersionRow]:
    """Return the earlier versions of these objects that had the ModifyIndex `index`, but are listed under another."""
    kind = selection.of_kind
    confirmed = []
    possible = []
    is_listed = False
    for name in paced(names):
        versions = list(tables.versions[kind].of_name.get(name, ()))
        is_listed |= any(index in (row.since_index, row.until_index) for row in paced(versions))
        row = next((row for row in versions if index < row.until_index and row.value is not None), None)
        if row is None or index == row.since_index or index <= 1:  # the first index is the cluster's bootstrap
            continue
        if index < row.since_index:
            if kind == KV and not selection.is_tree and _may_predate(tables, row, index):
                possible.append(row)
        elif kind != KV:
            if kind == POLICY and not _is_of_another_write(tables, index):
                possible.append(row)
        elif index in _recorded_indexes(tables, name):
            confirmed.append(row)
        elif _may_have_been_locked(tables, name, index) or _was_recreated_after(tables, versions, index):
            possible.append(row)
    return confirmed if confirmed or is_listed else possible


def _may_predate(tables: Tables, row: VersionRow, index: int) -> bool:
    """Return whether a key's version may have been written at `index`: before its history began, or in Consul."""
    current = tables.kv.get(row.name)
    if current is not None and current.create_index <= row.since_index:
        return row.action != "changed" and current.create_index <= index
    return row.action == EXISTING


def _is_of_another_write(tables: Tables, index: int) -> bool:
    """Return whether the write at `index` is known to have changed a key or a recorded object."""
    if any(row.until_index == index for log in tables.versions.values() for row in paced(list(log.by_age.values()))):
        return True
    return any(index in (row.create_index, row.modify_index) for row in tables.rows_under(""))


def _recorded_indexes(tables: Tables, key: str) -> list[int]:
    current = tables.kv.get(key)
    return _lock_indexes(tables, key) + ([current.create_index] if current else [])


def _lock_indexes(tables: Tables, key: str) -> list[int]:
    """Return the indexes of a key's latest lock operations: those of its previous and its current holder."""
    past = tables.past_holds.get(key)
    hold = tables.holds.get(key)
    indexes = [past.since_index, past.until_index] if past else []
    return [*filter(None, indexes), *([hold.since_index] if hold else [])]


def _may_have_been_locked(tables: Tables, key: str, index: int) -> bool:
    """Return whether `index` may be that of a lock operation that the lock history no longer has."""
    recorded = _lock_indexes(tables, key)
    if recorded and index > recorded[0]:
        return False
    current = tables.kv.get(key)
    if current is not None and current.create_index <= index:
        operations = 2 * current.lock_index - bool(current.session)
        return operations > len(recorded)
    if tables.past_holds.get(key) is not None:
        return True
    ended = tables.past_holds_by_age
    return len(ended) >= PAST_HOLDS_KEPT and bool(index <= ended[0][0])


def _was_recreated_after(tables: Tables, versions: list[VersionRow], index: int) -> bool:
    """Return whether a later transaction deleted and recreated the key, which erased the trace of earlier ones."""
    current = tables.kv.get(versions[0].name)
    if current is None or current.create_index < index:
        return False
    return not any(row.value is None and row.until_index == current.create_index for row in versions)
