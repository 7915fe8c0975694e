"""The journal: keeps the Raft log, term and vote in memory for pysyncobj, and writes every change to disk as a record.

Records are buffered. `start_sync` writes and syncs all buffered records at once, with at most one sync in flight. Each
record has a log sequence number. To wait for durability, read `lsn` and wait until `durable_lsn` reaches that value. A
failed write or fsync is never retried, because it is unknown which data was lost. The server must stop instead.
"""

import errno
import threading
import time
import zlib
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import overload

from pysyncobj.journal import Journal as SyncObjJournal

from rostra.server.raft.persistence.disk import JOURNAL, Disk, File
from rostra.server.raft.persistence.journal_format import (
    BASE,
    COMMIT,
    COMMIT_STRUCT,
    ENTRY,
    ENTRY_STRUCT,
    FRAME_STRUCT,
    HEADER_BYTES,
    INDEX_STRUCT,
    META,
    META_STRUCT,
    NOTE,
    RECORD_BYTES_MAX,
    RESET,
    RESET_STRUCT,
    SEGMENT_NAME,
    START_POSITION,
    TRUNC_FROM,
    UNCHANGED,
    DamagedJournal,
    Entry,
    Header,
    Position,
    crc_seed,
    encode_frame,
    opening_records,
    segment_name,
)
from rostra.server.raft.persistence.journal_replay import Replay, Segment
from rostra.server.raft.pysyncobj_adapter import NO_OP
from rostra.wire.errors import Internal

#: A segment that has grown past this is closed with the next sync.
SEGMENT_BYTES = 16 << 20
#: Space is zeroed in steps of this size, before less than half of it is left.
ALLOCATE_BYTES = 4 << 20

#: Memory of an entry in addition to its command: the tuple, two integers, the bytes object and the list slot.
ENTRY_OVERHEAD_BYTES = 200


class Journal(SyncObjJournal):  # type: ignore[misc]
    """The Raft log in memory, backed by segment files. Without a disk (`-dev`), every write counts as durable
    at once.
    """

    def __init__(self, disk: Disk | None, writer: SegmentWriter | None, found: Replay, segment_bytes: int) -> None:
        self._disk = disk
        self._writer = writer
        self._header = found.header
        self._entries = found.entries
        self._term = found.term
        self._vote = found.vote
        self._commit = found.commit_index
        if found.entries:
            self._commit = min(found.commit_index, self.last_index)
        self._segments = found.segments or [Segment(1, 0, HEADER_BYTES)]
        self._segment_bytes = segment_bytes
        self.wiped_bytes = found.torn_bytes
        #: Memory that the entries take.
        self.log_bytes = sum(len(entry[0]) + ENTRY_OVERHEAD_BYTES for entry in found.entries)

        self.lsn = 0  # sequence number of the last record
        self.durable_lsn = 0
        self._undurable: deque[tuple[int, int]] = deque()  # (lsn, index) of the entries not yet on disk
        self._forget_lsn = 0  # the last record that may have made an older segment obsolete

        self._buffer: list[bytes] = []  # parts of frames
        self._notes: list[tuple[int, bytes]] = []  # (index, note) of those that wait for the next sync
        self._syncing_notes: list[tuple[int, bytes]] = []
        self._salt = found.header.salt if found.header is not None else 0
        self._tail = self._segments[-1].end  # offset of the next frame
        self._synced = self._tail  # everything below is on disk
        #: Everything up to there is on disk.
        self.position: Position = (self._segments[-1].number, self._tail)
        self.bytes = sum(segment.end for segment in self._segments)  # on disk, in all segments
        self._noted: tuple[int, int] | None = None  # (commit index, end) if the last COMMIT record covers all
        self._jobs: list[DiskJob] = []  # in the lane: a sync, a removal
        self._is_syncing = self._is_removing = False
        self._failed = False
        #: Called on the loop when `durable_lsn` has grown, with the seconds that the write and the sync took.
        self.on_durable: Callable[[float], None] = lambda _seconds: None
        #: Called on the loop, once, when the disk has failed. It should not return.
        self.on_failed: Callable[[str], None] = lambda _reason: None

    @classmethod
    def open(
        cls,
        disk: Disk,
        *,
        cluster_id: str,
        node_id: str,
        segment_bytes: int = SEGMENT_BYTES,
        allocate_bytes: int = ALLOCATE_BYTES,
        reached: Position = START_POSITION,
    ) -> Journal:
        """Open the journal on `disk`, or create it. Blocks.

        `reached` is a position that was durable in an earlier run; a journal that ends before it counts as damaged.
        Raises DamagedJournal, NewerFormat or WrongJournal without changing any file. May also raise OSError.
        """
        found = read_journal(disk, cluster_id, node_id, reached)
        for name in disk.names():
            if name.endswith(".new") and SEGMENT_NAME.fullmatch(name.removesuffix(".new")):
                disk.remove(name)
        for number in found.leftovers:
            disk.remove(segment_name(number))
        if found.header is None:
            found.header = Header(cluster_id, node_id, 1, 0)
            beginning = opening_records(found.header, found.term, found.vote, found.commit_index, 0)
            writer = SegmentWriter.create(disk, found.header, beginning, segment_bytes, allocate_bytes)
            found.segments.append(Segment(1, 0, HEADER_BYTES + len(beginning)))
            return cls(disk, writer, found, segment_bytes)
        last = found.segments[-1]
        file = disk.open(segment_name(last.number))
        try:
            if found.torn_bytes:
                file.write(last.end, bytes(found.torn_bytes))
            if found.unconfirmed:
                # A killed process may not have synced these bytes. After a failed sync, the kernel treats its cached
                # pages as clean, so only another write gets them to the disk.
                file.write(last.end - len(found.unconfirmed), found.unconfirmed)
            file.sync()
            disk.sync_directory()  # the file's name, likewise
        except BaseException:
            file.close()
            raise
        return cls(disk, SegmentWriter(disk, file, last.number, segment_bytes, allocate_bytes), found, segment_bytes)

    @classmethod
    def memory(cls) -> Journal:
        """Return a journal without a disk, for `-dev`."""
        return cls(None, None, Replay(), SEGMENT_BYTES)

    # -- reading

    @property
    def first_index(self) -> int:
        return self._entries[0][1]

    @property
    def last_index(self) -> int:
        return self._entries[-1][1]

    def term_at(self, index: int) -> int | None:
        """Return the term of entry `index`, or None if it is not in the log."""
        if not self._entries:
            return None
        at = index - self._entries[0][1]
        return self._entries[at][2] if 0 <= at < len(self._entries) else None

    def entry(self, index: int) -> Entry:
        """Return entry `index`. Raises Internal if it is not in the log."""
        at = index - self._entries[0][1]
        if not 0 <= at < len(self._entries):
            raise Internal(f"entry {index} is not in the log, which has {self.first_index} to {self.last_index}")
        return self._entries[at]

    def cost(self, index: int) -> int:
        """Return the bytes of memory that entry `index` takes, as counted in `log_bytes`."""
        return len(self.entry(index)[0]) + ENTRY_OVERHEAD_BYTES

    def entries_from(self, index: int, bytes_max: int) -> list[Entry]:
        """Return consecutive entries starting at `index`, stopping once their total size reaches `bytes_max`.

        The result has at least one entry, unless `index` is past the end of the log.
        """
        at = index - self._entries[0][1]
        size = 0
        taken = []
        if at < 0:
            raise Internal(f"entry {index} is not in the log, which begins with {self.first_index}")
        while at < len(self._entries) and size < bytes_max:
            entry = self._entries[at]
            taken.append(entry)
            size += len(entry[0])
            at += 1
        return taken

    @property
    def durable_index(self) -> int:
        """The index of the last entry that is durable on this server's disk."""
        return self._undurable[0][1] - 1 if self._undurable else self._entries[-1][1]

    @property
    def is_durable(self) -> bool:
        return self.durable_lsn >= self.lsn

    @property
    def unwritten_notes(self) -> list[tuple[int, bytes]]:
        """The index and note of each `annotate` that the files may still lack."""
        return self._syncing_notes + self._notes

    def __len__(self) -> int:
        return len(self._entries)

    @overload
    def __getitem__(self, item: int) -> Entry: ...
    @overload
    def __getitem__(self, item: slice) -> list[Entry]: ...
    def __getitem__(self, item: int | slice) -> Entry | list[Entry]:
        return self._entries[item]

    # -- writing (pysyncobj's interface; its offsets are positions in the list, not indexes)

    def add(self, command: bytes, idx: int, term: int) -> None:
        if not self._entries:
            self._begin_log(idx)
        self._entries.append((command, idx, term))
        self.log_bytes += len(command) + ENTRY_OVERHEAD_BYTES
        self._record(ENTRY_STRUCT.pack(ENTRY, idx, term), command)
        if self.durable_lsn < self.lsn:
            self._undurable.append((self.lsn, idx))

    def deleteEntriesFrom(self, entryFrom: int) -> None:
        if entryFrom >= len(self._entries):
            return
        index = self._entries[entryFrom][1]
        self._drop(entryFrom, len(self._entries))
        while self._undurable and self._undurable[-1][1] >= index:
            self._undurable.pop()
        self._commit = min(self._commit, max(1, index - 1))
        for segment in self._segments:
            segment.first = min(segment.first, index)
        self._record(INDEX_STRUCT.pack(TRUNC_FROM, index))
        self._forget_lsn = self.lsn

    def deleteEntriesTo(self, entryTo: int) -> None:
        if entryTo > 0 and self._entries:
            self.set_base(self._entries[min(entryTo, len(self._entries) - 1)][1])

    def set_base(self, index: int) -> None:
        """Drop the entries below `index`. The last entry always stays, because the log must never be empty.

        Segment files that hold only dropped entries are deleted once this change is durable.
        """
        at = min(index - self._entries[0][1], len(self._entries) - 1)
        if at <= 0:
            return
        self._drop(0, at)
        self._record(INDEX_STRUCT.pack(BASE, self._entries[0][1]))
        self._forget_lsn = self.lsn

    def reset_to(self, index: int, term: int) -> None:
        """Discard the whole log because a snapshot replaces it. `index` and `term` identify the snapshot's last
        entry.
        """
        self._entries = [(NO_OP, index, term)]
        self.log_bytes = len(NO_OP) + ENTRY_OVERHEAD_BYTES
        self._undurable.clear()
        self._commit = index
        self._begin_log(index)
        self._record(RESET_STRUCT.pack(RESET, index, term))
        self._forget_lsn = self.lsn
        if self.durable_lsn < self.lsn:
            self._undurable.append((self.lsn, index))

    def clear(self) -> None:
        self._entries.clear()
        self._undurable.clear()
        self.log_bytes = 0
        self._commit = 1
        self._begin_log(0)
        self._record(INDEX_STRUCT.pack(BASE, 0))
        self._forget_lsn = self.lsn

    def setCurrentTerm(self, term: int, votedForNodeId: str | None) -> None:
        if (term, votedForNodeId) != (self._term, self._vote):
            self._term = term
            self._vote = votedForNodeId
            self._record(META_STRUCT.pack(META, term) + (votedForNodeId or "").encode())

    def getCurrentTerm(self) -> int:
        return self._term

    def getVotedForNodeId(self) -> str | None:
        return self._vote

    def setRaftCommitIndex(self, raftCommitIndex: int) -> None:
        """Set the commit index. It is written with the next sync, after the entries that it covers."""
        self._commit = raftCommitIndex

    def getRaftCommitIndex(self) -> int:
        return min(self._commit, self._entries[-1][1])  # H24

    def annotate(self, index: int, note: bytes) -> None:
        """Add a note on the applied entry `index`. It is written with the next sync, and nothing waits for that."""
        if note and self._writer is not None:
            self._notes.append((index, note))

    def onOneSecondTimer(self) -> None:
        """Write the notes, the commit index and the durable offset, if they are new and no other write is pending."""
        if not self._buffer and (self._notes or self._noted != (self._commit, self._synced)):
            self._sync()

    def _begin_log(self, index: int) -> None:
        """Set the first live index of every segment to `index`, because the log was emptied and restarts at
        that entry.
        """
        for segment in self._segments:
            segment.first = index

    def _drop(self, start: int, end: int) -> None:
        dropped = self._entries[start:end]
        del self._entries[start:end]
        self.log_bytes -= sum(len(entry[0]) for entry in dropped) + ENTRY_OVERHEAD_BYTES * len(dropped)

    def _record(self, head: bytes, command: bytes = b"") -> None:
        self.lsn += 1
        if self._disk is None:
            self.durable_lsn = self.lsn
            return
        length = len(head) + len(command)
        if length > RECORD_BYTES_MAX:
            raise Internal(f"a log record of {length} bytes; at most {RECORD_BYTES_MAX} are allowed")
        # The frame of head + command, without a copy of the command.
        crc = zlib.crc32(command, zlib.crc32(head, crc_seed(self._salt, self._tail)))
        self._buffer.append(FRAME_STRUCT.pack(length, crc) + head)
        if command:
            self._buffer.append(command)
        self._tail += FRAME_STRUCT.size + length

    # -- getting it to the disk

    def start_sync(self) -> bool:
        """Write and sync the buffered records, unless a sync is in flight. Return whether a sync was started."""
        if not self._buffer or self._is_syncing or self._failed or self._writer is None:
            return False
        self._sync()
        return True

    def _sync(self) -> None:
        if self._is_syncing or self._failed or self._writer is None:
            return
        writer = self._writer
        parts = self._buffer
        offset = self._synced
        # The COMMIT record is made only now, when all earlier writes are known to be durable.
        ending = self._end_write(offset)
        self._noted = None if parts else (self._commit, self._tail)
        self._buffer = []
        parts += ending
        end = self._tail
        following = self._next_segment() if end >= self._segment_bytes else None

        def work() -> None:
            writer.write(offset, b"".join(parts))
            if following is not None:
                writer.next(*following)

        self._is_syncing = True
        self._submit(work, partial(self._synced_up_to, self.lsn, end if following is None else self._tail))

    def _end_write(self, offset: int) -> list[bytes]:
        """Return the last frames of a write that begins at `offset`: the waiting notes, and a COMMIT record."""
        self._syncing_notes, self._notes = self._notes, []
        bodies = [INDEX_STRUCT.pack(NOTE, index) + note for index, note in self._syncing_notes]
        frames = []
        for body in (*bodies, COMMIT_STRUCT.pack(COMMIT, self._commit, offset)):
            frames.append(encode_frame(body, self._tail, self._salt))
            self._tail += len(frames[-1])
        return frames

    def _next_segment(self) -> tuple[Header, bytes]:
        """Switch to a new segment file, and return its header and its first records.

        Those records repeat the term, vote, commit index and first log index, so that older segments can be deleted.
        """
        assert self._header is not None
        end = self._tail
        header = self._header = Header(self._header.cluster_id, self._header.node_id, self._header.number + 1, end)
        self._segments[-1].end = end
        base, next_index = (self._entries[0][1], self._entries[-1][1] + 1) if self._entries else (0, 0)
        beginning = opening_records(header, self._term, self._vote, self._commit, base)
        self._tail = HEADER_BYTES + len(beginning)
        self._segments.append(Segment(header.number, next_index, self._tail))
        self._salt = header.salt
        self._noted = (self._commit, self._tail)
        return header, beginning

    def _submit(self, work: Callable[[], None], done: Callable[[float], None]) -> None:
        assert self._disk is not None
        job = DiskJob(work)
        self._jobs.append(job)

        def finished(seconds: float | None, error: Exception | None) -> None:
            self._jobs.remove(job)
            if self._writer is None:
                return  # closed: nobody waits any more
            if error is None and seconds is not None:
                done(seconds)
            elif not self._failed:
                self._failed = True
                self.on_failed(self._reason(error))

        self._disk.submit(JOURNAL, job.run, finished)

    def _synced_up_to(self, lsn: int, end: int, seconds: float) -> None:
        self._is_syncing = False
        self.durable_lsn = max(self.durable_lsn, lsn)
        self._synced = end
        self.position = (self._segments[-1].number, end)
        self._count_bytes()
        while self._undurable and self._undurable[0][0] <= lsn:
            self._undurable.popleft()
        self._remove_segments()
        self.on_durable(seconds)

    def _count_bytes(self) -> None:
        self.bytes = sum(segment.end for segment in self._segments[:-1]) + self._synced

    def _remove_segments(self) -> None:
        """Delete the oldest segment files once all their entries are compacted or truncated, and that change is
        durable.
        """
        segments = self._segments
        if len(segments) < 2 or self._is_removing or self.durable_lsn < self._forget_lsn:
            return
        base = self._entries[0][1] if self._entries else 0
        count = 0
        while count < len(segments) - 1 and segments[count + 1].first <= base:
            count += 1
        if count == 0:
            return
        names = [segment_name(segment.number) for segment in segments[:count]]
        del segments[:count]
        self._count_bytes()
        disk = self._disk
        assert disk is not None

        def work() -> None:
            for name in names:
                disk.remove(name)
            disk.sync_directory()

        self._is_removing = True
        self._submit(work, self._removed)

    def _removed(self, _seconds: float) -> None:
        self._is_removing = False
        self._remove_segments()

    def _reason(self, error: Exception | None) -> str:
        assert self._disk is not None
        assert self._writer is not None
        path = f"{self._disk.path}/{self._writer.name}"
        if isinstance(error, OSError) and error.errno in (errno.ENOSPC, errno.EDQUOT):
            advice = "Free space on this disk and start the server again"
        else:
            advice = "Check this disk (the system's log says more), then start the server again or replace it"
        return (
            f"journal: {path} cannot be written: {type(error).__name__}: {error}. The server stops,"
            " because the contents of the "
            f"disk are now unknown; no acknowledged write is lost. {advice}"
        )

    def close(self) -> None:
        """Sync all records, unless the disk has failed, and close the file. Blocks, so do not call it on the event
        loop.
        """
        writer, self._writer = self._writer, None
        if writer is None:
            return
        try:
            for job in list(self._jobs):  # jobs that the lane has not yet run or reported
                job.run()
            is_noted = self._noted is not None and self._noted[0] == self._commit
            if not self._failed and (self._buffer or self._notes or not is_noted):
                offset = self._tail - sum(map(len, self._buffer))
                data = b"".join([*self._buffer, *self._end_write(offset)])
                writer.write(offset, data)
                self.position = (self._segments[-1].number, offset + len(data))
        except Exception:  # these records were never reported as durable
            self._failed = True
        self._buffer.clear()
        writer.close()

    def _destroy(self) -> None:
        """Do nothing. pysyncobj calls this on shutdown, but `Storage` closes the journal with `close`."""


def read_journal(disk: Disk, cluster_id: str, node_id: str, reached: Position) -> Replay:
    """Read and verify the journal for `Journal.open`, without changing a file."""
    found = Replay()
    found.read(disk, cluster_id=cluster_id, node_id=node_id)
    if found.position < reached:
        raise DamagedJournal(
            f"{disk.path}: the journal ends at byte {found.position[1]} of {segment_name(found.position[0])},"
            f" and this server's had reached byte {reached[1]} of {segment_name(reached[0])}: it is an older copy,"
            f" or its end is lost, and it lacks entries that this server acknowledged. {UNCHANGED}"
        )
    return found


# Writes and syncs the journal's segment files. The calls run one at a time on the journal's worker thread.
#
# File space is filled with zeros before it is used, so that fdatasync need not write a new file size or other metadata.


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
