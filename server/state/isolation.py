"""Hides a paused command from everything else in the process.

During a pause, `Tables` shows each changed table with its previous rows. The data that is derived from such a table,
such as its sorted keys, has no previous version: using it raises `PartlyApplied`. All other data is read as usual. So a
reader either sees the state before the command or must wait, without declaring what it reads.

Whatever `Lookups` offers never raises. All other reads go through `Store.try_read` or `node/state_reader.py`, which
catch the exception.
"""

from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any, NoReturn

from rostra.server.state.engine.lookups import SMALL_TABLES
from rostra.server.state.engine.resource import Table
from rostra.server.state.engine.rows import MemberRow
from rostra.server.state.engine.transaction import Change
from rostra.server.state.tables import Tables


class PartlyApplied(Exception):
    """The data is being changed by a paused command. This is no `RostraError`, so it is a defect if it escapes."""


class Isolation:
    """The previous state of everything that one command has changed so far."""

    def __init__(self, tables: Tables) -> None:
        self._tables = tables
        self._class = type(tables)
        self._names = {part: name for name, part in vars(tables).items() if isinstance(part, Table)}
        self._rows: dict[Table[Any, Any], _PreviousRows] = {}
        self._accessors = _PreviousRows(tables.accessors)
        self._node_by_fold = _PreviousRows(tables.node_by_fold)
        #: Attribute of `Tables` -> what readers get instead, or None if they must wait. `Lookups` needs three indexes.
        self._shown: dict[str, object] = {
            "accessors": self._accessors,
            "node_by_fold": self._node_by_fold,
            "ends": tables.ends,
            "deletions": None,
        }
        #: Replaced whenever more data is hidden, to which a reader may have kept a reference.
        self.extent = object()

    def note(self, changes: Iterable[Change]) -> None:
        """Keep the previous rows of all changes since the last call."""
        known = set(self._rows)
        tokens = self._tables.tokens
        nodes = self._tables.nodes
        for table, key, old, new in changes:
            rows = self._rows_of(table)
            rows.previous.setdefault(key, old)
            if table not in known:
                rows.count += (old is not None) - (new is not None)
            if table is tokens:
                for row, accessor in ((old, key), (new, None)):
                    if row is not None and row.hash:
                        self._accessors.previous.setdefault(row.hash, accessor)
            elif table is nodes:
                self._node_by_fold.previous.setdefault(key.lower(), None if old is None else key)

    def keep(self, table: Table[str, Any], keys: Iterable[str]) -> None:
        """Keep rows that are about to be written without `Tx`."""
        for key in keys:
            self._rows_of(table).previous.setdefault(key, table.get(key))

    def withhold(self, table: Table[Any, Any]) -> None:
        """Make all readers of a table wait, because it was written without `Tx`."""
        self._rows_of(table)
        self._shown[self._names[table]] = None

    def hide(self) -> None:
        """Guard the tables. Their class is replaced, so that reads cost nothing extra at other times."""
        vars(self._tables)["_shown"] = self._shown
        self._tables.__class__ = _GuardedTables

    def reveal(self) -> None:
        """Undo `hide`."""
        self._tables.__class__ = self._class
        del vars(self._tables)["_shown"]

    def end(self) -> list[dict[Any, Any]]:
        """Show the current rows to readers that have kept a table. Return the previous rows, to be freed gradually."""
        discarded = []
        for rows in (*self._rows.values(), self._accessors, self._node_by_fold):
            discarded.append(rows.previous)
            rows.previous = {}
        return discarded

    def _rows_of(self, table: Table[Any, Any]) -> _PreviousRows:
        rows = self._rows.get(table)
        if rows is None:
            rows = self._rows[table] = _PreviousRows(table.rows, is_small=self._names[table] in SMALL_TABLES)
            self._shown[self._names[table]] = _PreviousTable(table, rows)
            for name in table.derived:
                self._shown.setdefault(name, None)
            self.extent = object()
        return rows


class _GuardedTables(Tables):
    def __getattribute__(self, name: str) -> object:
        shown = super().__getattribute__("_shown")
        if name not in shown:
            return super().__getattribute__(name)
        if shown[name] is None:
            raise PartlyApplied
        return shown[name]

    def members_like(self, name: str, key_hash: str, node_id: str) -> list[MemberRow]:
        with suppress(PartlyApplied):
            return super().members_like(name, key_hash, node_id)
        marks = {name.lower(), key_hash, node_id} - {""}
        rows = self.members.rows.values()
        return sorted(row for row in rows if not marks.isdisjoint((row.name.lower(), row.key_hash, row.node_id)))


class _PreviousTable:
    """A read-only `Table` without sorted keys."""

    def __init__(self, table: Table[Any, Any], rows: _PreviousRows) -> None:
        self.name = table.name
        self.width = table.width
        self.rows = rows
        self.get = rows.get

    def __getattr__(self, name: str) -> NoReturn:
        raise PartlyApplied


class _PreviousRows(Mapping[Any, Any]):
    """A dict as it was before the command. `previous` has the changed keys, with None for those that were added."""

    def __init__(self, current: dict[Any, Any], *, is_small: bool = False) -> None:
        self._is_small = is_small
        self._current = current
        self.previous: dict[Any, Any] = {}
        self.count = len(current)

    def __getitem__(self, key: object) -> object:
        row = self.previous[key] if key in self.previous else self._current[key]
        if row is None:
            raise KeyError(key)
        return row

    def __len__(self) -> int:
        return self.count if self.previous else len(self._current)

    def __iter__(self) -> Iterator[Any]:
        if not self.previous:
            return iter(self._current)
        if not self._is_small:
            raise PartlyApplied
        return iter([key for key, row in (self._current | self.previous).items() if row is not None])

    def copy(self) -> dict[Any, Any]:
        return dict(self)

    def __reversed__(self) -> NoReturn:
        raise PartlyApplied
