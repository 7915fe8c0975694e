"""Validates and measures the rows that another datacenter sends, before any of them is stored or reaches an agent.

The expected types come from the annotations of the query's `row` method. As with any server of another version, a row
may lack the fields that have defaults, and may have additional ones.
"""

from __future__ import annotations

import functools
import types
import typing
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from rostra.server.state.protocols import Query
from rostra.wire.errors import Internal, TooLarge
from rostra.wire.rpc import RESUMED, Chunk
from rostra.wire.scheduler import get_scheduler

#: What each value counts towards the size of a row, besides the length of a string.
VALUE_BYTES = 16
#: The limits on one row. Its values are checked without a pause, so their number is limited more strictly.
ROW_BYTES_MAX, ROW_VALUES_MAX, DEPTH_MAX = 8 << 20, 100_000, 48
#: The limit on the size of one result, and of one update of a watch.
RESULT_BYTES_MAX = 32 << 20
_SLICE_VALUES = 2000
_INDEX_MAX = (1 << 63) - 1
_SCALARS = frozenset((int, float, bool, type(None)))


class _Malformed(Exception):
    pass


class _Tally:
    """Counts the values of one row, and the length of its strings."""

    __slots__ = ("length", "values")

    def __init__(self) -> None:
        self.length = self.values = 0

    def add(self, values: int) -> None:
        self.values += values
        if self.values > ROW_VALUES_MAX:
            raise _Malformed(f"a row has more than {ROW_VALUES_MAX} values")


_Check = Callable[[Any, _Tally], None]


class RowChecker:
    """Checks the chunks of one stream of `query` from `datacenter`."""

    def __init__(self, datacenter: str, query: Query[object]) -> None:
        self._datacenter, self._kind = datacenter, query.kind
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
            self.size_bytes, self._removes_places = 0, bool(chunk.flags & RESUMED)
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
        tally.add(4)  # the key, and the row's place in its maps
        try:
            if is_row:
                if type(item) is not tuple or len(item) != 2:
                    raise _Malformed("a row is not a pair of a key and a value")
                self._key(item[0], tally)
                self._row(item[1], tally)
            elif not self._removes_places:
                self._key(item, tally)
            elif type(item) is not int or item < 0:
                raise _Malformed("the position of a removed row is not a number")
        except _Malformed as e:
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
def _checks_of(query: type[Query[object]]) -> tuple[_Check, _Check]:
    hints = typing.get_type_hints(query.row)
    rows = [hint for hint in typing.get_args(hints["return"]) if hint is not type(None)]
    key = tuple[str, ...] if hints["key"] is Any else hints["key"]
    return _check_of(key), _one_of(rows)


def _check_of(hint: Any) -> _Check:
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if hint is Any or hint is object:
        return _anything
    if origin is typing.Union or origin is types.UnionType:
        return _one_of(arguments)
    if origin is typing.Literal:
        return _one_of(list({type(value) for value in arguments}))
    if origin is tuple and arguments[1:] == (...,):
        return _list_of(_check_of(arguments[0]))
    if origin is tuple:
        return _record_of([_check_of(item) for item in arguments], len(arguments), is_open=False)
    if origin in (dict, Mapping):
        return _map_of(_check_of(arguments[1]))
    if hasattr(hint, "_fields"):
        hints = typing.get_type_hints(hint)
        required = len(hint._fields) - len(hint._field_defaults)
        return _record_of([_check_of(hints[name]) for name in hint._fields], required, is_open=True)
    if hint in (str, bytes):
        return _text_of(hint)
    if hint in _SCALARS:
        return _scalar_of(hint)
    raise TypeError(f"rows of another datacenter cannot be checked against {hint!r}")


def _wrong(expected: str, value: object) -> _Malformed:
    return _Malformed(f"expected {expected}, not {type(value).__name__}")


def _text_of(kind: type[str | bytes]) -> _Check:
    def check(value: Any, tally: _Tally) -> None:
        if type(value) is not kind:
            raise _wrong(kind.__name__, value)
        tally.length += len(value)

    return check


def _scalar_of(kind: type) -> _Check:
    accepted = (float, int) if kind is float else (kind,)

    def check(value: object, tally: _Tally) -> None:
        if type(value) not in accepted:
            raise _wrong(kind.__name__, value)

    return check


def _one_of(hints: Sequence[object]) -> _Check:
    *others, last = (_check_of(hint) for hint in sorted(hints, key=lambda hint: hint is not type(None)))

    def check(value: object, tally: _Tally) -> None:
        for other in others:
            try:
                return other(value, tally)
            except _Malformed:
                continue
        return last(value, tally)

    return check if others else last


def _list_of(item: _Check) -> _Check:
    def check(values: object, tally: _Tally) -> None:
        if type(values) is not tuple:
            raise _wrong("a list", values)
        tally.add(len(values))
        for value in values:
            item(value, tally)

    return check


def _record_of(fields: list[_Check], required: int, *, is_open: bool) -> _Check:
    def check(values: object, tally: _Tally) -> None:
        if type(values) is not tuple:
            raise _wrong("a list", values)
        if len(values) < required or (len(values) > len(fields) and not is_open):
            raise _Malformed(f"expected {required} fields, not {len(values)}")
        tally.add(len(values))
        for field, value in zip(fields, values):
            field(value, tally)
        for value in values[len(fields) :]:
            _anything(value, tally)

    return check


def _map_of(item: _Check) -> _Check:
    def check(values: object, tally: _Tally) -> None:
        if type(values) is not dict:
            raise _wrong("a map", values)
        tally.add(2 * len(values))
        for name, value in values.items():
            _name(name, tally)
            item(value, tally)

    return check


_name = _text_of(str)


def _anything(value: object, tally: _Tally, depth: int = 0) -> None:
    if type(value) is str or type(value) is bytes:
        tally.length += len(value)
    elif depth > DEPTH_MAX:
        raise _Malformed(f"a value is nested more than {DEPTH_MAX} levels deep")
    elif type(value) is tuple:
        tally.add(len(value))
        for item in value:
            _anything(item, tally, depth + 1)
    elif type(value) is dict:
        tally.add(2 * len(value))
        for name, item in value.items():
            _name(name, tally)
            _anything(item, tally, depth + 1)
    elif type(value) not in _SCALARS:
        raise _wrong("a plain value", value)
