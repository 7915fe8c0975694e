"""Client for the admin API of this host's Envoys. Each has its admin socket in its own directory under `envoy/`."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlencode

from rostra.wire.errors import Timeout
from rostra.wire.scheduler import get_scheduler

ADS_SOCKET, ADMIN_SOCKET = "ads.sock", "admin.sock"
ANSWER_S, ANSWER_BYTES_MAX = 5.0, 32 << 20
#: Responses are read in pieces, because copying megabytes at once would block the event loop.
_PIECE_BYTES = 128 << 10


@contextmanager
def short_path(path: Path) -> Iterator[str]:
    """Yield a short alias of `path`, because a Unix socket path is limited to 107 bytes. Raises OSError."""
    directory = os.open(path.parent, os.O_PATH | os.O_DIRECTORY)
    try:
        yield f"/proc/self/fd/{directory}/{path.name}"
    finally:
        os.close(directory)


async def ask_admin(directory: Path, page: str, method: str = "GET", **query: str) -> bytes:
    """Send a request to the admin API of the Envoy that runs in `directory`, and return the response body.

    Raises Timeout for every failure, including a status other than 200. The error's message gives the cause.
    """
    try:
        async with asyncio.timeout(ANSWER_S):
            with short_path(directory / ADMIN_SOCKET) as path:
                reader, writer = await asyncio.open_unix_connection(path, limit=_PIECE_BYTES)
            try:
                target = f"/{page}?{urlencode(query)}"
                writer.write(f"{method} {target} HTTP/1.1\r\nHost: envoy\r\nContent-Length: 0\r\n\r\n".encode())
                return await _body(reader)
            finally:
                writer.close()
    except (OSError, EOFError, ValueError, asyncio.LimitOverrunError) as error:
        raise Timeout(f"Envoy does not answer at its admin socket: {error or 'no answer in time'}") from None


async def _body(reader: asyncio.StreamReader) -> bytes:
    head, pieces, total = await reader.readuntil(b"\r\n\r\n"), [], 0
    if not head.startswith(b"HTTP/1.1 200"):
        raise ValueError(head.partition(b"\r")[0][:64].decode())
    while b"transfer-encoding: chunked" in head and (size := int(await reader.readline(), 16)):
        if (total := total + size) > ANSWER_BYTES_MAX:
            raise ValueError("the answer is too large")
        for left in range(size, 0, -_PIECE_BYTES):
            pieces.append(await reader.readexactly(min(left, _PIECE_BYTES)))
        await reader.readexactly(2)
        # The reader returns at once while it has bytes, and a chunk may have only one.
        await get_scheduler().wait_turn()
    return await asyncio.to_thread(b"".join, pieces)
