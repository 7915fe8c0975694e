"""`Entry`, the result of a single read, with the response bodies that were rendered from it.

An entry's rows never change, because handlers may still be using them. After a change of the data, a new entry starts
from the outdated one, its *base*. It takes over the base's rendered rows, so that only the changed ones are rendered.
"""

from collections.abc import Callable, Hashable
from itertools import filterfalse
from operator import itemgetter
from typing import Self

from msgspec.structs import replace

from rostra.agent.cluster.access.token_changes import PERMISSIONS_HASH
from rostra.agent.cluster.caching.row_set import Rendered, Rendering, RowSet, ViewState
from rostra.agent.cluster.caching.watch_views import view_bytes
from rostra.agent.cluster.interface import Key, ReadAnswer
from rostra.runtime.concurrency.slices import RUN_ITEMS, LargeDict, in_slices, sorted_in_slices
from rostra.server.state.engine.rows import WireRow
from rostra.wire.reads.fetch import ROWS_MAX

#: The memory of an entry without rows.
_ENTRY_BYTES_MIN = 1700
#: The memory of a row without its fields.
_ROW_BYTES = 200
#: The memory that a view takes for each row, without the row's fragment.
_PART_BYTES = 50
#: The limit of `render_if_small`, which each waiting request calls for itself.
SMALL_ROWS_MAX = 8

#: A `query_id`, and the hash of the token that its result belongs to. The hash is None if tokens share the result.
CacheKey = tuple[Hashable, bytes | None]


class Entry[R](RowSet[R]):
    """The immutable result of one read. `valid` becomes False when one of its watch keys is invalidated."""

    #: False if it has replaced an outdated result, until a barrier finds it valid. It will probably change again, so
    #: the next read sends the query together with its barrier.
    is_settled = True
    #: The highest index at which the rows are known to have been current.
    current_at = 0

    def __init__(self, answer: ReadAnswer[R], reader: bytes = b"") -> None:
        """Take a small result at once; see `of`. `reader` is the hash of the token with which it was read."""
        super().__init__()
        self.index = max(1, answer.index)
        self.rows_index = answer.rows_index
        self.hides = answer.hides
        # A server that keeps the list for watches has new keys at its end.
        self.rows = dict(sorted(answer.rows, key=itemgetter(0)))
        self.keys = list(self.rows)
        self.watch_keys = answer.watch_keys
        self.dependencies = _dependencies(answer.watch_keys, reader)
        self.reader = reader
        self.requires = answer.requires
        self.valid = True
        self.key: CacheKey | None = None  # set while it is stored
        self.permissions_version = -1  # that of `Entries` when the result was read
        self.bytes_used = self.rows_bytes = max(_ENTRY_BYTES_MIN, 256 + _estimate(answer.rows))
        self.on_grown: Callable[[int], None] | None = None

    @classmethod
    async def of(cls, answer: ReadAnswer[R], reader: bytes = b"", base: Entry[R] | None = None) -> Self:
        """Take a whole result of any size, in slices. `base` is any earlier result of the same query."""
        entry = cls(replace(answer, rows=[]), reader)
        entry.rows = LargeDict()
        changed: list[Key] = []
        async for rows in in_slices(await sorted_in_slices(answer.rows, itemgetter(0))):
            entry.rows.update(rows)
            entry.rows_bytes += _estimate(rows)
            if base is not None:
                changed += [key for key, row in rows if base.rows.get(key) != row]
        entry.keys = list(entry.rows)
        entry.bytes_used = entry.rows_bytes
        if base is not None:
            async for keys in in_slices(base.keys, RUN_ITEMS):
                changed += filterfalse(entry.rows.__contains__, keys)
            entry._succeed(base, changed)
        return entry

    @classmethod
    def after(cls, base: Entry[R], answer: ReadAnswer[R], reader: bytes) -> Self:
        """Take an answer of a batch, which is either a small result or the changes since `base`."""
        entry = cls(answer, reader)
        new = {key: row for key, row in answer.rows if base.rows.get(key) != row}
        if answer.gone is not None:
            gone = [key for key in answer.gone if key in base.rows]
            entry._apply(base, new, gone)
            entry._succeed(base, [*new, *gone])
        elif SMALL_ROWS_MAX < len(base.rows) <= ROWS_MAX:
            entry._succeed(base, [*new, *filterfalse(entry.rows.__contains__, base.keys)])
        else:
            entry.is_settled = False
        return entry

    def _apply(self, base: Entry[R], new: dict[Key, WireRow[R]], gone: list[Key]) -> None:
        """Replace the rows with those of `base`, but with the rows `new` and without the keys `gone`."""
        self.rows = base.rows
        self.keys = base.keys
        self.is_in_order = base.is_in_order
        if new or gone:
            self.rows = LargeDict(base.rows)
            self.keys = base.keys.copy()
            self.change_rows(new, gone)
            self.is_in_order &= all(map(base.rows.__contains__, new))
        added = sum(_estimate([pair]) for pair in new.items())
        freed = sum(_estimate([(key, base.rows[key])]) for key in (*new, *gone) if key in base.rows)
        least = _ENTRY_BYTES_MIN + _ROW_BYTES * len(self.rows)  # the first estimate was made from a sample
        self.bytes_used = self.rows_bytes = max(least, base.rows_bytes + added - freed)

    def _succeed(self, base: Entry[R], changed: list[Key]) -> None:
        """Take over what was rendered from `base`, whose rows differ only in the keys `changed`."""
        self.is_settled = False
        if len(base.rows) > SMALL_ROWS_MAX:
            self.take_views(base, changed)
            self.bytes_used += sum(view_bytes(key) + state.bytes_used for key, state in self._views.items())

    def render_if_small(self, view: Rendering, bytes_max: int) -> Rendered | None:
        """Render a few rows at once, without keeping the body. Return None if the caller must use `render`."""
        if len(self.rows) > SMALL_ROWS_MAX or self._encoded:
            return None
        keep = view.keep
        parts = {key: view.encode(key, row) for key, row in self.rows.items() if keep is None or keep(key, row)}
        kept = list(filter(None, parts.values()))
        if sum(map(len, kept)) > bytes_max:
            # `render` continues with these parts. They are copied as in `_encode_some`.
            self._encoded[view.shape] = {key: bytes(memoryview(part)) for key, part in parts.items()}
            return None
        body = view.join(kept)
        assert isinstance(body, bytes)
        return Rendered(body, len(kept))

    def _adding_view(self, key: Hashable) -> None:
        self._grow(view_bytes(key))

    def _joined(self, state: ViewState) -> None:
        assert state.rendered is not None
        if len(self.rows) <= SMALL_ROWS_MAX:  # no later entry takes them over
            state.parts.clear()
            if len(self._encoded.get(state.view.shape, ())) <= 1:
                self._encoded.pop(state.view.shape, None)  # one fragment is the body again
        counted = state.bytes_used
        state.bytes_used = 2 * len(state.rendered.body) + _PART_BYTES * len(state.parts)
        self._grow(state.bytes_used - counted)

    def _grow(self, grown: int) -> None:
        self.bytes_used += grown
        if self.on_grown is not None:
            self.on_grown(grown)


def _estimate[R](rows: list[tuple[Key, WireRow[R]]]) -> int:
    """Estimate the memory use of decoded rows from a sample. A sample may miss a large value, so all are added."""
    if not rows:
        return 0
    sample = rows[:: max(1, len(rows) // 4)]
    sizes = [60 + len(f) if isinstance(f, (str, bytes)) else 120 for _, row in sample for f in row]
    size = _ROW_BYTES * len(rows) + sum(sizes) * len(rows) // len(sample)
    if len(sample) < len(rows) and bytes in map(type, rows[0][1]):
        size += sum(len(f) for _, row in rows for f in row if isinstance(f, bytes))
    return size


def barrier_hash(reader: bytes) -> int:
    """Return the `token_hash` of the token with this digest."""
    return int.from_bytes(reader[:8], "big")


def _dependencies(watch_keys: tuple[int, ...], reader: bytes) -> tuple[int, ...]:
    """Return a result's watch keys, and last its token in place of the key for any ACL change that servers append."""
    if watch_keys and watch_keys[-1] == PERMISSIONS_HASH:
        watch_keys = watch_keys[:-1]
    return (*watch_keys, barrier_hash(reader))
