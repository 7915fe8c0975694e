"""The base classes of the replicated state: `Table` and `Resource`.

A resource is one area of the state, such as KV or sessions. Its module has a `Resource` subclass that declares its
tables, commands, queries and watch keys (the names under which changes are tracked for blocking queries). `Tables`
combines all resources. A table is a dict of immutable rows, changed only by `Table.put` and `Table.remove`, which also
update derived data such as lookup indexes. Snapshots hold only rows; derived data is rebuilt while loading.
"""

from bisect import bisect_left, insort
from collections.abc import Callable, Container, Iterable, Iterator
from itertools import islice
from typing import Any, ClassVar, NamedTuple

from sortedcontainers import SortedList

from rostra.server.state.engine.lookups import Lookups
from rostra.server.state.engine.pacing import paced
from rostra.wire.errors import BadRequest
from rostra.wire.feature_level import FIRST_LEVEL, width_at

Pair = tuple[str, str]

#: The parts of the state that a restore can keep (`rostra snapshot restore -keep=ca`). A table may belong to one.
PARTS = ("acl", "ca", "operator")


def parts(text: str) -> tuple[str, ...]:
    """Parse a comma-separated list of the table groups that a restore should keep, such as "acl,ca".

    Raises BadRequest for a name that is not in `PARTS`.
    """
    found = tuple(part for part in text.split(",") if part)
    if unknown := [part for part in found if part not in PARTS]:
        raise BadRequest(f"keep takes {', '.join(PARTS)}, and not {unknown[0][:64]!r}")
    return found


class Table[K, R]:
    """One table of the replicated state: a dict of immutable rows by key.

    Each write calls `changed(key, old, new)`, which updates derived data such as lookup indexes. If the table is
    ordered, `order` holds its sorted keys.
    """

    __slots__ = (
        "changed",
        "derived",
        "get",
        "is_bookkeeping",
        "key",
        "load",
        "make",
        "name",
        "order",
        "part",
        "rows",
        "stays",
        "width",
    )

    def __init__(
        self,
        name: str,
        make: Callable[..., R] | None = None,
        changed: Callable[[K, R | None, R | None], None] | None = None,
        *,
        key: Callable[[R], K] | None = None,
        load: Callable[[Any], None] | None = None,
        ordered: bool = False,
        stays: bool | Callable[[K], bool] = False,
        part: str = "",
        is_bookkeeping: bool = False,
    ) -> None:
        """Declare a table.

        `stays` marks rows that describe the cluster itself, such as its members. Backups omit those rows, and a restore
        leaves them in place. Pass True to mark the whole table, or a function that selects keys.

        `part` names the group of tables ("acl", "ca" or "operator") as which an operator can exclude this table from a
        restore. With "", the table is always restored.

        `is_bookkeeping` marks records of past changes, such as tombstones. A difference in them stops no server.
        """
        if (make is None) != (key is None):
            raise TypeError(
                f"table {name!r}: a table whose rows are made from arrays (`make`) is captured without its keys, "
                "so it must say the key of a row (`key`); any other must not"
            )
        if part and part not in PARTS:
            raise TypeError(f"table {name!r}: its part {part!r} is none of {', '.join(PARTS)}")
        self.name = name  # stored in snapshots: never rename
        self.make = make  # builds a row from its captured array; None: the value is captured as it is, with its key
        self.key = key
        self.load = load or self._load  # takes rows as they were captured
        self.changed = changed
        #: The attributes of `Tables` that `changed` may update; see `server/state/isolation.py`.
        self.derived: list[str] = []
        self.stays = stays
        self.part = part
        self.is_bookkeeping = is_bookkeeping
        self.rows: dict[K, R] = {}
        self.get = self.rows.get
        self.order: list[K] | None = [] if ordered else None
        #: The number of row fields at the current feature level (None: all). Snapshots and the history use only these.
        self.width = width_at(make, FIRST_LEVEL)

    def put(self, key: K, row: R) -> R | None:
        """Set a row and return the previous one."""
        rows = self.rows
        old = rows.get(key)
        rows[key] = row
        if old is None and self.order is not None:
            insort(self.order, key)  # type: ignore[call-overload]
        if self.changed is not None:
            self.changed(key, old, row)
        return old

    def remove(self, key: K) -> R | None:
        """Remove a row and return it, or None if there was none."""
        old = self.rows.pop(key, None)
        if old is None:
            return None
        if self.order is not None:
            discard(self.order, key)
        if self.changed is not None:
            self.changed(key, old, None)
        return old

    def observe(self, observer: Callable[[K, R | None, R | None], None]) -> None:
        """Call `observer(key, old, new)` after every later `put` and `remove`, including those of a rollback."""
        derive = self.changed or _nothing

        def changed(key: K, old: R | None, new: R | None) -> None:
            derive(key, old, new)
            observer(key, old, new)

        self.changed = changed

    def of_users(self) -> dict[K, R]:
        """Return the rows that a backup includes: all except those that `stays` marks as describing the cluster
        itself.
        """
        stays = self.stays
        if callable(stays):
            return {key: row for key, row in self.rows.items() if not stays(key)}
        return {} if stays else self.rows

    def take_over(self, other: Table[K, R], *, wholly: bool) -> None:
        """Copy the rows that survive a snapshot restore from the old table `other` into this table.

        By default these are the rows that describe the cluster itself, such as its members. If `wholly` is True, all
        rows of `other` replace those of this table.
        """
        stays = self.stays
        if wholly or stays is True:
            changed = self.changed or _nothing
            for key, row in paced(self.rows.items()):
                changed(key, row, None)
            self.rows = other.rows.copy()
            self.order = None if other.order is None else other.order.copy()
            self.get = self.rows.get
            for key, row in paced(self.rows.items()):
                changed(key, None, row)
        elif callable(stays):
            for key, row in paced(other.rows.items()):
                if stays(key):
                    self.put(key, row)

    def _load(self, rows: Any) -> None:
        if self.make is None or self.key is None:
            for key, row in rows:
                self.put(key, row)
        else:
            for fields in rows:
                row = self.make(*fields)
                self.put(self.key(row), row)


def _nothing(key: object, old: object, new: object) -> None:
    """Ignore a change: the `changed` callback of a table without derived data."""


class Deletions(NamedTuple):
    """The tombstones in `table`. `oldest()` yields (index of the deletion, key in `table`), oldest first."""

    table: Table[str, int]
    oldest: Callable[[], Iterator[tuple[int, str]]]


class Resource(Lookups):
    """The base class of one area of the state, such as KV or sessions. `Tables` inherits from all resources.

    For each watch key, such as `session:<id>`, the state records the index of the last change to that object. The
    leader reaps the records of deleted objects after a while. An object without a record reports the *floor* of its
    type, a minimum index that reaping raises, so that a blocking query's index never decreases.
    """

    #: The resource's own commands and queries, and those of its base classes.
    commands: ClassVar[tuple[type, ...]] = ()
    queries: ClassVar[tuple[type, ...]] = ()

    def __init_subclass__(cls, commands: tuple[type, ...] = (), queries: tuple[type, ...] = ()) -> None:
        parts = [base for base in cls.__bases__ if issubclass(base, Resource)]
        cls.commands = sum((part.commands for part in parts), commands)
        cls.queries = sum((part.queries for part in parts), queries)

    def __init__(self) -> None:
        #: Watch key prefix -> a function that returns the index of a name without a row in `watch_keys`.
        self.index_of: dict[str, Callable[[str], int]] = {}
        self.deletions: dict[str, Deletions] = {}  # by floor
        #: Prefix -> a function that normalizes watch keys which older versions spelled differently.
        self.spelling: dict[str, Callable[[str], str]] = {}
        #: Prefix -> the names that exist, and (index, watch key) of the deleted ones.
        self._things: dict[str, tuple[Container[str], SortedList]] = {}
        self.watch_keys: Table[str, int] = Table(
            "granules", None, self._watch_key_changed, load=self._load_watch_keys, is_bookkeeping=True
        )
        self.floors: Table[str, int] = Table("floors", load=self._load_floors, is_bookkeeping=True)
        for resource in type(self).__mro__[:-1]:
            if "declare" in vars(resource):
                self._add(resource)
        for floor in self.deletions:
            self.floors.put(floor, 1)
        tables = [part for part in vars(self).values() if isinstance(part, Table)]
        #: All tables in loading order, which matters for data that is derived from two tables.
        self.all: tuple[Table[Any, Any], ...] = (*tables[2:], *tables[:2])
        names = sorted(table.name for table in tables)
        if len(set(names)) < len(names):
            raise TypeError(f"two tables have the same name, and a snapshot would mix them: {', '.join(names)}")

    def declare(self) -> None:
        """Create this resource's tables, in loading order, and its derived data."""

    def _add(self, resource: type[Resource]) -> None:
        """Declare a resource. Its other attributes count as derived from each table to which it gives a callback."""
        parts = vars(self)
        count = len(parts)
        callbacks = {part: part.changed for part in parts.values() if type(part) is Table}
        resource.declare(self)
        derived = [name for name, part in islice(parts.items(), count, None) if type(part) is not Table]
        for part in parts.values() if derived else ():
            if type(part) is Table and part.changed is not callbacks.get(part):
                part.derived += derived

    def has_watch_keys(self, floor: str, **families: Container[str]) -> None:
        """Track the index of each object's last change for blocking queries, under watch keys like `<prefix>:<name>`.

        `families` maps each prefix to a container of the names that currently exist. The record of a deleted name
        remains as a tombstone. Reaping these tombstones raises a minimum index, which queries report for objects
        without a record. `floor` is the name under which that minimum is stored.
        """
        gone: SortedList = SortedList()
        self.deletions[floor] = Deletions(self.watch_keys, lambda: iter(gone))
        for family, things in families.items():
            self._things[family] = things, gone
            self.index_of[family] = lambda _: self.floors.rows[floor]

    def record_change(self, watch_key: str, index: int) -> None:
        """Record that the thing named by `watch_key` was created, changed or deleted at `index`."""
        rows = self.watch_keys.rows
        old = rows.get(watch_key)
        rows[watch_key] = index
        self._watch_key_changed(watch_key, old, index)  # also if they are equal: all parts of a command have one index

    def rebuild_tombstones(self) -> None:
        """Decide again which watch keys are tombstones. Call this after changing rows without a `Tx`."""
        for watch_key, index in paced(self.watch_keys.rows.items()):
            self._watch_key_changed(watch_key, index, index)

    def reapable(self, floor: str, below: int, at_most: int) -> int:
        """Choose the index below which the next `ReapTombstones` command should drop tombstones.

        `floor` names the group of tombstones. Return 0 if the group has no tombstone with an index less than `below`.
        Otherwise the result is at most `below`, and covers about the oldest `at_most` tombstones. It can cover more,
        because tombstones with the same index, as from a deleted tree, are reaped together.
        """
        deletions = self.deletions[floor].oldest()
        first = next(deletions, None)
        if first is None or first[0] >= below:
            return 0
        newest = max([index for index, _ in islice(deletions, at_most - 1)], default=first[0])
        return min(below, newest + 1)

    def row_count(self) -> int:
        """Return the number of rows in memory, including those of a paused command."""
        return sum(len(table.rows) for table in self.all)

    def _watch_key_changed(self, watch_key: str, old: int | None, new: int | None) -> None:
        family, _, name = watch_key.partition(":")
        if family in self._things:
            things, gone = self._things[family]
            if old is not None:
                gone.discard((old, watch_key))
            if new is not None and name not in things:
                gone.add((new, watch_key))

    def _load_watch_keys(self, rows: Iterable[tuple[str, int]]) -> None:
        known = self.watch_keys.rows
        spelling = self.spelling
        for watch_key, index in rows:
            family = watch_key.partition(":")[0]
            spelled = spelling[family](watch_key) if family in spelling else watch_key
            if index > known.get(spelled, 0):
                self.record_change(spelled, index)

    def _load_floors(self, rows: Iterable[tuple[str, int]]) -> None:
        """Load each object type's minimum index from a snapshot, skipping types that no resource declares any more."""
        for floor, index in rows:
            if floor in self.deletions:
                self.floors.put(floor, index)


# -- groups: sorted lists by name, absent when empty --------------------------------------------------------------


def add[K, R](groups: dict[K, list[R]], name: K, item: R) -> None:
    group = groups.get(name)
    if group is None:
        groups[name] = [item]
    else:
        insort(group, item)  # type: ignore[call-overload]


def take[K, R](groups: dict[K, list[R]], name: K, item: R) -> None:
    group = groups[name]
    if len(group) == 1:
        del groups[name]
    else:
        discard(group, item)


def move[K, R](groups: dict[K, list[R]], item: R, before: K | None, after: K | None) -> None:
    """Move `item` from the list `groups[before]` to the list `groups[after]`. A key of "" or None means no list."""
    if before != after:
        if before:
            take(groups, before, item)
        if after:
            add(groups, after, item)


def regroup[K](groups: dict[str, dict[K, None]], item: K, before: Iterable[str], after: Iterable[str]) -> None:
    """Move `item` from the groups `before` to the groups `after`. Each group keeps its items in insertion order."""
    before = set(before)
    after = set(after)
    for name in before - after:
        del groups[name][item]
        if not groups[name]:
            del groups[name]
    for name in after - before:
        groups.setdefault(name, {})[item] = None


def discard(items: list[Any], item: Any) -> None:
    at = bisect_left(items, item)
    if at < len(items) and items[at] == item:
        del items[at]
