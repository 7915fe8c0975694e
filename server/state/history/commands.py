"""The commands that decide what the history records and keeps."""

from itertools import islice
from typing import ClassVar

from msgspec import Struct
from msgspec.structs import replace

from rostra.acl.authorizer import Authorizer
from rostra.server.state.engine.transaction import PART_ROWS, Leader, OperatorCommand, ServerCommand, Tables, Tx
from rostra.server.state.history.modify_indexes import rewritten_versions
from rostra.server.state.history.selection import Selection
from rostra.server.state.history.versions import (
    ALWAYS_RECORDED,
    KV,
    WATCH_KEY,
    LimitsRow,
    ScopeRow,
    VersionRow,
    version_key,
)
from rostra.wire.errors import BadRequest, Conflict, NotFound

PREFIXES_MAX = 64
PREFIX_CHARS_MAX = 512


class BeginHistory(Struct, ServerCommand, frozen=True):
    """Start to record entries, intentions and policies. The leader proposes this once all servers support it."""

    kind: ClassVar[str] = "history.begin"

    def apply(self, tx: Tx) -> None:
        for kind in ALWAYS_RECORDED:
            _add_scope(tx, kind, "")


class EnableHistory(Struct, frozen=True):
    """Record the changes of all keys with this prefix from now on."""

    kind: ClassVar[str] = "history.enable"
    prefix: str

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.operator_write() and can.key_write_all(self.prefix)

    def apply(self, tx: Tx) -> bool:
        """Return False if the prefix was enabled already."""
        if len(self.prefix) > PREFIX_CHARS_MAX:
            raise BadRequest(f"a prefix may have at most {PREFIX_CHARS_MAX} characters")
        if len({*tx.tables.history_prefixes, self.prefix}) > PREFIXES_MAX:
            raise Conflict(f"history is enabled for {PREFIXES_MAX} prefixes, which is the limit: disable one first")
        return _add_scope(tx, KV, self.prefix)


def _add_scope(tx: Tx, kind: str, prefix: str) -> bool:
    if (kind, prefix) in tx.tables.history_scopes.rows:
        return False
    scope = tx.tables.scope_of(kind, prefix) or ScopeRow(kind, prefix, tx.index, tx.at_ms)
    tx.put(tx.tables.history_scopes, (kind, prefix), scope._replace(prefix=prefix))
    tx.invalidate(WATCH_KEY)
    return True


class DisableHistory(Struct, frozen=True):
    """Stop recording a prefix, and delete the versions of the keys that no other prefix covers."""

    kind: ClassVar[str] = "history.disable"
    prefix: str

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return can.operator_write() and can.key_write_all(self.prefix)

    def apply(self, tx: Tx) -> bool:
        """Return False if a shorter prefix still covers these keys. Raises NotFound."""
        tables = tx.tables
        log = tables.versions[KV]
        if tx.left is None and tx.delete(tables.history_scopes, (KV, self.prefix)) is None:
            raise NotFound(f"{self.prefix[:256]!r} is not an enabled prefix: `rostra history status` lists them")
        keys = list(islice(log.names_under(self.prefix, tx.left), PART_ROWS))
        tx.left = None
        for key in keys:
            if not key.startswith(tables.history_prefixes):
                for row in list(log.of_name[key]):
                    tx.delete(log.table, version_key(row))
            tx.left = key
            if len(tx.changes) >= PART_ROWS:
                break
        tx.invalidate(WATCH_KEY)
        return not self.prefix.startswith(tables.history_prefixes)


class SetHistoryLimits(Struct, OperatorCommand, frozen=True):
    """Change the fields of `LimitsRow` that are not None."""

    kind: ClassVar[str] = "history.limits"
    versions: int | None = None
    days: int | None = None
    size_mib: int | None = None

    def apply(self, tx: Tx) -> None:
        given = (self.versions, self.days, self.size_mib)
        limits = LimitsRow(*(old if new is None else new for old, new in zip(tx.tables.history_limits, given)))
        if problems := limits.problems():
            raise BadRequest("; ".join(problems))
        tx.put(tx.tables.history_settings, "", limits)
        tx.invalidate(WATCH_KEY)


class PruneHistory(Struct, ServerCommand, frozen=True):
    """Delete a kind's oldest versions while they exceed `size_bytes`, or were replaced before `before_ms`."""

    kind: ClassVar[str] = "history.prune"
    of_kind: str
    before_ms: int
    size_bytes: int

    def apply(self, tx: Tx) -> None:
        log = tx.tables.versions[self.of_kind]
        pruned = []
        for row in list(islice(log.by_age.values(), PART_ROWS)):
            if row.until_ms >= self.before_ms and log.size_bytes <= self.size_bytes:
                break
            tx.delete(log.table, version_key(row))
            pruned.append(row)
        scopes = tx.tables.history_scopes
        for key, scope in sorted(scopes.rows.items()):
            if scope.kind == self.of_kind and (rows := [row for row in pruned if row.name.startswith(scope.prefix)]):
                index = max(scope.since_index, rows[-1].until_index)
                at_ms = max(scope.since_ms, *(row.until_ms for row in rows))
                tx.put(scopes, key, scope._replace(since_index=index, since_ms=at_ms))
        tx.invalidate(WATCH_KEY)
        tx.left = True if len(pruned) == PART_ROWS else None


class PurgeVersions(Selection, frozen=True):
    """Erase the values of the selected objects' earlier versions, or only of those written at the index `version`.

    The rows stay, so that the history still shows the changes, and a rollback to such a version is refused. Without
    `is_exact`, as older releases log it, `version` also selects versions that were written before and replaced later.
    """

    kind: ClassVar[str] = "history.purge"
    version: int | None = None
    is_exact: bool = False

    def allowed(self, can: Authorizer, tables: Tables) -> bool:
        return self.may_write(can)

    def before_log(self, leader: Leader) -> PurgeVersions:
        """Make the purge exact. The caller may name a key's version by any ModifyIndex that it had."""
        version = self.version
        if version is not None and self.of_kind == KV and not self.is_prefix:
            for row in rewritten_versions(leader.tables, self, [self.name], version):
                version = row.since_index
        return replace(self, version=version, is_exact=True)

    def erases(self, row: VersionRow) -> bool:
        if row.value is None or row.is_purged or not row.until_index:
            return False
        if self.version is None:
            return True
        return row.since_index == self.version if self.is_exact else row.since_index <= self.version < row.until_index

    def apply(self, tx: Tx) -> int:
        """Return the number of purged versions."""
        names, purged = tx.left or (self.names(tx.tables), 0)
        examined = 0
        while names and examined < PART_ROWS:
            log = tx.tables.versions[self.of_kind]
            for row in list(log.of_name.get(names.pop(), ())):
                examined += 1
                if self.erases(row):
                    tx.put(log.table, version_key(row), row._replace(value=b"", flags=0, is_purged=True))
                    purged += 1
        tx.invalidate(WATCH_KEY)
        tx.left = (names, purged) if names else None
        return int(purged)
