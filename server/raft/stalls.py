"""Detects pauses of this process, and a stalled disk.

After a pause, the peers' messages are still unread, so the server reads them before it treats any peer as silent. A
leader with a stalled disk cannot commit, because entries must be durable on the leader first. So it should step down
and let another server lead.
"""

import asyncio
from collections.abc import Callable

from rostra.runtime.observability import log as logging
from rostra.server.raft.persistence.journal import Journal

log = logging.get("raft")

#: A disk that completes no write for this long is stalled. A few hundred milliseconds only mean that it is slow.
HUNG_DISK_S = 3.0


class StallDetector:
    """Detects process pauses and a stalled disk.

    If `pause_s` seconds or more pass between two calls of `was_paused`, the process was paused, and `on_pause()` is
    called.
    """

    def __init__(self, journal: Journal, pause_s: float, on_pause: Callable[[], None]) -> None:
        self._journal = journal
        self._pause_s = pause_s
        self._on_pause = on_pause
        self._loop = asyncio.get_running_loop()
        self._stood_still = self._disk_hangs = False
        self._disk_lsn = 0  # the last durable record that was seen
        self._looked_s = self._disk_moved_s = self._loop.time()
        self.pauses = 0

    def was_paused(self) -> bool:
        """Return whether this process was paused since the last call.

        The caller skips its Raft processing after a pause. So the result is never True twice in a row, or an overloaded
        server would make no progress.
        """
        now = self._loop.time()
        since_s = now - self._looked_s
        self._looked_s = now
        self._stood_still = since_s >= self._pause_s and not self._stood_still
        if self._stood_still:
            self.pauses += 1
            self._on_pause()
            self._disk_moved_s += since_s  # the disk could not report progress meanwhile
        return self._stood_still

    def disk_hangs(self, *, others_vote: bool) -> bool:
        """Return whether the disk is stalled, and write to the process log when a stall begins or ends.

        `others_vote` is True if the cluster has other voters; it only affects the message.
        """
        journal = self._journal
        now = self._loop.time()
        still_s = now - self._disk_moved_s
        if journal.is_durable or journal.durable_lsn != self._disk_lsn:
            self._disk_lsn = journal.durable_lsn
            self._disk_moved_s = now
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
