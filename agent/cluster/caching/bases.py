"""The outdated results from which the next reads start (`entry.py`), within limits of size and age."""

import time
from collections import OrderedDict
from typing import Any

from rostra.agent.cluster.caching.entry import CacheKey, Entry
from rostra.runtime.concurrency.slices import free_in_slices

#: A base that nobody has used for this long is dropped when others are added.
KEPT_S = 300.0
#: With more than one, expiry outruns the additions.
_EXPIRED_PER_ADDITION = 2


class Bases:
    """The bases by query and token. The oldest are evicted beyond `bytes_max`, but the latest one never is."""

    def __init__(self, bytes_max: int) -> None:
        self._bytes_max = bytes_max
        self.bytes_used = 0
        #: key -> (entry, its size when it was added, the time of that), oldest first
        self._kept: OrderedDict[CacheKey, tuple[Entry[Any], int, float]] = OrderedDict()

    def get(self, key: CacheKey) -> Entry[Any] | None:
        return self._kept[key][0] if key in self._kept else None

    def add(self, key: CacheKey, entry: Entry[Any]) -> None:
        self.discard(key)
        now = time.monotonic()
        expired = 0
        while self._kept:
            oldest, (_, _, added_at) = next(iter(self._kept.items()))
            if self.bytes_used + entry.bytes_used <= self._bytes_max:
                if now - added_at < KEPT_S or expired == _EXPIRED_PER_ADDITION:
                    break
                expired += 1
            self.discard(oldest)
        self._kept[key] = entry, entry.bytes_used, now
        self.bytes_used += entry.bytes_used

    def discard(self, key: CacheKey) -> None:
        if key in self._kept:
            self.bytes_used -= self._kept.pop(key)[1]

    def clear(self) -> None:
        free_in_slices(self._kept)
        self._kept = OrderedDict()
        self.bytes_used = 0
