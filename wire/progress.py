"""Lets a request's deadline count from its last progress.

A server can send no row of a large result before it has evaluated all of them. Meanwhile it sends *progress chunks*,
which have no flags and no rows. The receiver's timeout applies to each chunk, not to the whole read.

Writes and read barriers wait for any large write before them. A server reports its progress in its replies to pings.
"""

import asyncio
from collections.abc import Callable
from typing import Any

from rostra.wire.rpc import Chunk, ServedStream, Stream, pack_rows

PROGRESS_EVERY_S = 1.0
#: For this long, a large write excuses a server that is not current. Agents and links then look for a better one.
LARGE_WRITE_GRACE_S = 4.0
#: After this long, only rows count as progress.
PREPARE_S_MAX = 120.0

_CHUNK = pack_rows(0, 0, (), (), ())


class Progress:
    """Sends progress chunks on the stream of a read, while `is_progressing()` is true, until it is closed."""

    __slots__ = ("_timer",)

    def __init__(self, stream: ServedStream, is_progressing: Callable[[], bool] = lambda: True) -> None:
        self._schedule(stream, is_progressing, PREPARE_S_MAX)

    def close(self) -> None:
        self._timer.cancel()

    def _schedule(self, stream: ServedStream, is_progressing: Callable[[], bool], left_s: float) -> None:
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(PROGRESS_EVERY_S, self._send, stream, is_progressing, left_s - PROGRESS_EVERY_S)

    def _send(self, stream: ServedStream, is_progressing: Callable[[], bool], left_s: float) -> None:
        if stream.credit > 0 and is_progressing():
            stream.send(_CHUNK)
        if left_s > 0 and not stream.cancelled:
            self._schedule(stream, is_progressing, left_s)


def postponed(deadline: float, until: float) -> float:
    """Return a deadline that progress has moved to `until`, but by at most `PREPARE_S_MAX`."""
    return min(max(deadline, until), deadline + PREPARE_S_MAX)


async def next_chunk(stream: Stream, silent_s: float) -> Any:
    """Return `stream.next()`, but skip progress chunks. Raises TimeoutError if nothing arrives for `silent_s`."""
    while True:
        async with asyncio.timeout(silent_s):
            chunk = await stream.next()
        if type(chunk) is not Chunk or chunk.flags != 0 or chunk.rows != () or chunk.removed != ():
            return chunk
