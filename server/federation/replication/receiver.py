"""The follower's end of one replication stream: it turns the primary's messages into validated batches."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, NamedTuple

import msgpack

from rostra.server.federation.replication.protocol import (
    BATCH_BYTES_MAX,
    CHUNK_BYTES,
    ROW_BYTES_MAX,
    ROWS_MAX,
    SILENCE_S,
    Buckets,
    Changes,
    Stopped,
)
from rostra.server.federation.replication.validation import NUMBER_MAX, validated
from rostra.server.leader.slices import in_slices
from rostra.server.state.primary import PrimaryRow
from rostra.server.state.tables import Tables
from rostra.wire.errors import NoLeader
from rostra.wire.rpc import ByteStream

#: Larger messages are validated in a thread, because parsing rules and entries is slow.
INLINE_BYTES_MAX = 2048
_ID_CHARS_MAX = 64


class Batch(NamedTuple):
    """The changes that lead to the primary's state at `index`. `request` is the newest request that it satisfies."""

    changes: Changes
    primary_index: int
    request: int


class Receiver:
    """Reads one stream. Its methods raise Stopped for invalid data, and RostraError if the stream ends."""

    def __init__(self, datacenter: str, stream: ByteStream, tables: Callable[[], Tables]) -> None:
        self._stream, self._tables = stream, tables
        self._unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=ROW_BYTES_MAX + 2 * CHUNK_BYTES)
        self._level = self._index = 0
        #: What the other site says of itself. Complete once `first_batch` has returned.
        self.primary = PrimaryRow(datacenter)

    async def first_batch(self, own: Buckets) -> Batch:
        """Return the differences between the primary's rows and `own`, whose digests opened the stream."""
        match await self._message():
            case ("hello", str(federation_id), int(epoch), int(level), bytes(differing), *_) if (
                0 < len(federation_id) <= _ID_CHARS_MAX
                and federation_id.isprintable()
                and type(epoch) is int
                and 0 < epoch <= NUMBER_MAX
                and len(differing) == len(own.rows)
            ):
                self.primary, self._level = PrimaryRow(self.primary.datacenter, federation_id, epoch), level
            case _:
                raise self._malformed("its first message is not a valid hello")
        batch = await self.next_batch()
        async for part in in_slices(own.rows_in(differing)):
            for name, key, _ in part:
                batch.changes.setdefault((name, key), None)
        return batch

    async def next_batch(self) -> Batch:
        changes: Changes = {}
        size = 0
        while True:
            match await self._message():
                case ("rows", bytes(chunk)) if 0 < len(chunk) <= ROW_BYTES_MAX:
                    size += len(chunk)
                    if size > BATCH_BYTES_MAX or len(changes) > ROWS_MAX:
                        raise self._malformed(f"a batch has more than {ROWS_MAX} rows or {BATCH_BYTES_MAX} bytes")
                    arguments = chunk, self._tables().level, self._level
                    is_small = size <= INLINE_BYTES_MAX
                    found = validated(*arguments) if is_small else await asyncio.to_thread(validated, *arguments)
                    changes.update(((name, key), row) for name, key, row in found)
                case ("end", int(index), int(request), *_) if type(index) is int and 0 < index <= NUMBER_MAX:
                    if index < self._index:
                        raise self._malformed(f"index {index} follows index {self._index}")
                    self._index = index
                    return Batch(changes, index, request)
                case _:
                    raise self._malformed("a message is unknown or invalid")

    async def _message(self) -> Any:
        while True:
            try:
                return self._unpacker.unpack()
            except msgpack.OutOfData:
                pass
            except Exception:  # the library raises a dozen types for bad input
                raise self._malformed("a message is not valid msgpack") from None
            try:
                async with asyncio.timeout(SILENCE_S):
                    data = await self._stream.next()
            except TimeoutError:
                raise NoLeader(f"{self.primary.datacenter} has sent nothing for {SILENCE_S:g} s") from None
            if data is None:
                raise NoLeader(f"{self.primary.datacenter} has ended the stream")
            try:
                self._unpacker.feed(data)
            except (msgpack.BufferFull, TypeError):
                raise self._malformed("a message is too large, or not bytes") from None

    def _malformed(self, reason: str) -> Stopped:
        return Stopped(
            f"{self.primary.datacenter} sent a malformed replication stream ({reason}); if it runs a newer version,"
            " upgrade this datacenter"
        )
