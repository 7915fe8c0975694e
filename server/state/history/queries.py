"""The queries of the history.

A query of a tree has one row per key. A write then invalidates only that row, so a large result can be completed while
other writes continue.
"""

from collections.abc import Iterable
from typing import ClassVar, NamedTuple

from msgspec import Struct

from rostra.acl.authorizer import Authorizer
from rostra.server.state.engine.cursors import merge, scan_prefix
from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.transaction import PublicQuery, UnfilteredQuery, View
from rostra.server.state.engine.watch_keys import directory_of
from rostra.server.state.history.objects import versions_of
from rostra.server.state.history.points import Point, version_at
from rostra.server.state.history.selection import Selection
from rostra.server.state.history.versions import (
    KV,
    WATCH_KEY,
    GapRow,
    LimitsRow,
    ScopeRow,
    VersionRow,
    may_read,
    may_see_actors,
)
from rostra.server.state.key_value.lock import is_semaphore_in_use
from rostra.wire.errors import Conflict


class ReachRow(NamedTuple):
    scope: ScopeRow
    gaps: tuple[GapRow, ...]


class ActorsRow(NamedTuple):
    """The authors of an object's versions. `subjects` has one version per spelling of its name, without a value."""

    subjects: tuple[VersionRow, ...]
    actors: tuple[tuple[int, str], ...]  # (index, actor)


class ChangesRow(NamedTuple):
    changes: tuple[tuple[int, int, str], ...]  # (index, time, action)


class KeyAtRow(NamedTuple):
    """A key at some point, compared with the present. `problem` says why the history does not have it."""

    problem: str = ""
    value: bytes | None = None
    flags: int = 0
    exists_now: bool = False
    is_locked: bool = False
    changed_index: int = 0


class UsageRow(NamedTuple):
    limits: LimitsRow
    versions: int
    size_bytes: int


class _SelectionQuery(Selection, frozen=True):
    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return self.may_read(can)

    def _versions(self, view: View, name: str) -> list[VersionRow]:
        if self.is_tree and not (name.startswith(self.name) and name in view.tables.versions[KV].of_name):
            return []
        return versions_of(view.tables, self.of_kind, name)


class Reach(_SelectionQuery, UnfilteredQuery, frozen=True):
    """Query {"": ReachRow} of the selection. The result is empty if its changes are not recorded."""

    kind: ClassVar[str] = "history.reach"

    def keys(self, view: View) -> Iterable[str]:
        view.reads(WATCH_KEY)
        return [""]

    def row(self, view: View, key: str) -> ReachRow | None:
        scope = view.tables.scope_of(self.of_kind, self.name)
        return ReachRow(scope._replace(prefix=""), view.tables.gaps_of(self.of_kind)) if scope else None


class Versions(_SelectionQuery, frozen=True):
    """Query {(name, padded index): VersionRow} of the earlier and current versions, without actors. Not for trees."""

    kind: ClassVar[str] = "history.versions"

    def keys(self, view: View) -> list[tuple[str, str]]:
        view.reads(WATCH_KEY)
        if self.of_kind == KV:
            view.reads_broadly("kv:" + self.name)
        names = () if self.is_tree else self.names(view.tables)
        return [(name, f"{row.since_index:020d}") for name in names for row in self._versions(view, name)]

    def row(self, view: View, key: tuple[str, str]) -> VersionRow | None:
        index = int(key[1])
        stored = view.tables.versions[self.of_kind].of_name.get(key[0])
        rows = stored if stored and index < stored[-1].until_index else self._versions(view, key[0])
        row = next((row for row in rows if row.since_index == index), None)
        return row._replace(actor="", until_actor="", write_objects=0, write_prefix_chars=0) if row else None

    def visible(self, can: Authorizer, key: tuple[str, str], row: VersionRow) -> bool:
        return may_read(can, self.of_kind, row)


class Actors(_SelectionQuery, frozen=True):
    """Query {name: ActorsRow}. The result is empty for a caller who may not see actors."""

    kind: ClassVar[str] = "history.actors"

    def keys(self, view: View) -> Iterable[str]:
        view.reads(WATCH_KEY)
        if self.of_kind == KV:
            view.reads("kvdir:" + directory_of(self.name) if self.is_prefix else "kv:" + self.name)
        return scan_prefix(view.tables.versions[KV].names, self.name) if self.is_tree else self.names(view.tables)

    def row(self, view: View, key: str) -> ActorsRow | None:
        versions = self._versions(view, key)
        subjects = {row.title: VersionRow(key, row.title, None, 0, "", 0, 0, "") for row in versions}
        actors = tuple((row.since_index, row.actor) for row in versions if row.actor)
        return ActorsRow(tuple(subjects.values()), actors) if actors else None

    def visible(self, can: Authorizer, key: str, row: ActorsRow) -> bool:
        return may_see_actors(can) and all(may_read(can, self.of_kind, subject) for subject in row.subjects)


class _TreeQuery:
    __slots__ = ()
    prefix: str

    def allowed(self, can: Authorizer, tables: Lookups) -> bool:
        return can.key_list(self.prefix)

    def visible(self, can: Authorizer, key: str, row: object) -> bool:
        return can.key_read(key)

    def keys(self, view: View) -> Iterable[str]:
        view.reads(WATCH_KEY)
        view.reads("kvdir:" + directory_of(self.prefix))
        return scan_prefix(view.tables.versions[KV].names, self.prefix)

    def _has_changed(self, view: View, key: str) -> bool:
        return key.startswith(self.prefix) and key in view.tables.versions[KV].of_name


class TreeChanges(Struct, _TreeQuery, frozen=True):
    """Query {key: ChangesRow} of the keys with this prefix that have earlier versions."""

    kind: ClassVar[str] = "history.tree-changes"
    prefix: str

    def row(self, view: View, key: str) -> ChangesRow | None:
        if not self._has_changed(view, key):
            return None
        versions = versions_of(view.tables, KV, key)[1:]
        return ChangesRow(tuple((row.since_index, row.since_ms, row.action) for row in versions))


class TreeAt(Struct, _TreeQuery, frozen=True):
    """Query {key: KeyAtRow} of the keys with this prefix at a point. `Reach` says whether the result is complete.

    With `is_preview`, it has the keys that a rollback would change, with empty values.
    """

    kind: ClassVar[str] = "history.tree-at"
    prefix: str
    at_index: int = 0
    at_ms: int = 0
    is_preview: bool = False

    def keys(self, view: View) -> Iterable[str]:
        changed = super().keys(view)
        return changed if self.is_preview else merge(changed, scan_prefix(view.tables.kv_names, self.prefix))

    def row(self, view: View, key: str) -> KeyAtRow | None:
        is_selected = self._has_changed(view, key) if self.is_preview else key.startswith(self.prefix)
        if not is_selected or not (versions := versions_of(view.tables, KV, key)):
            return None
        try:
            then = version_at(KV, versions, Point(self.at_index, self.at_ms))
        except Conflict as e:
            return KeyAtRow(e.message)
        if not self.is_preview:
            return None if then.value is None else KeyAtRow("", then.value, then.flags)
        current = versions[-1]
        if (then.value, then.flags) == (current.value, current.flags):
            return None
        row = view.tables.kv.get(key)
        is_locked = bool(row and row.session) or is_semaphore_in_use(view.tables, key)
        return KeyAtRow("", then.value and b"", 0, row is not None, is_locked, current.since_index)


class EnabledPrefixes(Struct, PublicQuery, frozen=True):
    """Query {prefix: ScopeRow} of the key prefixes that have history."""

    kind: ClassVar[str] = "history.prefixes"

    def keys(self, view: View) -> tuple[str, ...]:
        view.reads(WATCH_KEY)
        return view.tables.history_prefixes

    def row(self, view: View, key: str) -> ScopeRow | None:
        return view.tables.history_scopes.get((KV, key))

    def visible(self, can: Authorizer, key: str, row: ScopeRow) -> bool:
        return can.key_read(key)


class HistoryUsage(Struct, PublicQuery, frozen=True):
    """Query {kind: UsageRow}. The result is empty without `operator:read`."""

    kind: ClassVar[str] = "history.usage"

    def keys(self, view: View) -> Iterable[str]:
        view.reads(WATCH_KEY)
        view.reads_broadly("kvdir:")
        return sorted(view.tables.versions)

    def row(self, view: View, key: str) -> UsageRow | None:
        log = view.tables.versions[key]
        return UsageRow(view.tables.history_limits, len(log.by_age), log.size_bytes)

    def visible(self, can: Authorizer, key: str, row: UsageRow) -> bool:
        return can.operator_read()
