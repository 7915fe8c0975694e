"""Eviction for caches whose entries can be in use, such as watches and leaves. Other caches use `LimitedMap`."""

from collections import OrderedDict
from typing import Protocol

#: The number of entries in use that one addition may pass over.
SKIPPED_MAX = 16


class Evictable(Protocol):
    """A cache entry, hashed by identity."""

    @property
    def held(self) -> bool:
        """True while something depends on the entry."""

    @property
    def last_used(self) -> float:
        """A value that changes when the entry is used."""


class EvictionQueue[K]:
    """Chooses the entries to evict in constant time, by the second-chance algorithm. A cache hit costs nothing here.

    The oldest entry is evicted, unless it is held or was used since it was queued: then it is queued again. Nothing is
    ever refused, so the cache exceeds `limit` until later additions have found enough unused entries. Once it
    is about an eighth too large, only held entries are spared.
    """

    def __init__(self, limit: int) -> None:
        self._room = limit
        self._excess_max = limit // 8 + SKIPPED_MAX
        self._queue: OrderedDict[Evictable, tuple[K, int, float]] = OrderedDict()  # → key, size, `last_used`

    def add(self, key: K, entry: Evictable, size: int = 1) -> list[K]:
        """Queue a new entry, and return the keys of the other entries that the caller must now evict."""
        evicted = []
        skipped = 0
        self._room -= size
        while self._room < 0 and self._queue and skipped < SKIPPED_MAX:
            oldest, (its_key, its_size, last_used) = self._queue.popitem(last=False)
            if oldest.held or (oldest.last_used != last_used and -self._room <= self._excess_max):
                self._queue[oldest] = its_key, its_size, oldest.last_used
                skipped += 1
            else:
                self._room += its_size
                evicted.append(its_key)
        self._queue[entry] = key, size, entry.last_used
        return evicted

    def discard(self, entry: Evictable) -> None:
        """Forget an entry that has left the cache, if it is still queued."""
        if (queued := self._queue.pop(entry, None)) is not None:
            self._room += queued[1]
