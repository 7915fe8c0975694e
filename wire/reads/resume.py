"""Resume a watch on another server without resending the rows that the agent already has.

The agent sends an *offer*: a list with one hash for each row that it holds. Each hash, called a *mark*, covers the
row's key and content. The server computes the initial result as usual, but omits the rows whose marks were offered.
Finally it sends the list positions of the marks that match no row of the result, and the agent deletes those rows.

The agent thus has that server's full result, even if the state or the caller's permissions have changed meanwhile.
Servers keep no history for this, and never reveal a key that the caller may not see.
"""

import heapq
from hashlib import blake2b
from itertools import islice
from typing import Any

from rostra.wire.rpc import DONE, FULL, RESUMED, Chunk
from rostra.wire.transport.frames import pack
from rostra.wire.transport.scheduler import get_scheduler

MARK_BYTES = 12
#: The maximum number of marks in one request. The server sends any further rows again.
ROWS_MAX = 75_000
#: How many rows one step of the event loop hashes.
_SLICE_ROWS = 50
#: How many rows one step sorts. Rows mostly arrive in order, and then sorting them takes linear time.
_SORTED_ROWS = 4096


def mark_of(packed_row: bytes) -> bytes:
    """Return the mark (hash) of a row that is encoded as `pack((key, row))`."""
    return blake2b(packed_row, digest_size=MARK_BYTES).digest()


def mark_of_row(pair: tuple[object, object]) -> bytes:
    """Return the mark (hash) of a (key, row) pair."""
    return mark_of(pack(pair))


class Held:
    """The rows that one watch has received so far, including those of an incomplete result."""

    __slots__ = ("_came", "_offer", "_offered", "_rows", "is_resumed")

    def __init__(self) -> None:
        self._rows: dict[Any, object] | None = None
        self._came: list[tuple[object, object]] | None = None  # the rows of an incomplete resumed result
        self._offer: bytes | None = None  # cached until the next chunk, because a starting server is retried often
        self._offered: list[Any] = []  # the keys of the marks in `_offer`, until the server has responded
        self.is_resumed = False  # whether the latest initial result was resumed

    async def offer(self) -> bytes | None:
        """Return the hashes of the rows received so far, to send when the watch resumes. None if no server has
        responded.
        """
        if self._rows is None or self._offer is not None:
            return self._offer
        # Sorted by key, so that agents with the same rows make the same offer, which a server compares only once.
        keys = list(self._rows)
        runs = []
        for at in range(0, len(keys), _SORTED_ROWS):
            if at:
                await get_scheduler().wait_turn()
            runs.append(sorted(keys[at : at + _SORTED_ROWS]))
        rows = self._rows
        scheduler = get_scheduler()
        in_order = islice(runs[0] if len(runs) == 1 else heapq.merge(*runs), ROWS_MAX)
        offered: list[Any] = []
        marks: list[bytes] = []
        while part := list(islice(in_order, _SLICE_ROWS)):
            if offered:
                await scheduler.wait_turn()
            offered += part
            marks += map(mark_of_row, zip(part, map(rows.__getitem__, part), strict=True))
        if len(offered) < len(rows):  # the server sends the others again
            self._rows = {key: rows[key] for key in offered}
        self._offered = offered
        self._offer = b"".join(marks)
        return self._offer

    def take(self, chunk: Chunk) -> Chunk | None:
        """Apply a chunk from the server to the stored rows. Return the chunk to pass on to the watch's consumer.

        A chunk is normally returned unchanged. But the initial result of a resumed watch omits the rows that are
        already stored. For its chunks the result is None, until the last chunk arrives. Then all rows are returned as
        one chunk.
        """
        self._offer = None
        if chunk.flags & FULL or self._rows is None:
            self.is_resumed = bool(chunk.flags & RESUMED)
            self._came = [] if self.is_resumed else None
            if self._came is None or self._rows is None:
                self._rows = {}
                self._offered = []
        rows = self._rows
        came = self._came
        if came is None:
            rows.update(chunk.rows)
            for key in chunk.removed:
                rows.pop(key, None)
            return chunk
        came += chunk.rows
        if not chunk.flags & DONE:
            return None
        for place in chunk.removed:
            del rows[self._offered[place]]
        rows.update(came)
        self._came = None
        self._offered = []
        return Chunk(chunk.flags | FULL, chunk.index, chunk.watch_keys, rows.items(), ())
