"""Writes and syncs the journal's segment files. The calls run one at a time on the journal's worker thread.

File space is filled with zeros before it is used, so that fdatasync need not write a new file size or other metadata.
"""

from __future__ import annotations

import threading
import time
from collections.abc import Callable

from rostra.server.raft.persistence.disk import Disk, File
from rostra.server.raft.persistence.journal_format import Header, segment_name


class SegmentWriter:
    """Writes to the journal's current segment file."""

    def __init__(self, disk: Disk, file: File, number: int, segment_bytes: int, allocate_bytes: int) -> None:
        self._disk = disk
        self._file = file
        self.name = segment_name(number)
        self._segment_bytes = segment_bytes
        self._allocate_bytes = min(segment_bytes, allocate_bytes)
        self._allocated = file.size

    @staticmethod
    def create(disk: Disk, header: Header, beginning: bytes, segment_bytes: int, allocate_bytes: int) -> SegmentWriter:
        """Create a segment atomically, and return its writer."""
        data = (header.encode() + beginning).ljust(min(segment_bytes, allocate_bytes), b"\0")
        file = disk.create(segment_name(header.number), data)
        return SegmentWriter(disk, file, header.number, segment_bytes, allocate_bytes)

    def write(self, offset: int, data: bytes) -> None:
        """Write and sync `data`. After an OSError the content of the file is unknown, and no retry is allowed."""
        file = self._file
        step = self._allocate_bytes
        file.write(offset, data)
        end = offset + len(data)
        if end > self._allocated - step // 2 and self._allocated < self._segment_bytes:
            start = max(end, self._allocated)
            file.write(start, bytes(step))
            self._allocated = start + step
        file.sync()

    def next(self, header: Header, beginning: bytes) -> None:
        """Create the next segment file and write to it from now on. The current segment must already be durable."""
        self.name = segment_name(header.number)
        new = self.create(self._disk, header, beginning, self._segment_bytes, self._allocate_bytes)
        self._file.close()
        self._file = new._file
        self._allocated = new._allocated

    def close(self) -> None:
        self._file.close()


class DiskJob:
    """A disk operation that runs exactly once: on the worker thread, or in `Journal.close` if that comes first."""

    def __init__(self, work: Callable[[], None]) -> None:
        self._work = work
        self._lock = threading.Lock()
        self._is_done = False
        self._error: Exception | None = None
        self._seconds = 0.0

    def run(self) -> float:
        """Run the disk operation unless it has already run, and return its duration in seconds. Re-raises its
        exception.
        """
        with self._lock:
            if not self._is_done:
                started = time.perf_counter()
                try:
                    self._work()
                except Exception as e:  # after any error, the content of the disk is unknown
                    self._error = e
                self._is_done = True
                self._seconds = time.perf_counter() - started
        if self._error is not None:
            raise self._error
        return self._seconds
