"""Opens and closes the journal (the Raft log on disk) in a worker thread, and reports how far the journal is
durable.
"""

import asyncio
from collections.abc import Callable
from functools import partial
from pathlib import Path

from rostra.runtime.observability import log as logging
from rostra.server.raft.persistence.disk import DirectoryDisk, Disk, delete
from rostra.server.raft.persistence.journal import Journal
from rostra.server.raft.persistence.journal_format import Position

log = logging.get("raft")

#: Minimum interval between reports of the durable position.
POSITION_EVERY_S = 5.0


class Storage:
    """The disk and the journal of one server. The arguments are as for `RaftLog` and `DirectoryDisk`.

    Without a directory or a disk, the journal is only in memory. The simulator's disk is used without threads.
    """

    def __init__(
        self,
        directory: Path | None,
        disk: Disk | None,
        *,
        sync_inline: bool,
        reached: Position,
        on_position: Callable[[Position], None],
        retire: Callable[[Path], None] = delete,
    ) -> None:
        self._directory = directory
        self.disk = disk
        self._sync_inline = sync_inline
        self._retire = retire
        self._reached = reached
        self._on_reached = on_position
        self._next_s = 0.0
        self._journal: Journal

    async def open(self, *, cluster_id: str, node_id: str, segment_bytes: int) -> Journal:
        loop = asyncio.get_running_loop()
        if self._directory is not None and self.disk is None:
            make = partial(DirectoryDisk, self._directory, inline=self._sync_inline, retire=self._retire)
            self.disk = await loop.run_in_executor(None, make)
        if self.disk is None:
            self._journal = Journal.memory()
            return self._journal
        open_it = partial(
            Journal.open,
            self.disk,
            cluster_id=cluster_id,
            node_id=node_id,
            segment_bytes=segment_bytes,
            reached=self._reached,
        )
        self._journal = open_it() if self._directory is None else await loop.run_in_executor(None, open_it)
        if self._journal.wiped_bytes:
            log.warn(
                "discarded a torn tail of the journal; it held no acknowledged entries", bytes=self._journal.wiped_bytes
            )
        return self._journal

    def report_position(self) -> None:
        """Call `on_position` if the durable end of the journal has moved.

        This method runs on a timer, and reports at most once every `POSITION_EVERY_S` seconds.
        """
        now = asyncio.get_running_loop().time()
        if now >= self._next_s and self._journal.position != self._reached:
            self._reached = self._journal.position
            self._next_s = now + POSITION_EVERY_S
            self._on_reached(self._reached)

    async def close(self) -> None:
        if self._directory is None:
            self._close()
        else:
            await asyncio.get_running_loop().run_in_executor(None, self._close)
        self._on_reached(self._journal.position)

    def _close(self) -> None:
        self._journal.close()
        if self.disk is not None:
            self.disk.close()
