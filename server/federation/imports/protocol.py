"""The messages of a stream of imports, and the quota of a link.

The importer opens a byte stream with `("import", quota)`. Both directions carry msgpack arrays. The importer sends:

    ["have", digests]           the digests of rows that it has stored
    ["want", added, removed]    changes to the lower-case names of the wanted services
    ["start"]                   once, after all "have" messages

The exporter then sends batches, and an empty one every HEARTBEAT_S:

    ["rows", [[part, name, key, key, data or nil], ...]]   changed rows, or none as a sign of life; nil deletes
    ["drop", digests]                                       in the first batch: the importer's rows that are obsolete
    ["end", withheld]                                       the number of services that do not fit into the quota

The first batch omits the rows that the importer has, so a reconnect sends only differences.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from hashlib import blake2b
from typing import Any, NamedTuple, TypeVar

import msgpack

from rostra.server.state.imported import Place
from rostra.wire.errors import BadRequest, NoLeader
from rostra.wire.frames import pack
from rostra.wire.rpc import CHUNK_BYTES

T = TypeVar("T")

VERB = "import"
HEARTBEAT_S = 2.0
#: A stream is given up if an expected message does not arrive within this time.
SILENCE_S = 15.0
#: The size at which a "rows" message or a command is full. A larger row is sent alone.
CHUNK_ROWS, CHUNK_DATA_BYTES = 128, 48 << 10
ROW_BYTES_MAX = 128 << 10
#: The limit of a service's name, and of each part of a row's key.
NAME_CHARS_MAX = 256
_MESSAGE_BYTES_MAX = ROW_BYTES_MAX + CHUNK_ROWS * 16 * NAME_CHARS_MAX
_DIGESTS_AT_ONCE = 4096


class Quota(NamedTuple):
    """The limits of one link's imports. `rows` counts instances, mesh endpoints, gateways and entries."""

    services: int = 4096
    rows: int = 50_000
    size_bytes: int = 32 << 20

    def __str__(self) -> str:
        return f"{self.services} services, {self.rows} instances and entries, and {self.size_bytes / (1 << 20):g} MiB"


def digest_of(place: Place, data: bytes) -> int:
    return int.from_bytes(blake2b(pack(place) + data, digest_size=8).digest(), "big", signed=True)


def digest_messages(kind: str, digests: Sequence[int]) -> Iterator[bytes]:
    """Encode digests as messages of the kind "have" or "drop", each of which fits into one chunk of a stream."""
    for at in range(0, len(digests), _DIGESTS_AT_ONCE):
        part = digests[at : at + _DIGESTS_AT_ONCE]
        yield pack((kind, struct.pack(f">{len(part)}q", *part)))


def digests_in(data: bytes) -> tuple[int, ...]:
    """Decode the digests of a message. Raises BadRequest."""
    if not 0 < len(data) <= 8 * _DIGESTS_AT_ONCE or len(data) % 8:
        raise BadRequest("a list of digests is malformed")
    return struct.unpack(f">{len(data) // 8}q", data)


def in_chunks(items: Iterable[T], size_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Split items into lists of at most CHUNK_ROWS items and, unless a single one is larger, CHUNK_DATA_BYTES."""
    chunk: list[T] = []
    size = 0
    for item in items:
        if chunk and (len(chunk) >= CHUNK_ROWS or size + size_of(item) > CHUNK_DATA_BYTES):
            yield chunk
            chunk, size = [], 0
        chunk.append(item)
        size += size_of(item)
    if chunk:
        yield chunk


class Messages:
    """Reads the messages of one direction of a stream. `read` returns the next chunk of bytes, or None at the end."""

    def __init__(self, read: Callable[[], Awaitable[bytes | None]]) -> None:
        self._read = read
        self._unpacker = msgpack.Unpacker(
            use_list=False, max_buffer_size=_MESSAGE_BYTES_MAX + CHUNK_BYTES, max_array_len=1024, max_map_len=0
        )
        self.received_bytes = 0
        self._complete_bytes = 0  # the size of all complete messages

    async def next(self, timeout_s: float | None = SILENCE_S) -> Any:
        """Return the next message. Raises BadRequest for malformed bytes, and NoLeader if the stream ends or stalls."""
        await asyncio.sleep(0)  # one chunk can have thousands of messages
        while True:
            try:
                message = self._unpacker.unpack()
            except msgpack.OutOfData:
                pass
            except Exception:  # the library raises a dozen types for bad input
                raise BadRequest("a message is not valid msgpack") from None
            else:
                self._complete_bytes = self._unpacker.tell()
                return message
            if self.received_bytes - self._complete_bytes > _MESSAGE_BYTES_MAX:
                raise BadRequest(f"a message has more than {_MESSAGE_BYTES_MAX} bytes")
            try:
                async with asyncio.timeout(timeout_s):
                    data = await self._read()
            except TimeoutError:
                raise NoLeader(f"nothing was received for {timeout_s:g} s") from None
            if data is None:
                raise NoLeader("the other site has ended the stream")
            self.received_bytes += len(data)
            try:
                self._unpacker.feed(data)
            except msgpack.BufferFull:
                raise BadRequest(f"a message has more than {_MESSAGE_BYTES_MAX} bytes") from None
