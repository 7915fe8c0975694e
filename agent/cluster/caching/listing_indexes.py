"""Recognizes the clients of empty KV listings that block with the index of their previous response.

As in Consul, an empty listing has the index of the last write to any key, and a blocking query with an older index
returns at once. While keys are written steadily, a client that takes each new index would therefore never wait. Such a
client waits on the listing's watch instead, which ignores distant writes.
"""

import time

from rostra.runtime.caches.limited_map import LimitedMap

INDEXES_MAX = 16384
#: How long a client may take to send its next query.
RECENT_S = 10.0


class ListingIndexes:
    """The new indexes that blocking queries of empty listings have recently returned."""

    def __init__(self) -> None:
        self._expiries = LimitedMap[int, float](INDEXES_MAX)  # by hash, because a prefix may be long

    def add(self, prefix: str, index: int) -> None:
        self._expiries[hash((prefix, index))] = time.monotonic() + RECENT_S

    def discard(self, prefix: str, index: int) -> None:
        self._expiries.pop(hash((prefix, index)), None)

    def is_recent(self, prefix: str, index: int) -> bool:
        return self._expiries.get(hash((prefix, index)), 0.0) > time.monotonic()
