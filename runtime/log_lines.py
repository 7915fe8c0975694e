"""The lines of a log on their way to somebody who follows it, over HTTP or from a core to its agent.

A reader that is slower than the log loses lines, and the log says how many: nothing waits for it.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from rostra.runtime import log as logging
from rostra.wire.errors import Conflict

log = logging.get("log")

LINES_MAX, BYTES_MAX = 1024, 1 << 20
#: Who follows the log of a process: each costs it something for every line.
FOLLOWERS_MAX = 8


class LogLines:
    """What has come and was not taken yet."""

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: deque[bytes] = deque()
        self._waiting_bytes = self._lost = 0
        self._came = asyncio.Event()

    def add(self, lines: bytes) -> None:
        """On any thread. One or more lines, each with its newline."""
        if len(self._waiting) >= LINES_MAX or self._waiting_bytes > BYTES_MAX:
            self._lost += 1
            return
        self._waiting_bytes += len(lines)
        self._waiting.append(lines)
        if len(self._waiting) == 1:
            with suppress(RuntimeError):  # the loop has ended meanwhile
                self._loop.call_soon_threadsafe(self._came.set)

    async def take(self) -> bytes:
        """All that have come, at least one."""
        while not self._waiting:
            self._came.clear()
            if not self._waiting:  # a thread may have added one in between
                await self._came.wait()
        taken = b"".join([self._waiting.popleft() for _ in range(len(self._waiting))])
        self._waiting_bytes = 0  # a line that a thread adds just now may not count
        lost, self._lost = self._lost, 0
        if lost:  # who follows reads this line, too
            log.warn("a log reader was too slow; lines were dropped", lines=lost)
        return taken


@contextmanager
def follow_log(level: str, *, as_json: bool) -> Iterator[LogLines]:
    """The lines of this process from now on. Raises ValueError for the level, and Conflict where too many follow."""
    if logging.followers() >= FOLLOWERS_MAX:
        raise Conflict(f"the log already has {FOLLOWERS_MAX} readers: stop one of them first")
    lines = LogLines()
    leave = logging.follow(
        lambda line: lines.add(f"{line}\n".encode("utf-8", "backslashreplace")), level, as_json=as_json
    )
    try:
        yield lines
    finally:
        leave()
