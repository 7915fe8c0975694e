"""Encodes large JSON values in slices. `json_response` leaves them to the driver, so a handler need not know.

A value is large if it is a long list or dict, an iterator, or a short dict that holds such a value. An iterator becomes
an array. An iterator's items are encoded one by one, and those of a long list or dict a slice at a time.
"""

from collections.abc import AsyncIterator
from types import AsyncGeneratorType, GeneratorType
from typing import Any

from rostra.runtime import fast_json
from rostra.runtime.concurrency.slices import SLICE_ROWS, each_in_slices, in_slices, joined

_ITERATORS = frozenset((GeneratorType, AsyncGeneratorType, map))
_NESTED = _ITERATORS | {dict, list, tuple}


def is_large(value: Any) -> bool:
    kind = type(value)
    if kind is dict:
        return len(value) > SLICE_ROWS or any(map(is_large, [one for one in value.values() if type(one) in _NESTED]))
    if kind is list or kind is tuple:
        return len(value) > SLICE_ROWS
    return kind in _ITERATORS


async def encode_json(value: Any) -> bytes:
    """Return the value as JSON. It must not change meanwhile."""
    if not is_large(value):
        return fast_json.dumps(value)
    if type(value) is list or type(value) is tuple:
        return await joined([fast_json.dumps(some)[1:-1] async for some in in_slices(value)], b",", b"[", b"]")
    if type(value) is not dict:
        items = value if isinstance(value, AsyncIterator) else each_in_slices(value)
        # A copy: what orjson returns keeps the 4 KiB that were reserved for it.
        return await joined([bytes(memoryview(fast_json.dumps(item))) async for item in items], b",", b"[", b"]")
    if len(value) > SLICE_ROWS:
        parts = [fast_json.dumps(dict(some))[1:-1] async for some in in_slices(value.items())]
    else:
        parts = [fast_json.dumps(name) + b":" + await encode_json(one) for name, one in value.items()]
    return await joined(parts, b",", b"{", b"}")
