"""Evaluates a query in steps of limited work. `server/node/watches.py` decides when each step runs."""

from collections.abc import Iterable
from itertools import islice
from typing import Any

from rostra.acl.authorizer import EVERYTHING, Authorizer
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.transaction import Key, View, VisibleByKey

#: The number of keys among which `Evaluation.changes` looks for a row that is still hidden.
SAMPLED_KEYS = 32


def for_reader[R](query: Query[R], can: Authorizer) -> Query[R]:
    """Return the query that is evaluated when a reader with the permissions `can` asks for `query`."""
    adapt = getattr(query, "for_reader", None)
    return query if adapt is None else adapt(can)


def sees_all(query: Query[object], can: Authorizer) -> bool:
    """Return True if a reader with the permissions `can` is known to see every row that `query` could have."""
    test = getattr(query, "sees_all", None)
    return can is EVERYTHING or (test is not None and test(can))


def row_key(query: Query[object], changed: object) -> object:
    """Return the key of the row that must be read again after an invalidation has named the key `changed`."""
    convert = getattr(query, "row_key", None)
    return getattr(query, "only_key", changed) if convert is None else convert(changed)


class Evaluation[R]:
    """A query in progress. Its index and watch keys are known at once, and its keys and rows are read in steps.

    The state may change between steps. A deleted row is skipped, and a changed row is returned as it is now. For a
    consistent result, the caller watches for invalidations of `watch_keys`, and reads each invalidated row again with
    `query.row(view, key)`.
    """

    __slots__ = ("_can", "done", "hides", "index", "keys", "query", "view", "watch_keys")

    def __init__(self, query: Query[R], view: View, can: Authorizer) -> None:
        self.query = query = for_reader(query, can)
        self._can = can
        self.view = view
        self.keys = iter(query.keys(view))  # those that are not read yet
        self.watch_keys: tuple[str, ...] = tuple(view.watch_keys)
        self.index = view.index
        self.hides = False  # whether rows were omitted that the caller may not see
        self.done = False

    def step(self, keys_max: int) -> list[tuple[Key, R]]:
        """Return the rows of the next `keys_max` keys. There may be none, although the evaluation is not `done`."""
        keys = list(islice(self.keys, keys_max))
        self.done = len(keys) < keys_max
        return self._rows_of(keys)

    def rows_if_few(self, keys_max: int) -> list[tuple[Key, R]] | None:
        """Return all rows, or None if there are more than `keys_max` keys. The evaluation cannot continue."""
        keys = list(islice(self.keys, keys_max + 1))
        return self._rows_of(keys) if len(keys) <= keys_max else None

    def rows(self) -> list[tuple[Key, R]]:
        """Return all remaining rows in one step, however many there are."""
        self.done = True
        return self._rows_of(self.keys)

    def changes(self, invalidated: Iterable[Key], *, had_hidden: bool) -> tuple[list[tuple[Key, R]], list[Key]] | None:
        """Return the rows to replace in an earlier result of the same reader, and the keys to remove from it.

        `invalidated` has the keys that invalidations have named since, and `had_hidden` is that result's `hides`.
        Return None if a key cannot be revealed to the reader, or if only a full evaluation can tell `hides`.
        The evaluation cannot continue.
        """
        query = self.query
        keys: dict[Any, None] = {row_key(query, key): None for key in invalidated}
        rows = self._rows_of(keys)
        for key, _ in rows:
            del keys[key]
        gone = list(keys)
        if isinstance(query, VisibleByKey):
            gone = [key for key in gone if query.visible(self._can, key, None)]
            self.hides |= had_hidden and len(gone) == len(keys)  # no hidden row has changed
        elif gone and not sees_all(query, self._can):
            return None
        if had_hidden and not self.hides:
            self.step(SAMPLED_KEYS)
        return (rows, gone) if self.hides or not had_hidden else None

    def _rows_of(self, keys: Iterable[Key]) -> list[tuple[Key, R]]:
        row_of = self.query.row
        view = self.view
        found = [(key, row) for key in keys if (row := row_of(view, key)) is not None]
        if self._can is EVERYTHING:
            return found
        rows = [(key, row) for key, row in found if self.query.visible(self._can, key, row)]
        self.hides |= len(rows) < len(found)
        return rows
