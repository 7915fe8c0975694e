"""Compute a value from the results of several queries, and watch those queries for changes.

The function that computes the value asks a `WatchSet` for each query that it needs, and which queries it needs may
depend on earlier results. The set subscribes to a host-wide shared watch for each query
(`agent/cluster/caching/live.py`), and unsubscribes when the function no longer asks for that query. No value is
returned until every query has a result, so a value is never based on partial results.
"""

import time
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, Final

from rostra.agent.cluster.interface import Key, Row
from rostra.runtime.process.weak import weakly
from rostra.server.state.engine.protocols import Query
from rostra.wire.errors import BadRequest, Denied

if TYPE_CHECKING:
    from rostra.agent.cluster.caching.live import WatchedRows, Watches

#: Per watch set. A proxy needs one for the chain of each of its 256 upstreams, two for each of 17 targets, and a few.
WATCHES_MAX: Final = 10_000
#: Maximum new rows converted per iteration of the event loop. A first result can have thousands.
ROWS_MAX: Final = 250
#: Maximum rows per iteration that are only found to be unchanged.
SLICE_KEYS: Final = 4096
#: CPU time limit for those rows, because a subset's filter is untrusted.
ROWS_S: Final = 0.005


class WatchSet:
    """The watches on the queries that one value is computed from. `changed` is called when a result changes."""

    def __init__(self, results: Watches, changed: Callable[[], None], *, token: str = "") -> None:
        self._results = results
        self._tell = weakly(changed)
        #: Whether a result has changed since the last `gather`.
        self.is_stale = True
        self._token = token
        self._held: dict[object, _Watch] = {}
        self._asked: set[object] = set()
        self._room = 0.0
        self._round = 0  # counts the calls of `gather` that left no rows to convert
        self._left_s = 0.0
        self._is_lacking = False
        self._is_behind = False  # rows have changed during their conversion

    def __len__(self) -> int:
        return len(self._held)

    def gather[T](self, compute: Callable[[], T]) -> T | None:
        """Return `compute()`, or None while a query that it read has no result. Raises the error of a failed query."""
        self._asked = set()
        self._room = ROWS_MAX
        self._left_s = ROWS_S
        self._is_lacking = self._is_behind = self.is_stale = False
        found = compute()
        for query in self._held.keys() - self._asked:
            self._held.pop(query).end()
        if not self._room:
            self._changed()  # convert the remaining rows in the next iteration
            return None
        self._round += 1
        if self._is_behind:
            self._changed()
        is_whole = all(watch.live.is_ready or watch.is_refused for watch in self._held.values())
        return found if is_whole and not self._is_lacking else None

    def lacks(self) -> None:
        """Make the current `gather` return None, because something other than a query result is missing."""
        self._is_lacking = True

    @property
    def is_restored(self) -> bool:
        """True if a result comes from the offline state, which may be older than what a running proxy has seen."""
        return any(watch.was_restored or watch.is_restored for watch in self._held.values())

    def is_empty(self, query: Query[object]) -> bool:
        """Return whether the query's result has arrived and has no rows."""
        live = self._watch(query).live
        return live.is_ready and not live.rows

    def rows(self, query: Query[object]) -> Mapping[Key, Row]:
        """Return the rows of `query`, empty until they arrive. Call this within `gather`."""
        return self._watch(query).live.rows

    def rows_if_any(self, query: Query[object]) -> Mapping[Key, Row]:
        """Return `rows(query)`, or no rows if the servers refuse the query or the token."""
        return self._watch(query, is_optional=True).live.rows

    def each[T](self, query: Query[object], make: Callable[[Row], T | None]) -> tuple[T, ...]:
        """Return `make(row)` for each row of the query, in key order, omitting None.

        Results are cached for an equal `make`: an unchanged row is not converted again, and while no row changes, the
        same tuple object is returned.
        """
        made: tuple[T, ...] = self._convert(self._watch(query, make), make, tuple)
        return made

    def index_if_any[T](self, query: Query[object], make: Callable[[Row], tuple[str, T] | None]) -> Mapping[str, T]:
        """Return a dict of the pairs that `make` returns for `rows_if_any(query)`. It is cached as in `each`."""
        return self._convert(self._watch(query, make, is_optional=True), make, dict) or {}

    def _convert(self, watch: _Watch, make: Callable[[Row], object], collect: type) -> Any:
        """Continue to convert the watch's rows within the limits of this iteration. Return the last complete result.

        A conversion starts at most once per round. Otherwise rows that keep changing could prevent any result.
        """
        if self._room and watch.steps is None and watch.version != watch.live.version and watch.round != self._round:
            watch.round = self._round if watch.live.is_ready else -1
            watch.steps = watch.convert(make, collect)
        if self._room and watch.steps is not None:
            until = time.thread_time() + self._left_s
            for is_converted in watch.steps:
                self._room -= 1 if is_converted else ROWS_MAX / SLICE_KEYS
                if self._room <= 0 or (is_converted and time.thread_time() >= until):
                    self._room = 0
                    break
            self._left_s = until - time.thread_time()
        self._is_behind |= watch.version != watch.live.version
        return watch.made

    def close(self) -> None:
        """End all watches."""
        for watch in self._held.values():
            watch.end()
        self._held.clear()

    def _changed(self) -> None:
        self.is_stale = True
        self._tell()

    def _watch(self, query: Query[object], make: object = None, *, is_optional: bool = False) -> _Watch:
        self._asked.add((query, make))
        if len(self._asked) > WATCHES_MAX:
            raise BadRequest(f"it needs more than {WATCHES_MAX} watches, which is the limit")
        watch = self._held.get((query, make))
        if watch is None:
            live = self._results.live(query, token=self._token)
            watch = self._held[query, make] = _Watch(live, live.on_change(self._changed))
        if watch.live.error is not None and not watch.live.is_ready and not (is_optional and watch.is_refused):
            raise watch.live.error.detached()
        if watch.live.refusal is not None and not is_optional:
            raise watch.live.refusal.detached()  # its rows are no longer updated
        return watch


class _Watch:
    """One watch, and the cached conversions of its rows."""

    __slots__ = ("_of", "_unfollow", "live", "made", "round", "steps", "version", "was_restored")

    def __init__(self, live: WatchedRows[Any], end: Callable[[], None]) -> None:
        self.live = live
        self._unfollow = end
        self.version = -1  # of the rows that `made` is from
        self.was_restored = False  # likewise
        self.round = -1  # in which the latest conversion began
        self._of: dict[Key, tuple[Row, object]] = {}
        self.steps: Iterator[bool] | None = None  # the unfinished conversion
        self.made: Any = ()

    def end(self) -> None:
        self.steps = None
        self._unfollow()

    @property
    def is_restored(self) -> bool:
        return bool(getattr(self.live, "restored_index", 0))

    @property
    def is_refused(self) -> bool:
        return isinstance(self.live.error, BadRequest | Denied)

    def convert(self, make: Callable[[Row], object], collect: type) -> Iterator[bool]:
        """Update `made` from the rows as they are now. After each row, yield whether it had to be converted."""
        source = self.live.version, self.is_restored
        rows = self.live.rows.copy()
        known = {}
        made = []
        try:
            for key in self.live.keys.copy():
                before = self._of.get(key)
                row = rows[key]
                now = known[key] = before if before and before[0] is row else (row, make(row))
                if now[1] is not None:
                    made.append(now[1])
                yield now is not before
        except Exception:
            self.round = -1  # the next call tries again
            raise
        finally:
            self.steps = None
        self._of = known
        self.made = collect(made)
        self.version, self.was_restored = source
