"""Cursors: lazy iterators over sorted keys, which stay valid while commands change those keys. See `Query.keys`.

A cursor remembers its last key instead of a position. It yields keys in order, and each at most once. It yields every
key that exists from its start to its end. It may or may not yield a key that is added or removed meanwhile.
"""

import heapq
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import groupby, islice
from typing import Any

from sortedcontainers import SortedList

from rostra.server.state.engine.watch_keys import after_prefix

#: The number of keys that a cursor copies after each search.
PAGE_KEYS = 128


def scan[K](keys: Sequence[K] | None) -> Iterator[K]:
    """Return a cursor over a sorted list that is changed in place, such as `Table.order`."""
    return _scan(lambda: keys or ())


def scan_group[N, K](groups: Mapping[N, Sequence[K]], name: N, after: Any = None) -> Iterator[K]:
    """Return a cursor over the sorted list `groups[name]`, which may be missing, removed or created again."""
    return _scan(lambda: groups.get(name, ()), after)


def scan_prefix(keys: SortedList, prefix: str, start: str = "") -> Iterator[str]:
    """Return a cursor over the keys that begin with `prefix`, from the key `start` on."""
    end = after_prefix(prefix)
    page = list(islice(keys.irange(start or prefix, end, (True, False)), PAGE_KEYS))
    yield from page
    while len(page) == PAGE_KEYS:
        page = list(islice(keys.irange(page[-1], end, (False, False)), PAGE_KEYS))
        yield from page


def merge(*cursors: Iterable[Any]) -> Iterator[Any]:
    """Return a cursor over the distinct keys of several cursors."""
    return (key for key, _ in groupby(heapq.merge(*cursors)))


def _scan(current: Callable[[], Sequence[Any]], after: Any = None) -> Iterator[Any]:
    while True:
        keys = current()
        at = 0 if after is None else bisect_right(keys, after)
        page = keys[at : at + PAGE_KEYS]
        yield from page
        if len(page) < PAGE_KEYS:
            return
        after = page[-1]
