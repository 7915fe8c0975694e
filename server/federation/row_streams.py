"""Sends, relays and reads the byte streams on which replication and imports copy rows between sites."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any

import msgpack

from rostra.runtime.concurrency.slices import ESSENTIAL, next_slice
from rostra.runtime.concurrency.tasks import on_failure
from rostra.server.node.forwarding import Spawn
from rostra.wire.errors import NoLeader, RostraError
from rostra.wire.rpc import CHUNK_BYTES, ByteStream, ServedBytes
from rostra.wire.transport.frames import pack

Read = Callable[[], Awaitable[bytes | None]]


def in_chunks[T](items: Iterable[T], size_of: Callable[[T], int], count_max: int, bytes_max: int) -> Iterator[list[T]]:
    """Split items into lists of at most `count_max` items and, unless a single one is larger, `bytes_max`."""
    chunk: list[T] = []
    size = 0
    for item in items:
        if chunk and (len(chunk) >= count_max or size + size_of(item) > bytes_max):
            yield chunk
            chunk = []
            size = 0
        chunk.append(item)
        size += size_of(item)
    if chunk:
        yield chunk


async def send_batch(stream: ServedBytes, chunks: Iterable[object], end: bytes) -> None:
    """Send a batch. Its last rows and its end go together, so that a small batch is one frame."""
    last = b""
    for chunk in chunks:
        if last:
            await stream.send_bytes(last)
            await next_slice(ESSENTIAL)
        last = pack(("rows", chunk))
    await stream.send_bytes(last + end)


async def relay(near: ServedBytes, far: ByteStream, spawn: Spawn) -> None:
    """Copy bytes in both directions between the leader's stream and one to another site, until the latter ends."""
    upload = on_failure(spawn(_relay_upload(near, far)), far.close)
    try:
        while (data := await far.next()) is not None:
            await near.send_bytes(data)
    finally:
        upload.cancel()
        far.close()


async def _relay_upload(near: ServedBytes, far: ByteStream) -> None:
    with suppress(RostraError):  # the leader has closed the stream
        while (data := await near.taken.next()) is not None and await far.send(data):
            pass


class Messages:
    """Reads the msgpack messages of one direction of a stream. `read` returns its next chunk, or None at the end.

    `malformed` makes the error for invalid bytes. `limits` are further options of the unpacker.
    """

    def __init__(
        self, sender: str, read: Read, bytes_max: int, malformed: Callable[[str], Exception], **limits: int
    ) -> None:
        self._sender = sender
        self._read = read
        self._bytes_max = bytes_max
        self._malformed = malformed
        self._unpacker = msgpack.Unpacker(use_list=False, max_buffer_size=bytes_max + CHUNK_BYTES, **limits)
        self.received_bytes = 0
        self._complete_bytes = 0  # the size of all complete messages

    async def next(self, timeout_s: float | None) -> Any:
        """Return the next message. Raises NoLeader if the stream ends or stalls."""
        await next_slice(ESSENTIAL)  # one chunk can have thousands of messages
        while True:
            try:
                message = self._unpacker.unpack()
            except msgpack.OutOfData:
                pass
            except Exception:  # the library raises a dozen types for bad input
                raise self._malformed("a message is not valid msgpack") from None
            else:
                self._complete_bytes = self._unpacker.tell()
                return message
            if self.received_bytes - self._complete_bytes > self._bytes_max:
                raise self._malformed(f"a message has more than {self._bytes_max} bytes")
            try:
                async with asyncio.timeout(timeout_s):
                    data = await self._read()
            except TimeoutError:
                raise NoLeader(f"{self._sender} has sent nothing for {timeout_s:g} s") from None
            if data is None:
                raise NoLeader(f"{self._sender} has ended the stream")
            try:
                self._unpacker.feed(data)
            except msgpack.BufferFull, TypeError:
                raise self._malformed("a message is too large, or not bytes") from None
            self.received_bytes += len(data)
