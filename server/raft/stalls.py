"""Notices when this process stood still, and when the disk under its log does.

After a pause nobody is judged silent before what arrived meanwhile has been read. A leader counts itself only with what
its disk has: while that hangs, another server should lead.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from rostra.runtime import log as logging
from rostra.server.raft.journal import Journal

log = logging.get("raft")

#: A disk that has ended no write for this long hangs. (One that stalls for some 100 ms is only slow.)
HUNG_DISK_S = 3.0


class StallDetector:
    """A process whose turns are `pause_s` apart stood still; `on_pause()` is told of it first."""

    def __init__(self, journal: Journal, pause_s: float, on_pause: Callable[[], None]) -> None:
        self._journal, self._pause_s, self._on_pause = journal, pause_s, on_pause
        self._loop = asyncio.get_running_loop()
        self._stood_still = self._disk_hangs = False
        self._disk_lsn = 0  # what the disk has done last, and when that was noticed
        self._looked_s = self._disk_moved_s = self._loop.time()
        self.pauses = 0

    def was_paused(self) -> bool:
        """Whether this process stood still since the last call.

        Never twice on end: where every turn of the loop takes so long, its work has to be done all the same.
        """
        now = self._loop.time()
        since_s, self._looked_s = now - self._looked_s, now
        self._stood_still = since_s >= self._pause_s and not self._stood_still
        if self._stood_still:
            self.pauses += 1
            self._on_pause()
            self._disk_moved_s += since_s  # the disk had no chance to say so
        return self._stood_still

    def disk_hangs(self, *, others_vote: bool) -> bool:
        """`others_vote`: another server can lead meanwhile."""
        journal, now = self._journal, self._loop.time()
        still_s = now - self._disk_moved_s
        if journal.is_durable or journal.durable_lsn != self._disk_lsn:
            self._disk_lsn, self._disk_moved_s = journal.durable_lsn, now
            if self._disk_hangs:
                log.warn("the Raft log's disk responds again", seconds=round(still_s, 1))
            self._disk_hangs = False
        elif still_s > HUNG_DISK_S and not self._disk_hangs:
            meanwhile = " and leaves leadership to the others" if others_vote else ""
            log.err(
                f"the Raft log's disk is stalled: until it responds, this server acknowledges nothing{meanwhile}",
                seconds=round(still_s, 1),
            )
            self._disk_hangs = True
        return self._disk_hangs
