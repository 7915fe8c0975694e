"""The driver of all sliced reads: it builds a query's rows, and keeps them current, in steps of limited work.

Commands run between the steps. The rows that they invalidate are read again until none is left, so that the result is
consistent at one index.
"""

from collections.abc import Callable, Iterator
from itertools import islice

from rostra.runtime.concurrency.slices import SLICE_ROWS, LargeDict
from rostra.server.state.engine.evaluation import Evaluation, row_key
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.signals import Listing, repeats_rows
from rostra.server.state.store import Store

#: Steps grow up to this many rows while writes invalidate rows faster than the steps read them.
CATCH_UP_ROWS_MAX = 32 * SLICE_ROWS
#: The number of rows that one step copies.
COPIED_ROWS = 20 * SLICE_ROWS

Rows = dict[object, object]


class WatchRows:
    """The rows of one query. They are consistent whenever `refresh` has run to its end."""

    __slots__ = ("_dirty", "_dirty_all", "_is_lent", "_query", "_store", "before", "is_filled", "restarts", "rows")

    def __init__(self, store: Store, query: Query[object]) -> None:
        self._store = store
        self._query = query
        self.rows: Rows = {}
        #: The previous value of each row that has changed since `take_changes`, or None if the row is new.
        self.before: Rows = LargeDict()
        self.is_filled = False
        #: How often the current refresh had to start again, because all rows were invalidated.
        self.restarts = 0
        self._dirty: dict[object, None] = LargeDict()
        self._dirty_all = True
        self._is_lent = False

    def invalidate(self, key: object) -> None:
        """Note that the row `key` may have changed, or with None that any row may have."""
        if key is None:
            self._dirty_all = True
        else:
            self._dirty[row_key(self._query, key)] = None

    def lend(self) -> Rows:
        """Return the rows for a response. They never change afterwards: the next refresh works on a copy."""
        self._is_lent = True
        return self.rows

    def take_changes(self) -> Rows:
        """Return `before`, and start it again."""
        before, self.before = self.before, LargeDict()
        return before

    def refresh(self, on_evaluation: Callable[[Evaluation[object]], None]) -> Iterator[None]:
        """Bring the rows up to date, and yield between the steps. No step may see a partly applied command.

        `on_evaluation` must subscribe to the watch keys of each new evaluation.
        """
        if self._is_lent:
            yield from self._copy()
        size = SLICE_ROWS
        repeats = self.is_filled and repeats_rows(self._query)
        while self._dirty_all or self._dirty:
            if self._dirty_all:
                self._dirty_all = False
                if not repeats:
                    self._dirty = LargeDict()
                evaluation = self._store.evaluate(self._query)
                on_evaluation(evaluation)
                yield from self._read_all(evaluation)
                self.restarts += self._dirty_all
                continue
            backlog = len(self._dirty)
            view = self._store.view()
            had_rows = bool(self.rows)
            for _ in range(min(size, backlog)):
                key, _ = self._dirty.popitem()
                self._put(key, self._query.row(view, key))
                if repeats and key in self.rows:
                    self.before.setdefault(key, self.rows[key])
            if had_rows and not self.rows and isinstance(self._query, Listing):
                self._dirty_all = True  # an empty listing has other watch keys
            if self._dirty:
                yield
                if len(self._dirty) >= backlog:
                    size = min(2 * size, CATCH_UP_ROWS_MAX)
        self.is_filled = True
        self.restarts = 0

    def _copy(self) -> Iterator[None]:
        rest = iter(self.rows.items())
        copy = LargeDict(islice(rest, COPIED_ROWS))
        while len(copy) < len(self.rows):
            yield
            copy.update(islice(rest, COPIED_ROWS))
        self.rows = copy
        self._is_lent = False

    def _read_all(self, evaluation: Evaluation[object]) -> Iterator[None]:
        """Replace the rows with those of a new evaluation. Give up if all rows are invalidated again meanwhile."""
        size = SLICE_ROWS * min(1 + self.restarts, CATCH_UP_ROWS_MAX // SLICE_ROWS)
        fresh: Rows = LargeDict()
        while True:
            part = evaluation.step(size)
            fresh.update(part)
            for key, row in part if self.is_filled else ():
                self._put(key, row)
            if evaluation.done:
                break
            yield
            if self._dirty_all:
                return
        if len(self.rows) > len(fresh) and self.is_filled:
            for count, (known, old) in enumerate(self.rows.items(), 1):
                if known not in fresh:
                    self._note(known, old, None)
                if count % size == 0:
                    yield
        self.rows = fresh

    def _put(self, key: object, row: object) -> None:
        old = self.rows.get(key)
        if old == row:
            return
        if row is None:
            del self.rows[key]
        else:
            self.rows[key] = row
        if self.is_filled:
            self._note(key, old, row)

    def _note(self, key: object, old: object, row: object) -> None:
        if self.before.setdefault(key, old) == row:  # it has changed back
            del self.before[key]
