"""How a watch goes on at another server without a full answer: the agent says which rows it has.

Its *offer* is a mark for each row, a hash of key and content. The server makes the first answer as always, but leaves
out the rows whose marks were offered. It ends with the places of the offered marks that it has not met. So the result
is the full answer of that server, whatever became of rights and of the state meanwhile. No server has to remember a
past, and none names a key that the caller may not see. An older server ignores the offer and sends everything.
"""

from __future__ import annotations

import heapq
from hashlib import blake2b
from itertools import islice
from typing import Any

from rostra.wire.frames import pack
from rostra.wire.rpc import DONE, FULL, RESUMED, Chunk
from rostra.wire.scheduler import get_scheduler

MARK_BYTES = 12
#: So many marks fit into a request. Further rows are sent again.
ROWS_MAX = 75_000
#: Rows that are marked in one step of the loop, and that are sorted in one.
_SLICE_ROWS, _SORTED_ROWS = 50, 1000


def mark_of(packed_row: bytes) -> bytes:
    """Of `pack((key, row))`."""
    return blake2b(packed_row, digest_size=MARK_BYTES).digest()


def mark_of_row(pair: tuple[Any, Any]) -> bytes:
    """Of (key, row)."""
    return mark_of(pack(pair))


class Held:
    """The rows that one watch has got so far. Those of half an answer count, too: each is judged by itself."""

    __slots__ = ("_came", "_offer", "_rows", "is_resumed")

    def __init__(self) -> None:
        self._rows: dict[Any, Any] | None = None
        self._came: list[Any] | None = None  # of an answer that resumes and is not done
        self._offer: bytes | None = None  # until the next chunk: a server that starts is asked many times
        self.is_resumed = False  # of the last first answer

    async def offer(self) -> bytes | None:
        """For the next stream; None where no server has answered yet."""
        if self._rows is None or self._offer is not None:
            return self._offer
        # In the order of the keys: all who have the same rows make the same offer, and a server compares it once.
        keys, runs = list(self._rows), []
        for at in range(0, len(keys), _SORTED_ROWS):
            if at:
                await get_scheduler().wait_turn()
            runs.append(sorted(keys[at : at + _SORTED_ROWS]))
        rows, marks = {}, []
        for n, key in enumerate(islice(heapq.merge(*runs), ROWS_MAX), 1):
            rows[key] = row = self._rows[key]
            marks.append(mark_of_row((key, row)))
            if n % _SLICE_ROWS == 0:
                await get_scheduler().wait_turn()
        self._rows, self._offer = rows, b"".join(marks)
        return self._offer

    def take(self, chunk: Chunk) -> Chunk | None:
        """The chunk as a server would have sent it without an offer. A resumed answer is one chunk, at its end."""
        self._offer = None
        if chunk.flags & FULL or self._rows is None:
            self.is_resumed = bool(chunk.flags & RESUMED)
            self._came = [] if self.is_resumed else None
            if self._came is None or self._rows is None:
                self._rows = {}
        rows, came = self._rows, self._came
        if came is None:
            rows.update(chunk.rows)
            for key in chunk.removed:
                rows.pop(key, None)
            return chunk
        came += chunk.rows
        if not chunk.flags & DONE:
            return None
        offered = list(rows)
        for place in chunk.removed:
            del rows[offered[place]]
        rows.update(came)
        self._came = None
        return Chunk(chunk.flags | FULL, chunk.index, chunk.watch_keys, rows.items(), ())
