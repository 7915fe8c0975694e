"""Buffers lines of the process log for a reader that streams them.

The reader is an HTTP client, or an agent that reads the log of its server process. Logging never waits for a slow
reader. The reader loses lines instead, and is told how many.
"""

import asyncio
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from rostra.runtime.observability import log as logging
from rostra.wire.errors import Conflict

log = logging.get("log")

LINES_MAX = 1024
BYTES_MAX = 1 << 20
#: Maximum number of subscribers, because each adds work to every line.
SUBSCRIBERS_MAX = 8


class LogLines:
    """The lines that are logged but not yet read."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[bytes] = deque()
        self._waiting_bytes = self._lost = 0
        self._came = asyncio.Event()

    def add(self, lines: bytes) -> None:
        """Add one or more lines, each with its newline. Safe on any thread."""
        if len(self._waiting) >= LINES_MAX or self._waiting_bytes > BYTES_MAX:
            self._lost += 1
            return
        self._waiting_bytes += len(lines)
        self._waiting.append(lines)
        if len(self._waiting) == 1:
            with suppress(RuntimeError):  # the loop has ended meanwhile
                self._loop.call_soon_threadsafe(self._came.set)

    async def take(self) -> bytes:
        """Wait for at least one line, and return all buffered lines."""
        while not self._waiting:
            self._came.clear()
            if not self._waiting:  # a thread may have added one in between
                await self._came.wait()
        taken = b"".join([self._waiting.popleft() for _ in range(len(self._waiting))])
        self._waiting_bytes = 0  # may miss a line that a thread adds concurrently
        lost, self._lost = self._lost, 0
        if lost:  # the subscriber reads this line, too
            log.warn("a log reader was too slow; lines were dropped", lines=lost)
        return taken


@contextmanager
def follow_log(level: str, *, as_json: bool) -> Iterator[LogLines]:
    """Yield a buffer that receives this process's log lines at `level` or above during the `with` block.

    Raises ValueError for an invalid level, and Conflict if the log already has SUBSCRIBERS_MAX readers.
    """
    if logging.subscribers() >= SUBSCRIBERS_MAX:
        raise Conflict(f"the log already has {SUBSCRIBERS_MAX} readers: stop one of them first")
    lines = LogLines()
    leave = logging.follow(
        lambda line: lines.add(f"{line}\n".encode("utf-8", "backslashreplace")), level, as_json=as_json
    )
    try:
        yield lines
    finally:
        leave()
