"""Limits the memory that clients' filters take in the agent's watches.

Each watch keeps a view, a rendered body, for each filter that clients use on it. The limits on watches and on the views
of one watch multiply, so all watches together have this further limit.
"""

import weakref
from collections import deque
from collections.abc import Hashable
from typing import Protocol

from rostra.runtime.caches.sized_cache import chars_in
from rostra.runtime.parsing.filter import BYTES_PER_CHAR

BYTES_MAX = 32 << 20
_VIEW_BYTES = 500


def view_bytes(key: Hashable) -> int:
    """Estimate the memory of a view without its rows and body. Any text in its key may be a compiled filter."""
    return _VIEW_BYTES + BYTES_PER_CHAR * chars_in(key, per_item=0)


class HasViews(Protocol):
    def forget_view(self, key: Hashable) -> None: ...


class WatchViews:
    """Evicts the oldest views beyond `bytes_max`. An evicted view is rendered again when a client next needs it."""

    def __init__(self, bytes_max: int = BYTES_MAX) -> None:
        self.bytes_max = bytes_max
        self._bytes_used = 0
        self._views: deque[tuple[weakref.ref[HasViews], Hashable, int]] = deque()

    def add(self, watch: HasViews, key: Hashable) -> None:
        """Count a view that `watch` is about to store."""
        size = view_bytes(key)
        self._bytes_used += size
        while self._views and self._bytes_used > self.bytes_max:
            owner, oldest, freed = self._views.popleft()
            self._bytes_used -= freed
            if (alive := owner()) is not None:
                alive.forget_view(oldest)
        self._views.append((weakref.ref(watch), key, size))
