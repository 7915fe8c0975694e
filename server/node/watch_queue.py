"""Throttles large responses: the initial result of a watch, and large reads. They wait if the server is overloaded.

Encoding and sending them gets a fixed time budget in each event loop iteration, so they never delay pings, writes, or
updates to existing watches. The oldest watch goes first. Short results have a separate lane, so that they do not
wait behind long ones.

Two caches avoid repeated work. A row is encoded once for all agents that request it at about the same time. An agent
that resumes a watch sends fingerprints of the rows it already has (an `Offer`), and identical offers are compared with
the result only once. `watches.py` calls this module, on the event loop only.
"""

import asyncio
from collections.abc import AsyncIterator, Callable, Hashable, Iterator
from contextlib import asynccontextmanager

from msgspec import Struct

from rostra.runtime.concurrency.slices import SLICE_ROWS, work_queue
from rostra.wire.errors import BadRequest
from rostra.wire.reads.resume import MARK_BYTES, mark_of
from rostra.wire.rpc import CHUNK_BYTES, DONE, END, FULL, HIDES, RESUMED, ServedStream, join_rows
from rostra.wire.transport.frames import pack

#: Lanes of the `WorkQueue`: the first slice of a read, the rest of its evaluation, and the rest of its response.
SHORT = "short reads"
FILLING = "long evaluations"
LONG = "long responses"
#: The lane of the responses to one-time reads. They take turns, because `rpc/large_reads.py` has admitted them fairly.
READS = "long reads"
#: The lane of large changes to existing watches.
UPDATES = "long updates"
#: The number of long responses sent concurrently on one connection. Further ones wait without holding a chunk.
LONG_AT_ONCE = 4
#: The same for one-time reads, which have their own slots: more than one client of an agent can take.
READS_AT_ONCE = 8
#: The limit on the bytes of all pending offers. A request over the limit gets a full response. An offer takes ten times
#: its size while it is compared.
OFFERED_BYTES_MAX = 128 << 20
#: The same limit per node.
OFFERED_BYTES_OF_A_NODE_MAX = 4 << 20
#: The lifetime of the cache of encoded rows.
PACKED_S = 30.0
#: The size of that cache.
PACKED_BYTES_MAX = 16 << 20
#: The size in bytes of the cache of responses to resume offers. It also expires after PACKED_S.
COMPARED_BYTES_MAX = 8 << 20
_MARKS_AT_ONCE = 1000

COUNTS = (
    *("watch_full_answers", "watch_resumes", "watch_deltas_sent"),
    *("watch_bytes_full", "watch_bytes_resumed", "watch_bytes_deltas"),
)


class Offer:
    """A resume offer: the fingerprints ("marks") of the rows that an agent already has (`wire/reads/resume.py`).

    Its bytes count against the limits on pending offers until the object is freed.
    """

    __slots__ = ("_answers", "_node", "marks")

    def __init__(self, answers: Answers, marks: bytes, node: str) -> None:
        self._answers = answers
        self.marks = marks
        self._node = node
        answers.count_offered(node, len(marks))

    def __del__(self) -> None:
        self._answers.count_offered(self._node, -len(self.marks))


class Answer(Struct):
    """The data for one response: a query's rows at one index, and the requester's ACL filter.

    `is_shared` means that the watch has other subscribers, so the encoded rows are worth caching. `edition` is a cache
    key: two responses with an equal `edition` have the same rows, index and permissions.
    """

    rows: dict[object, object]
    index: int
    hashes: tuple[int, ...]
    visible: Callable[[object, object], bool] | None
    offer: Offer | None
    once: bool
    is_shared: bool
    edition: Hashable
    hides: bool = False  # another datacenter has already filtered the rows, and hid some


class Answers:
    """Sends the initial results of watches and large reads in slices, and caches their encoded rows."""

    def __init__(self) -> None:
        self.counts = dict.fromkeys(COUNTS, 0)
        self.queue = work_queue()
        self.offered_bytes = 0
        self.offered_by: dict[str, int] = {}  # bytes, by the key of a node
        self.under_way = 0
        # (connection, once) -> (its slots for long responses, one item for each response that holds or awaits a slot)
        self._slots: dict[object, tuple[asyncio.Semaphore, list[None]]] = {}
        #: id(row) -> (key, row, the encoded pair, its fingerprint)
        self._packed: dict[int, tuple[object, object, bytes, bytes]] = {}
        self._packed_bytes = 0
        #: (edition, the marks of an offer) -> the (flags, chunk) pairs of the response
        self._compared: dict[tuple[Hashable, bytes], list[tuple[int, bytes]]] = {}
        self._compared_bytes = 0
        self._is_expiry_scheduled = False

    def offered(self, marks: object, node: str) -> Offer | None:
        """Return an `Offer` for `marks`, the fingerprints of the rows that a resuming agent already has. Raises
        BadRequest.

        Return None if `marks` is None, or if pending offers already use too much memory. The agent then gets all rows.
        """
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
        """Send the whole response as fast as the receiver accepts it, unless the stream ends first."""
        marks = answer.offer.marks if answer.offer is not None and answer.is_shared else b""
        chunks = self._cached_chunks(answer, marks) if len(marks) > SLICE_ROWS * MARK_BYTES else self._chunks(answer)
        self.under_way += 1
        try:
            await self.queue.turn(SHORT)
            if self._send_next(stream, answer, chunks):
                return
            async with self._slot(stream.served, answer.once):
                ticket = next(self.queue.tickets)
                while await stream.more():
                    await (self.queue.turn(READS) if answer.once else self.queue.turn(LONG, ticket))
                    if self._send_next(stream, answer, chunks):
                        return
        finally:
            self.under_way -= 1

    @asynccontextmanager
    async def _slot(self, connection: object, once: bool) -> AsyncIterator[None]:
        key = connection, once
        slots, users = self._slots.setdefault(key, (asyncio.Semaphore(READS_AT_ONCE if once else LONG_AT_ONCE), []))
        users.append(None)
        try:
            async with slots:
                yield
        finally:
            users.pop()
            if not users:
                del self._slots[key]

    def _send_next(self, stream: ServedStream, answer: Answer, chunks: Iterator[tuple[int, bytes]]) -> bool:
        """Send one slice of the response. Return whether it was the last."""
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

    def _cached_chunks(self, answer: Answer, marks: bytes) -> Iterator[tuple[int, bytes]]:
        """Yield the same chunks as `_chunks`, but cache the response if it is small.

        `marks` are the fingerprints of the rows that the agent already has. Other agents that send the same
        fingerprints get the cached response. This matters when a server fails, because its agents all resume their
        watches at another server with identical fingerprints. Without the cache, N agents that each watch N nodes would
        cost N² row comparisons.
        """
        key = (answer.edition, marks)
        chunks = self._chunks(answer)
        made: list[tuple[int, bytes]] = []
        made_bytes = 0
        while made_bytes or key not in self._compared:  # another requester may finish first
            flags, chunk = next(chunks)
            made_bytes += len(chunk)
            if chunk and made_bytes <= CHUNK_BYTES:
                made.append((flags, chunk))
                if flags & DONE:
                    self._cache_response(key, made, len(marks) + made_bytes)
            yield flags, chunk
        yield from self._compared[key]

    def _chunks(self, answer: Answer) -> Iterator[tuple[int, bytes]]:
        """Encode a response in small steps, and yield (flags, chunk) after each step.

        The chunk is empty if there is nothing to send yet.
        """
        marks = answer.offer.marks if answer.offer is not None else b""
        unmatched: dict[bytes, int] = {}
        for place, at in enumerate(range(0, len(marks), MARK_BYTES)):
            unmatched[marks[at : at + MARK_BYTES]] = place
            # Keep the first slice small: a long response holds its memory while it waits for a slot.
            if place % _MARKS_AT_ONCE == SLICE_ROWS:
                yield 0, b""
        flags = FULL | (RESUMED if answer.offer is not None else 0)
        hides = HIDES if answer.hides else 0
        visible = answer.visible
        known = self._packed.get
        part: list[bytes] = []
        looked_at = packed_bytes = 0
        for key, row in answer.rows.items():
            if looked_at >= SLICE_ROWS or packed_bytes >= CHUNK_BYTES:
                yield flags, join_rows(flags, answer.index, answer.hashes, part, ()) if part else b""
                flags = 0 if part else flags
                part = []
                looked_at = 0
                packed_bytes = 0
            looked_at += 1
            if visible is not None and not visible(key, row):
                hides = HIDES
                continue
            kept = known(id(row))
            if kept is not None and kept[0] == key:
                _, _, packed, mark = kept
            else:
                packed = pack((key, row))
                mark = mark_of(packed) if unmatched or answer.is_shared else b""
                if answer.is_shared and kept is None:
                    self._cache_row(key, row, packed, mark)
            packed_bytes += len(packed)
            if unmatched.pop(mark, None) is None:
                part.append(packed)
        flags |= DONE | hides | (END if answer.once else 0)
        yield flags, join_rows(flags, answer.index, answer.hashes, part, list(unmatched.values()))

    def _cache_row(self, key: object, row: object, packed: bytes, mark: bytes) -> None:
        if self._packed_bytes + len(packed) <= PACKED_BYTES_MAX:
            self._schedule_expiry()
            self._packed[id(row)] = key, row, packed, mark
            self._packed_bytes += len(packed) + 250

    def _cache_response(self, key: tuple[Hashable, bytes], chunks: list[tuple[int, bytes]], size_bytes: int) -> None:
        if self._compared_bytes + size_bytes > COMPARED_BYTES_MAX:  # by then, most entries are of outdated editions
            self._compared.clear()
            self._compared_bytes = 0
        self._schedule_expiry()
        self._compared[key] = chunks
        self._compared_bytes += size_bytes + 100 * len(chunks)

    def _schedule_expiry(self) -> None:
        if not self._is_expiry_scheduled:
            self._is_expiry_scheduled = True
            asyncio.get_running_loop().call_later(PACKED_S, self._clear_caches)

    def _clear_caches(self) -> None:
        self._packed.clear()
        self._compared.clear()
        self._packed_bytes = self._compared_bytes = 0
        self._is_expiry_scheduled = False
