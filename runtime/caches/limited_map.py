"""A map with a size limit, for caches and for tables whose keys a client chooses.

`cachetools` is not used, because its lookups run in Python. Here they are those of a dict.
"""

from collections import OrderedDict
from collections.abc import Callable
from typing import Any


class LimitedMap[K, V](OrderedDict[K, V]):
    """Evicts the entries that were stored longest ago while the sizes of all values add up to more than `limit`.

    A value's size must not change while it is stored. To make a lookup count as a use, call `move_to_end`.
    """

    def __init__(self, limit: int, size_of: Callable[[V], int] = lambda value: 1) -> None:
        self.limit = limit
        self.size = 0
        self._size_of = size_of

    def __setitem__(self, key: K, value: V) -> None:
        if key in self:
            del self[key]
        super().__setitem__(key, value)
        self.size += self._size_of(value)
        while self.size > self.limit:
            self.popitem(last=False)

    def __delitem__(self, key: K) -> None:
        self.pop(key)

    def pop(self, key: K, *default: Any) -> Any:
        if key in self:
            self.size -= self._size_of(self[key])
        return super().pop(key, *default)

    def popitem(self, last: bool = True) -> tuple[K, V]:
        key, value = super().popitem(last)
        self.size -= self._size_of(value)
        return key, value

    def clear(self) -> None:
        super().clear()
        self.size = 0
