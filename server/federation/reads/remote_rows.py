"""Validates and measures the rows that another datacenter sends, before any of them is stored or reaches an agent.

The expected types come from the annotations of the query's `row` method. As with any server of another version, a row
may lack the fields that have defaults, and may have additional ones.
"""

import functools
import typing
from collections.abc import Collection
from typing import Any

from rostra.server.state.engine.protocols import Query
from rostra.wire.codec import Check, Malformed, type_check
from rostra.wire.errors import Internal, TooLarge
from rostra.wire.rpc import RESUMED, Chunk
from rostra.wire.transport.scheduler import get_scheduler

#: What each value counts towards the size of a row, besides the length of a string.
VALUE_BYTES = 16
#: The limits on one row. Its values are checked without a pause, so their number is limited more strictly.
ROW_BYTES_MAX = 8 << 20
ROW_VALUES_MAX = 100_000
DEPTH_MAX = 52
#: The limit on the size of one result, and of one update of a watch.
RESULT_BYTES_MAX = 32 << 20
_SLICE_VALUES = 2000
_INDEX_MAX = (1 << 63) - 1
_SCALARS = frozenset((int, float, bool, type(None)))


class _Tally:
    """Counts the values of one row, and the length of its strings."""

    __slots__ = ("length", "values")

    def __init__(self) -> None:
        self.length = 0
        self.values = 2  # for the row's place in its maps

    def add(self, values: Collection[Any], depth: int = 0) -> None:
        """Count values and all that they contain. Raises Malformed beyond a limit, or for a type that no row has."""
        self.values += len(values)
        if self.values > ROW_VALUES_MAX:
            raise Malformed(f"a row has more than {ROW_VALUES_MAX} values")
        if depth > DEPTH_MAX:
            raise Malformed(f"a value is nested more than {DEPTH_MAX} levels deep")
        for value in values:
            kind = type(value)
            if kind is str or kind is bytes:
                self.length += len(value)
            elif kind is tuple:
                if value:
                    self.add(value, depth + 1)
            elif kind is dict:
                if value:
                    self._add_map(value, depth + 1)
            elif kind not in _SCALARS:
                raise Malformed(f"expected a plain value, not {kind.__name__}")

    def _add_map(self, values: dict[Any, Any], depth: int) -> None:
        self.values += len(values)
        self.add(values.values(), depth)
        for name in values:
            if type(name) is not str:
                raise Malformed(f"expected a string, not {type(name).__name__}")
            self.length += len(name)


class RowChecker:
    """Checks the chunks of one stream of `query` from `datacenter`."""

    def __init__(self, datacenter: str, query: Query[object]) -> None:
        self._datacenter = datacenter
        self._kind = query.kind
        self._key, self._row = _checks_of(type(query))
        self._removes_places = False  # in a resumed result, `removed` has positions in the offer
        #: The size of all chunks since it was last set to 0.
        self.size_bytes = 0

    def malformed(self, why: str) -> Internal:
        return Internal(f"datacenter {self._datacenter} sent a malformed result for {self._kind}: {why}")

    def check_head(self, chunk: Chunk) -> None:
        """Check everything but the rows themselves. Raises Internal."""
        if type(chunk) is not Chunk:
            raise self.malformed("it is not a stream of rows")
        if type(chunk.flags) is not int or type(chunk.index) is not int or not 0 <= chunk.index <= _INDEX_MAX:
            raise self.malformed("its flags or its index are not a valid number")
        if type(chunk.rows) is not tuple or type(chunk.removed) is not tuple:
            raise self.malformed("its rows are not a list")

    async def sizes(self, chunk: Chunk, *, is_first: bool = False) -> dict[object, int]:
        """Check the rows and removed keys of a chunk, and return the size of each row by key.

        `is_first` marks the first chunk of a result or an update. Raises Internal or TooLarge.
        """
        if is_first:
            self.size_bytes = 0
            self._removes_places = bool(chunk.flags & RESUMED)
        sizes: dict[object, int] = {}
        unpaused = 0
        self._grow(VALUE_BYTES)
        for is_row, items in ((True, chunk.rows), (False, chunk.removed)):
            for item in items:
                tally = self._tally(item, is_row)
                size = tally.length + VALUE_BYTES * tally.values
                if size > ROW_BYTES_MAX:
                    raise self.malformed(f"a row has more than {ROW_BYTES_MAX >> 20} MiB")
                self._grow(size)
                if is_row:
                    sizes[item[0]] = size
                unpaused += tally.values
                if unpaused >= _SLICE_VALUES:
                    unpaused = 0
                    await get_scheduler().wait_turn()
        return sizes

    def _tally(self, item: object, is_row: bool) -> _Tally:
        tally = _Tally()
        try:
            if is_row:
                if type(item) is not tuple or len(item) != 2:
                    raise Malformed("a row is not a pair of a key and a value")
                tally.add(item)
                self._key(item[0])
                self._row(item[1])
                return tally
            tally.add((item, None))
            if not self._removes_places:
                self._key(item)
            elif type(item) is not int or item < 0:
                raise Malformed("the position of a removed row is not a number")
        except Malformed as e:
            raise self.malformed(str(e)) from None
        return tally

    def _grow(self, size_bytes: int) -> None:
        self.size_bytes += size_bytes
        if self.size_bytes > RESULT_BYTES_MAX:
            raise self.too_large()

    def too_large(self) -> TooLarge:
        return TooLarge(
            f"the result of {self._kind} from datacenter {self._datacenter} has more than {RESULT_BYTES_MAX >> 20} MiB,"
            f" which is the limit across a link: ask for less, or ask an agent of {self._datacenter}"
        )


@functools.cache
def _checks_of(query: type[Query[object]]) -> tuple[Check, Check]:
    hints = typing.get_type_hints(query.row)
    rows = [hint for hint in typing.get_args(hints["return"]) if hint is not type(None)]
    key = tuple[str, ...] if hints["key"] is Any else hints["key"]
    return type_check(key), type_check(*rows)
