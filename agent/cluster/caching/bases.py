"""The outdated results from which the next reads start (`entry.py`), within limits of size and age."""

import time
from collections import OrderedDict
from itertools import islice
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
        self.entries: OrderedDict[CacheKey, Entry[Any]] = OrderedDict()  # oldest first
        self._added: dict[CacheKey, tuple[int, float]] = {}  # the size of each entry when it was added, and that time

    def add(self, key: CacheKey, entry: Entry[Any]) -> None:
        self.discard(key)
        now = time.monotonic()
        for oldest in list(islice(self.entries, _EXPIRED_PER_ADDITION)):
            if now - self._added[oldest][1] > KEPT_S:
                self.discard(oldest)
        while self.entries and self.bytes_used + entry.bytes_used > self._bytes_max:
            self.discard(next(iter(self.entries)))
        self.entries[key] = entry
        self._added[key] = entry.bytes_used, now
        self.bytes_used += entry.bytes_used

    def discard(self, key: CacheKey) -> None:
        if self.entries.pop(key, None) is not None:
            self.bytes_used -= self._added.pop(key)[0]

    def clear(self) -> None:
        free_in_slices(self.entries)
        self.entries = OrderedDict()
        self._added = {}
        self.bytes_used = 0
