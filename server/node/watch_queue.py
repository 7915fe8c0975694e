"""First answers of watches, and large reads: the newest work of a server, which waits when there is too much.

It has a share of each turn of the loop to itself, and takes no more. So pings, writes and the changes for those who
watch already never stand behind it. Within that share the oldest goes first. Short answers have a line of their own.
A row is packed once for all who ask at about the same time, and equal offers are compared once. Called by `watches.py`,
on the loop only.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import time
from collections.abc import AsyncIterator, Callable, Hashable, Iterator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any

from rostra.wire.errors import BadRequest
from rostra.wire.frames import pack
from rostra.wire.resume import MARK_BYTES, mark_of
from rostra.wire.rpc import CHUNK_BYTES, DONE, END, FULL, HIDES, RESUMED, ServedStream, join_rows

#: Rows looked at in one step of the loop: about 0.3 ms for joined rows.
SLICE_ROWS = 100
#: A line's share of one turn, and how many of those who wait may try for it.
LINE_S, WOKEN_AT_ONCE = 0.0005, 8
#: Long answers that go out at a time on one connection. Its other ones wait, and hold no chunk meanwhile.
LONG_AT_ONCE = 4
#: Of all offers that wait for their answer, and of one node's. Who comes with one more gets a full answer.
#: An offer takes ten times its size while it is compared.
OFFERED_BYTES_MAX, OFFERED_BYTES_OF_A_NODE_MAX = 128 << 20, 4 << 20
#: Packed rows are kept so long for the next who asks, and so many bytes of them.
PACKED_S, PACKED_BYTES_MAX = 30.0, 16 << 20
#: Offers are kept as long with their answers, and so many bytes of both.
COMPARED_BYTES_MAX = 8 << 20
_MARKS_AT_ONCE = 1000

COUNTS = (
    *("watch_full_answers", "watch_resumes", "watch_deltas_sent"),
    *("watch_bytes_full", "watch_bytes_resumed", "watch_bytes_deltas"),
)


class Line:
    """Work in slices that shares `share_s` of each turn of the loop. The lowest ticket goes first."""

    def __init__(self, share_s: float = LINE_S, clock: Callable[[], float] = time.perf_counter) -> None:
        self._share_s, self._clock = share_s, clock
        self._waiting: list[tuple[int, asyncio.Future[None]]] = []
        self._ends: float | None = None  # of this turn's share; None: nobody has begun in it
        self._is_armed = False

    def __len__(self) -> int:
        return len(self._waiting)

    async def turn(self, ticket: int) -> None:
        """Before each slice. A ticket is of one task."""
        is_next = not self._waiting or ticket < self._waiting[0][0]
        while True:
            self._arm()
            if is_next:
                if self._ends is None:
                    self._ends = self._clock() + self._share_s
                    return
                if self._clock() < self._ends:
                    return
            woken: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            heapq.heappush(self._waiting, (ticket, woken))
            await woken
            is_next = True

    def _arm(self) -> None:
        if not self._is_armed:
            self._is_armed = True
            asyncio.get_running_loop().call_soon(self._next_turn)

    def _next_turn(self) -> None:
        self._ends, self._is_armed = None, False
        if self._waiting:
            for _ in range(min(WOKEN_AT_ONCE, len(self._waiting))):
                _, woken = heapq.heappop(self._waiting)
                if not woken.done():
                    woken.set_result(None)
            self._arm()


class Offer:
    """The marks of the rows that an agent has (`wire/resume.py`). They count against a bound while this lives."""

    __slots__ = ("_answers", "_node", "marks")

    def __init__(self, answers: Answers, marks: bytes, node: str) -> None:
        self._answers, self.marks, self._node = answers, marks, node
        answers.count_offered(node, len(marks))

    def __del__(self) -> None:
        self._answers.count_offered(self._node, -len(self.marks))


@dataclass(slots=True)
class Answer:
    """All rows of one moment, and what one asker gets of them. `is_shared`: others may ask for the same rows.

    Answers with an equal `edition` are of the same moment, and for the same rights.
    """

    rows: dict[Any, Any]
    index: int
    hashes: tuple[int, ...]
    visible: Callable[[Any, Any], bool] | None
    offer: Offer | None
    once: bool
    is_shared: bool
    edition: Hashable


class Answers:
    def __init__(self) -> None:
        self.counts = dict.fromkeys(COUNTS, 0)
        self.short, self.long = Line(), Line()
        self.filling = Line()  # of large watches that nobody has had yet
        self.tickets = itertools.count()
        self.offered_bytes = 0
        self.offered_by: dict[str, int] = {}  # bytes, by the key of a node
        self.under_way = 0
        self._places: dict[object, tuple[asyncio.Semaphore, list[None]]] = {}  # by connection, and who wants one
        #: id of a row -> (its key, the row, both packed, their mark)
        self._packed: dict[int, tuple[Any, Any, bytes, bytes]] = {}
        self._packed_bytes = 0
        #: (an edition, the marks of an offer) -> the chunks that were sent for it
        self._compared: dict[tuple[Hashable, bytes], list[tuple[int, bytes]]] = {}
        self._compared_bytes = 0
        self._forgets = False

    def offered(self, marks: Any, node: str) -> Offer | None:
        """Of what came with a request. Raises BadRequest."""
        if marks is None:
            return None
        if type(marks) is not bytes or len(marks) % MARK_BYTES:
            raise BadRequest(f"the rows that a watch has are named by marks of {MARK_BYTES} bytes")
        room = min(OFFERED_BYTES_MAX - self.offered_bytes, OFFERED_BYTES_OF_A_NODE_MAX - self.offered_by.get(node, 0))
        return Offer(self, marks, node) if len(marks) <= room else None

    def count_offered(self, node: str, more_bytes: int) -> None:
        self.offered_bytes += more_bytes
        if of_node := self.offered_by.pop(node, 0) + more_bytes:
            self.offered_by[node] = of_node

    async def send(self, stream: ServedStream, answer: Answer) -> None:
        """All of it, at the pace at which it is taken, unless the stream ends before."""
        marks = answer.offer.marks if answer.offer is not None and answer.is_shared else b""
        chunks = self._chunks_for_all(answer, marks) if len(marks) > SLICE_ROWS * MARK_BYTES else self._chunks(answer)
        self.under_way += 1
        try:
            await self.short.turn(next(self.tickets))
            if self._send_next(stream, answer, chunks):
                return
            async with self._place(stream.served):
                ticket = next(self.tickets)
                while await stream.more():
                    await self.long.turn(ticket)
                    if self._send_next(stream, answer, chunks):
                        return
        finally:
            self.under_way -= 1

    @asynccontextmanager
    async def _place(self, connection: object) -> AsyncIterator[None]:
        places, wanting = self._places.setdefault(connection, (asyncio.Semaphore(LONG_AT_ONCE), []))
        wanting.append(None)
        try:
            async with places:
                yield
        finally:
            wanting.pop()
            if not wanting:
                del self._places[connection]

    def _send_next(self, stream: ServedStream, answer: Answer, chunks: Iterator[tuple[int, bytes]]) -> bool:
        """One slice of the work. Whether it was the last."""
        if stream.cancelled:
            return True
        flags, chunk = next(chunks)
        if chunk:
            if not answer.once:
                is_full = answer.offer is None
                self.counts["watch_bytes_full" if is_full else "watch_bytes_resumed"] += len(chunk)
                self.counts["watch_full_answers" if is_full else "watch_resumes"] += bool(flags & FULL)
            stream.send(chunk, end=bool(flags & END))
        return bool(flags & DONE)

    def _chunks_for_all(self, answer: Answer, marks: bytes) -> Iterator[tuple[int, bytes]]:
        """As `_chunks`. The agents of a lost server all offer the same: else N who watch N nodes would cost N² rows."""
        key, chunks = (answer.edition, marks), self._chunks(answer)
        made: list[tuple[int, bytes]] = []
        made_bytes = 0
        while made_bytes or key not in self._compared:  # another asker may finish first
            flags, chunk = next(chunks)
            made_bytes += len(chunk)
            if chunk and made_bytes <= CHUNK_BYTES:
                made.append((flags, chunk))
                if flags & DONE:
                    self._keep_compared(key, made, len(marks) + made_bytes)
            yield flags, chunk
        yield from self._compared[key]

    def _chunks(self, answer: Answer) -> Iterator[tuple[int, bytes]]:
        """(flags, a chunk) after each slice; it is empty where there is nothing to send yet."""
        marks = answer.offer.marks if answer.offer is not None else b""
        unmet: dict[bytes, int] = {}
        for place, at in enumerate(range(0, len(marks), MARK_BYTES)):
            unmet[marks[at : at + MARK_BYTES]] = place
            if place % _MARKS_AT_ONCE == SLICE_ROWS:  # the first slice is small: a long answer waits with it
                yield 0, b""
        flags, hides = FULL | (RESUMED if answer.offer is not None else 0), 0
        visible, known = answer.visible, self._packed.get
        part: list[bytes] = []
        looked_at = packed_bytes = 0
        for key, row in answer.rows.items():
            if looked_at >= SLICE_ROWS or packed_bytes >= CHUNK_BYTES:
                yield flags, join_rows(flags, answer.index, answer.hashes, part, ()) if part else b""
                flags, part, looked_at, packed_bytes = 0 if part else flags, [], 0, 0
            looked_at += 1
            if visible is not None and not visible(key, row):
                hides = HIDES
                continue
            kept = known(id(row))
            if kept is not None and kept[0] == key:
                _, _, packed, mark = kept
            else:
                packed = pack((key, row))
                mark = mark_of(packed) if unmet or answer.is_shared else b""
                if answer.is_shared and kept is None:
                    self._keep(key, row, packed, mark)
            packed_bytes += len(packed)
            if unmet.pop(mark, None) is None:
                part.append(packed)
        flags |= DONE | hides | (END if answer.once else 0)
        yield flags, join_rows(flags, answer.index, answer.hashes, part, list(unmet.values()))

    def _keep(self, key: Any, row: Any, packed: bytes, mark: bytes) -> None:
        if self._packed_bytes + len(packed) <= PACKED_BYTES_MAX:
            self._forget_later()
            self._packed[id(row)] = key, row, packed, mark
            self._packed_bytes += len(packed) + 250

    def _keep_compared(self, key: tuple[Hashable, bytes], chunks: list[tuple[int, bytes]], size_bytes: int) -> None:
        if self._compared_bytes + size_bytes > COMPARED_BYTES_MAX:  # most are of past editions then
            self._compared.clear()
            self._compared_bytes = 0
        self._forget_later()
        self._compared[key] = chunks
        self._compared_bytes += size_bytes + 100 * len(chunks)

    def _forget_later(self) -> None:
        if not self._forgets:
            self._forgets = True
            asyncio.get_running_loop().call_later(PACKED_S, self._forget)

    def _forget(self) -> None:
        self._packed.clear()
        self._compared.clear()
        self._packed_bytes = self._compared_bytes = 0
        self._forgets = False
