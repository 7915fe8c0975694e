"""Finds the revocations that a restore would undo: deleted tokens, roles and policies, and their earlier versions.

The state keeps no record of a deletion. So an object that only the snapshot has counts as deleted, unless this cluster
cannot have had it.
"""

from collections.abc import Iterator, Mapping
from typing import Any

from rostra.runtime.concurrency.slices import each_in_slices
from rostra.server.state.access.acl import AclRow, PolicyRow, RoleRow, TokenRow
from rostra.server.state.history.versions import POLICY
from rostra.server.state.tables import Tables

_Row = PolicyRow | RoleRow | TokenRow
#: The rows of some tables, by their attribute of `Tables`.
_Rows = Mapping[str, Mapping[Any, Any]]


class Revocations:
    """Compares snapshots with a copy of the ACLs in `tables`. `is_ours` is true for a snapshot of this cluster."""

    def __init__(self, tables: Tables, *, is_ours: bool) -> None:
        self._is_ours = is_ours
        self._acl = tables.acl.get("")
        self._gaps = tables.gaps_of(POLICY)
        self._held_hashes = tables.holders_of
        self._current: _Rows = {
            "policies": tables.policies.rows.copy(),
            "roles": tables.roles.rows.copy(),
            "tokens": tables.suspended_tokens.rows | tables.tokens.rows,
        }

    async def undone_by(self, restored: _Rows, saved_acl: AclRow | None, now_ms: int) -> list[tuple[_Row, str]]:
        """Return the rows that would come back, each with "deleted" or "earlier version".

        `restored` has the ACL tables as they would be after the restore.
        """
        # Another cluster's ACLs are unrelated to these, unless a restore has copied them with their hash key.
        is_related = self._is_ours or (saved_acl and self._acl and saved_acl.key == self._acl.key)
        if not restored or not is_related:
            return []
        found = []
        async for table, row in each_in_slices(self._saved_rows(restored)):
            if isinstance(row, TokenRow) and 0 < row.expires_ms <= now_ms:
                continue
            if change := self._undone_change(self._current[table].get(row[0]), row):
                found.append((row, change))
        return found

    def _saved_rows(self, restored: _Rows) -> Iterator[tuple[str, _Row]]:
        for table in self._current:
            yield from ((table, row) for row in restored[table].values())
        for accessor, token in restored["suspended_tokens"].items():
            if token.hash in self._held_hashes and accessor not in restored["tokens"]:  # its node can resume it
                yield "tokens", token

    def _undone_change(self, current: _Row | None, saved: _Row) -> str:
        if current is None:
            # This cluster itself has had what an earlier restore of its own snapshot left out.
            return "deleted" if self._is_ours or not self._was_left_out(saved.create_index) else ""
        if current == saved or _content(current) == _content(saved):
            return ""
        is_later = saved.modify_index > current.modify_index and self._was_left_out(saved.modify_index)
        return "" if is_later else "earlier version"

    def _was_left_out(self, index: int) -> bool:
        """Return whether the current state comes from a snapshot that was saved before the write with this index."""
        return any(gap.since_index < index < gap.until_index for gap in self._gaps)


def _content(row: _Row) -> _Row:
    """Return a row without the fields that only say when it was written."""
    row = row._replace(create_index=0, modify_index=0)
    return row._replace(created_ms=0) if isinstance(row, TokenRow) else row
