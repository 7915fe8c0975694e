"""The commands that roll keys back. Other objects are rolled back with their ordinary commands."""

from itertools import islice
from typing import ClassVar

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.server.state.engine.transaction import PART_ROWS, Tables, Tx
from rostra.server.state.history.objects import versions_of
from rostra.server.state.history.points import Point, changed_since, check_gaps, check_reach, not_enabled, version_at
from rostra.server.state.history.versions import KV, VersionRow
from rostra.server.state.key_value.kv import DeleteKey, SetKey
from rostra.server.state.key_value.lock import is_semaphore_in_use
from rostra.wire.errors import BadRequest, Conflict

#: Each key that is written changes about four rows.
_PART_KEYS = PART_ROWS // 4


class RollbackKey(Struct, frozen=True):
    """Give a key the value and flags that it had at an index or time, or delete it if it did not exist then.

    It is refused if the key is locked, or has changed after the index `cas`.
    """

    kind: ClassVar[str] = "kv.rollback"
    key: str
    to_index: int = 0
    to_ms: int = 0
    cas: int | None = None

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.key_write(self.key)

    def apply(self, tx: Tx) -> tuple[int, int]:
        """Return the number of changed keys, and the index of the state before. Raises BadRequest or Conflict."""
        point = Point(self.to_index, self.to_ms)
        has_versions = self.key in tx.tables.versions[KV].of_name
        _check_point(tx, self.key, point, needs_reach=not has_versions)
        wanted = _wanted(tx.tables, self.key, point, self.cas) if has_versions else None
        if wanted is not None:
            _write(tx, wanted)
        return int(wanted is not None), tx.index - 1


class RollbackTree(Struct, frozen=True):
    """Roll back all keys with a prefix, or none. See `RollbackKey`.

    An error undoes only the current part of a command, so a first pass checks every key, and a second pass writes.
    """

    kind: ClassVar[str] = "kv.rollback-tree"
    prefix: str
    to_index: int = 0
    to_ms: int = 0
    cas: int | None = None

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.key_write_all(self.prefix)

    def apply(self, tx: Tx) -> tuple[int, int]:
        point = Point(self.to_index, self.to_ms)
        if tx.left is None:
            _check_point(tx, self.prefix, point, needs_reach=True)
        after, wanted, written = tx.left or (None, list[VersionRow](), 0)
        keys = [] if written else list(islice(tx.tables.versions[KV].names_under(self.prefix, after), PART_ROWS))
        if keys:
            wanted += [version for key in keys if (version := _wanted(tx.tables, key, point, self.cas))]
            after = keys[-1]
        else:
            for version in wanted[written : written + _PART_KEYS]:
                _write(tx, version)
                written += 1
        tx.left = (after, wanted, written) if keys or written < len(wanted) else None
        return written, tx.index - 1


def _check_point(tx: Tx, name: str, point: Point, *, needs_reach: bool) -> None:
    scope = tx.tables.scope_of(KV, name)
    if scope is None:
        raise not_enabled(name)
    if point.at_index >= tx.index:
        raise BadRequest(f"index {point.at_index} is in the future")
    if needs_reach:
        check_reach(name, scope, point)
    check_gaps(tx.tables.gaps_of(KV), point)


def _wanted(tables: Tables, key: str, point: Point, cas: int | None) -> VersionRow | None:
    """Return the version to write, or None if the key needs no change. Raises Conflict."""
    versions = versions_of(tables, KV, key)
    current = versions[-1]
    wanted = version_at(KV, versions, point)
    if (wanted.value, wanted.flags) == (current.value, current.flags):
        return None
    if cas is not None and current.since_index > cas:
        raise changed_since(key, current.since_index)
    if (row := tables.kv.get(key)) is not None and row.session:
        raise Conflict(f"{key[:256]!r} is locked by session {row.session}, so nothing was rolled back")
    if is_semaphore_in_use(tables, key):
        raise Conflict(f"{key[:256]!r} is a semaphore in use, so nothing was rolled back")
    return wanted


def _write(tx: Tx, version: VersionRow) -> None:
    command = DeleteKey(version.name) if version.value is None else SetKey(version.name, version.value, version.flags)
    command.apply(tx)
