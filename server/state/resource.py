"""What a resource declares of itself, and what all resources have in common: rows by key, and indexes of granules.

The file of each resource has a `Resource`: tables, granules, commands and queries. `Tables` is made of all of them.
A table is a dict of immutable rows that only `Table.put` and `Table.remove` change; they keep right what is derived
from the rows. Only rows are captured; the rest follows from them while loading. Nothing here knows a resource.
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Callable, Container, Iterable, Iterator
from typing import Any, ClassVar, Generic, NamedTuple, TypeVar

from sortedcontainers import SortedList

from rostra.wire.errors import BadRequest
from rostra.wire.feature_level import FIRST_LEVEL, width_at

K = TypeVar("K")
R = TypeVar("R")

Pair = tuple[str, str]

#: What a restore can leave as it is (`rostra snapshot restore -keep=ca`). A table may belong to one of them.
PARTS = ("acl", "ca", "operator")


def parts(text: str) -> tuple[str, ...]:
    """Those that `text` names, with commas between. Raises BadRequest."""
    found = tuple(part for part in text.split(",") if part)
    if unknown := [part for part in found if part not in PARTS]:
        raise BadRequest(f"keep takes {', '.join(PARTS)}, and not {unknown[0][:64]!r}")
    return found


class Table(Generic[K, R]):
    """Rows by key. `changed(key, old, new)` keeps what is derived; `order`, where kept, is the sorted keys."""

    __slots__ = ("changed", "get", "key", "load", "make", "name", "order", "part", "rows", "stays", "width")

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
    ) -> None:
        """`stays`: it belongs to the cluster itself, or the rows with such keys do. No dump of the state has them, and
        they stay when one is put back. `part`: one of PARTS, or "" where it is always put back."""
        if (make is None) != (key is None):
            raise TypeError(
                f"table {name!r}: a table whose rows are made from arrays (`make`) is captured without its keys, "
                "so it must say the key of a row (`key`); any other must not"
            )
        if part and part not in PARTS:
            raise TypeError(f"table {name!r}: its part {part!r} is none of {', '.join(PARTS)}")
        self.name = name  # in snapshots for ever
        self.make = make  # builds a row from its captured array; None: the value is captured as it is, with its key
        self.key = key
        self.load = load or self._load  # takes rows as they were captured
        self.changed = changed
        self.stays, self.part = stays, part
        self.rows: dict[K, R] = {}
        self.get = self.rows.get
        self.order: list[K] | None = [] if ordered else None
        #: How many fields of a row the level in force knows, None: all. Snapshots have these, and the history.
        self.width = width_at(make, FIRST_LEVEL)

    def put(self, key: K, row: R) -> R | None:
        """Set a row; the row that was there."""
        rows = self.rows
        old = rows.get(key)
        rows[key] = row
        if old is None and self.order is not None:
            insort(self.order, key)  # type: ignore[call-overload]
        if self.changed is not None:
            self.changed(key, old, row)
        return old

    def remove(self, key: K) -> R | None:
        """Drop a row; the row that was there."""
        old = self.rows.pop(key, None)
        if old is None:
            return None
        if self.order is not None:
            discard(self.order, key)
        if self.changed is not None:
            self.changed(key, old, None)
        return old

    def of_users(self) -> dict[K, R]:
        """The rows that a dump has."""
        stays = self.stays
        if callable(stays):
            return {key: row for key, row in self.rows.items() if not stays(key)}
        return {} if stays else self.rows

    def take_over(self, other: Table[K, R], *, wholly: bool) -> None:
        """Have those rows of `other` that stay; or all of them, and none of its own. `other` is of no use then."""
        stays = self.stays
        if wholly or stays is True:
            changed = self.changed or _nothing
            for key, row in self.rows.items():
                changed(key, row, None)
            self.rows, other.rows = other.rows, {}
            self.order, other.order = other.order, self.order
            self.get, other.get = self.rows.get, other.rows.get
            for key, row in self.rows.items():
                changed(key, None, row)
        elif callable(stays):
            for key, row in other.rows.items():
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


def _nothing(key: Any, old: Any, new: Any) -> None:
    """Follows from the rows of most tables."""


class Deletions(NamedTuple):
    """What is gone and still has its index in `table`. `oldest()`: (that index, key in `table`), in this order."""

    table: Table[str, int]
    oldest: Callable[[], Iterator[tuple[int, str]]]


class Resource:
    """One resource of the state. `Tables` has what all of them declare.

    A granule such as `session:<id>` has the index of the last change to what it names. The leader has those of things
    that are gone forgotten after a while. Whatever has no granule has the index of its *floor*, which rises with that.
    """

    #: Its own, and those of the resources that it is made of.
    commands: ClassVar[tuple[type[Any], ...]] = ()
    queries: ClassVar[tuple[type[Any], ...]] = ()

    def __init_subclass__(cls, commands: tuple[type[Any], ...] = (), queries: tuple[type[Any], ...] = ()) -> None:
        parts: list[Any] = list(cls.__bases__)
        cls.commands = sum((part.commands for part in parts), commands)
        cls.queries = sum((part.queries for part in parts), queries)

    def __init__(self) -> None:
        #: Family of granules -> the index of a thing of that name which has no row among `watch_keys`.
        self.index_of: dict[str, Callable[[str], int]] = {}
        self.deletions: dict[str, Deletions] = {}  # by floor
        #: Family -> how its granules are spelled, where older versions did not keep to that.
        self.spelling: dict[str, Callable[[str], str]] = {}
        #: Family -> the names of the things that exist, and (index, granule) of those that are gone. An entry of a
        #: thing that came back is out of date: its granule has another index.
        self._things: dict[str, tuple[Container[str], SortedList]] = {}
        self.watch_keys: Table[str, int] = Table("granules", load=self._load_watch_keys)
        self.floors: Table[str, int] = Table("floors", load=self._load_floors)
        for resource in type(self).__mro__[:-1]:
            if "declare" in vars(resource):
                resource.declare(self)  # type: ignore[attr-defined]
        for floor in self.deletions:
            self.floors.put(floor, 1)
        tables = [part for part in vars(self).values() if isinstance(part, Table)]
        #: In the order of loading: what is derived from two tables finds the first one filled.
        self.all: tuple[Table[Any, Any], ...] = (*tables[2:], *tables[:2])
        names = sorted(table.name for table in tables)
        if len(set(names)) < len(names):
            raise TypeError(f"two tables have the same name, and a snapshot would mix them: {', '.join(names)}")

    def declare(self) -> None:
        """Make the tables of this resource, in the order of loading, and what is derived from them."""

    def has_watch_keys(self, floor: str, **families: Container[str]) -> None:
        """Each thing has a granule of its own. `families`: the names of those that exist, as granules spell them."""
        gone: SortedList = SortedList()
        rows = self.watch_keys.rows

        def oldest() -> Iterator[tuple[int, str]]:
            outdated = 0
            for index, watch_key in gone:
                if rows.get(watch_key) == index:
                    break
                outdated += 1
            del gone[:outdated]
            return (entry for entry in gone if rows.get(entry[1]) == entry[0])

        self.deletions[floor] = Deletions(self.watch_keys, oldest)
        for family, things in families.items():
            self._things[family] = things, gone
            self.index_of[family] = lambda _: self.floors.rows[floor]

    def touched(self, watch_key: str, index: int) -> None:
        """What `watch_key` names was changed at `index`, or has come or gone."""
        rows = self.watch_keys.rows
        if rows.get(watch_key) == index:
            return
        rows[watch_key] = index
        family, _, name = watch_key.partition(":")
        if family in self._things:
            things, gone = self._things[family]
            if name not in things:
                gone.add((index, watch_key))

    def _load_watch_keys(self, rows: Any) -> None:
        known, spelling = self.watch_keys.rows, self.spelling
        for watch_key, index in rows:
            family = watch_key.partition(":")[0]
            spelled = spelling[family](watch_key) if family in spelling else watch_key
            if index > known.get(spelled, 0):
                self.touched(spelled, index)

    def _load_floors(self, rows: Any) -> None:
        """A floor that no resource has any more is left out."""
        for floor, index in rows:
            if floor in self.deletions:
                self.floors.put(floor, index)


# -- groups: sorted lists by name, absent when empty --------------------------------------------------------------


def add(groups: dict[Any, list[Any]], name: Any, item: Any) -> None:
    group = groups.get(name)
    if group is None:
        groups[name] = [item]
    else:
        insort(group, item)


def take(groups: dict[Any, list[Any]], name: Any, item: Any) -> None:
    group = groups[name]
    if len(group) == 1:
        del groups[name]
    else:
        discard(group, item)


def move(groups: dict[Any, list[Any]], item: Any, before: Any, after: Any) -> None:
    """`item` leaves the group `before` for `after`; "" and None are no group."""
    if before != after:
        if before:
            take(groups, before, item)
        if after:
            add(groups, after, item)


def regroup(groups: dict[str, dict[K, None]], item: K, before: Iterable[str], after: Iterable[str]) -> None:
    """Move `item` from the groups `before` to the groups `after`. These groups keep the order in which items came."""
    before, after = set(before), set(after)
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
