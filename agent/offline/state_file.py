"""A file of records, which is replaced as a whole.

Ordinary changes are written in the background, at a limited rate. After a restrictive change, the caller awaits
`commit` before it applies the change. When that returns, the disk has either the change or no valid file.

A file is valid only if it repeats its *stamp*, a random value in the agent's lock file. Replacing one there needs no
free space, file descriptor or directory access, so it works when the state file cannot be written. Releases without
`offline_start` truncate the lock file, which invalidates the state that they would not keep current.
"""

import asyncio
import math
import os
import time
import weakref
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

import msgpack

from rostra.agent.offline.record import Record, RecordKey
from rostra.runtime.concurrency.tasks import Tasks, wait_at_most
from rostra.runtime.observability import conditions
from rostra.runtime.storage import damaged_files
from rostra.runtime.storage.data_directory import LOCK_PID_BYTES
from rostra.runtime.storage.files import sync, write_durably
from rostra.wire.transport.frames import unpack

FORMAT = 1
#: The size limit of all rows of a file, before compression. The largest records are left out.
ROWS_BYTES_MAX = 32 << 20
#: The rate limit of ordinary writes.
BYTES_PER_S = 20_000
#: The rate limit of writes with a new record of the mesh, which a proxy cannot start without.
URGENT_BYTES_PER_S = 1_000_000
#: What a write costs the file system beyond the content.
WRITE_OVERHEAD_BYTES = 8192
#: How long an ordinary change waits for others. A new record does not wait.
CHANGE_DELAY_S = 2.0
#: How long a restrictive change waits for the write, and then for the invalidation of the file.
COMMIT_S = 2.0
RETRY_S = 5.0
DISK_REMEDY = "Free space in the data directory, or look for disk errors in `dmesg`. The agent keeps trying."
REPLACED = "The agent replaces it when it reaches a server."
STAMP_BYTES = 32


def new_stamp() -> bytes:
    return os.urandom(STAMP_BYTES // 2).hex().encode()


class StampSlot:
    """The place of one stamp in the lock file. All methods block, and raise OSError."""

    def __init__(self, lock_path: Path, number: int) -> None:
        self._offset = LOCK_PID_BYTES + number * STAMP_BYTES
        self._fd = os.open(lock_path, os.O_RDWR | os.O_CREAT | os.O_NOFOLLOW | os.O_CLOEXEC, 0o600)
        weakref.finalize(self, os.close, self._fd)  # not earlier: a thread may still be writing

    def read(self) -> bytes:
        return os.pread(self._fd, STAMP_BYTES, self._offset)

    def write(self, stamp: bytes) -> None:
        os.pwrite(self._fd, stamp, self._offset)
        os.fsync(self._fd)


class Owner(NamedTuple):
    """The node that a file belongs to. During a rotation, it trusts several cluster CAs."""

    node: str
    cluster_cas: Sequence[str]


class _Content(NamedTuple):
    stamp: bytes
    owner: Owner
    records: dict[RecordKey, Record]


class StateFile:
    """The records of the file `path`. Call `load` first, and then keep `run` running."""

    def __init__(self, path: Path, slot: StampSlot, owner: Callable[[], Owner], tasks: Tasks) -> None:
        self.path = path
        self.records: dict[RecordKey, Record] = {}
        #: False from a failed write until the next successful one.
        self.is_writable = True
        #: The records that the size limit kept out of the last write.
        self.left_out: set[RecordKey] = set()
        self.are_new_records_urgent = False
        self._slot = slot
        self._owner = owner
        self._tasks = tasks
        self._part = f"offline state ({path.name})"
        self._stamp = b""  # of the file that may be valid on disk; empty if there is none
        self._invalidating: asyncio.Task[None] | None = None
        self._give_up_at = 0.0  # when commits stop waiting for that task
        self._restrictions = 0  # the number of restrictive changes so far
        self._committed = 0  # how many of them a restart cannot undo
        self._committing = asyncio.Lock()
        self._due_at = math.inf  # monotonic times
        self._not_before = 0.0
        self._urgent_not_before = 0.0
        self._is_urgent = False
        self._wake = asyncio.Event()
        self._next_write = asyncio.Event()  # set when the next write to begin has ended

    def load(self) -> None:
        """Read the file, unless it is damaged, outdated or another node's, which is reported. This blocks."""
        with suppress(OSError):
            for unfinished in self.path.parent.glob(f".{self.path.name}.*"):
                unfinished.unlink()
        content = damaged_files.read_expendable(self.path, _parse, 2 * ROWS_BYTES_MAX)
        problem = self._problem_of(content) if content else ""
        if content and not problem:
            sync(self.path.parent)  # the previous process may have been killed before it did this
            self.records = content.records
            self._stamp = content.stamp
            return
        if problem:
            damaged_files.report(self.path, f"is ignored: {problem}", REPLACED)
        if self._slot.read():
            self._erase()

    def _problem_of(self, content: _Content) -> str:
        owner = self._owner()
        if content.owner.node != owner.node:
            return "it belongs to another node"
        if set(content.owner.cluster_cas).isdisjoint(owner.cluster_cas):
            return "it belongs to another cluster"
        if content.stamp != self._slot.read():
            return "it may lack a deny or a revocation, because a write failed or another release has run since"
        return ""

    # -- changes --------------------------------------------------------------------------------------------------

    def put(self, key: RecordKey, record: Record, *, is_restrictive: bool = False) -> None:
        """Store a record. A new one is never restrictive, because a host grants nothing that it has no record of."""
        is_new = key not in self.records
        self.records[key] = record
        if is_restrictive and not is_new:
            self._restrictions += 1
        if is_new and self.are_new_records_urgent and self.is_writable:
            self._is_urgent = True
            self._wake.set()
        self.write_within(0.0 if is_new else CHANGE_DELAY_S)

    def remove(self, key: RecordKey) -> None:
        """Remove a record, if it exists. This is restrictive."""
        if self.records.pop(key, None) is not None:
            self._restrictions += 1
            self.write_within(CHANGE_DELAY_S)

    def write_within(self, delay_s: float) -> None:
        """Schedule a write, which the rate limit may delay further."""
        due_at = time.monotonic() + delay_s
        if due_at < self._due_at:
            self._due_at = due_at
            self._wake.set()

    def write_now(self) -> asyncio.Event:
        """Schedule a write regardless of the rate limit. Return an event that is set when it has ended."""
        self._due_at = -math.inf
        self._wake.set()
        return self._next_write

    @property
    def is_committed(self) -> bool:
        return self._committed == self._restrictions

    async def commit(self) -> None:
        """Wait until a restart cannot undo the restrictive changes so far.

        If the disk accepts no write at all, give up after twice `COMMIT_S`: the caller still has to apply its deny.
        """
        wanted = self._restrictions
        if self._committed >= wanted:
            return
        async with self._committing:
            if self._committed < wanted and self._stamp:
                await wait_at_most(COMMIT_S, self.write_now().wait())
            if self._committed < wanted:
                await self._invalidate()

    async def invalidate_unread(self) -> None:
        """Invalidate the file after `load` has raised. It may be valid on disk, but would not get later denies."""
        self._stamp = new_stamp()  # stands for the unknown one
        await self._invalidate()

    async def _invalidate(self) -> None:
        restrictions = self._restrictions
        if self._stamp:
            self._stamp = b""
            self.is_writable = False
            self._invalidating = self._tasks.start("invalidate the offline state", self._keep_erasing())
            self._give_up_at = time.monotonic() + COMMIT_S
        if self._invalidating is not None:
            await asyncio.wait([self._invalidating], timeout=max(0.0, self._give_up_at - time.monotonic()))
            if not self._invalidating.done():
                problem = f"{self.path} lacks a deny or a revocation, and the disk does not allow its removal"
                remedy = "Repair the disk. Remove the file before the agent starts again without servers."
                conditions.report(self._part, problem, remedy, is_critical=True)
        self._committed = max(self._committed, restrictions)

    async def _keep_erasing(self) -> None:
        while True:
            with suppress(OSError):
                await asyncio.to_thread(self._erase)
                break
            await asyncio.sleep(0.2)
        self._report_unwritten("the disk is full, failing or too slow")
        self.write_within(0.0)

    def _erase(self) -> None:
        """Make the file invalid, and remove it. Raises OSError if neither is possible."""
        try:
            self._slot.write(new_stamp())
        except OSError:  # a full copy-on-write file system cannot even overwrite
            with suppress(FileNotFoundError):
                self.path.unlink(missing_ok=True)
                sync(self.path.parent)
        else:
            with suppress(OSError):
                self.path.unlink()

    # -- writing --------------------------------------------------------------------------------------------------

    async def run(self) -> None:
        """Write the file whenever that is due, until cancelled."""
        while True:
            self._wake.clear()
            not_before = self._urgent_not_before if self._is_urgent else self._not_before
            left_s = max(self._due_at, not_before) - time.monotonic()
            if left_s > 0 and self._due_at > -math.inf:
                await wait_at_most(min(left_s, 3600.0), self._wake.wait())
                continue
            self._due_at = math.inf
            self._is_urgent = False
            ended = self._next_write
            self._next_write = asyncio.Event()
            try:
                await self._write()
            except OSError as error:
                self.is_writable = False
                self._report_unwritten(error.strerror or str(error))
                self._not_before = time.monotonic() + RETRY_S
                self.write_within(0.0)
            finally:
                ended.set()

    async def _write(self) -> None:
        if not self._stamp:
            if not self.records or not self._owner().cluster_cas:  # a new node enrolls soon
                return
            if self._invalidating is not None:
                await asyncio.wait([self._invalidating])
            stamp = new_stamp()
            await asyncio.to_thread(self._slot.write, stamp)
            self._stamp = stamp
        stamp = self._stamp
        restrictions = self._restrictions
        records = dict(self.records)
        encoded = {key: await record.encode() for key, record in records.items()}
        left_out = self.left_out = set(_too_large(records))
        for key in left_out:
            del encoded[key]
        size = await asyncio.to_thread(self._replace, (FORMAT, stamp, self._owner(), list(encoded.items())))
        self._not_before = time.monotonic() + (size + WRITE_OVERHEAD_BYTES) / BYTES_PER_S
        self._urgent_not_before = time.monotonic() + (size + WRITE_OVERHEAD_BYTES) / URGENT_BYTES_PER_S
        if stamp != self._stamp:  # it was invalidated meanwhile
            await asyncio.to_thread(self._erase)
            return
        self._committed = max(self._committed, restrictions)
        self.is_writable = True
        if left_out:
            problem = (
                f"{self.path} is limited to {ROWS_BYTES_MAX >> 20} MiB, and lacks its {len(left_out)} largest results"
            )
            conditions.report(self._part, problem, "Use fewer or smaller services and key prefixes on this host.")
        else:
            conditions.clear(self._part)

    def _replace(self, content: object) -> int:
        data = zlib.compress(msgpack.packb(content), 1)  # zlib adds a checksum
        if not self.path.parent.exists():
            self.path.parent.mkdir(mode=0o700, exist_ok=True)
            sync(self.path.parent.parent)
        write_durably(self.path, data)
        return len(data)

    def _report_unwritten(self, reason: str) -> None:
        problem = f"cannot write {self.path} ({reason}), so this host may not work after a restart without servers"
        conditions.report(self._part, problem, DISK_REMEDY)


def _too_large(records: dict[RecordKey, Record]) -> list[RecordKey]:
    """Return the keys of the largest records, without which the others are within the size limit."""
    sizes = {key: record.encoded_bytes for key, record in records.items()}
    excess = sum(sizes.values()) - ROWS_BYTES_MAX
    left_out = []
    for key in sorted(sizes, key=sizes.__getitem__, reverse=True):
        if excess <= 0:
            break
        excess -= sizes[key]
        left_out.append(key)
    return left_out


def _parse(data: bytes) -> _Content | None:
    """Decode a file. Return None if a later release has written it in another format."""
    decompressor = zlib.decompressobj()
    packed = decompressor.decompress(data, 2 * ROWS_BYTES_MAX)
    if not decompressor.eof or decompressor.unused_data:
        raise ValueError("incomplete or too long")
    file_format, *content = unpack(packed)
    if file_format != FORMAT:
        return None
    stamp, owner, records = content
    return _Content(stamp, Owner(*owner), {RecordKey(*key): Record(None, *fields) for key, fields in records})
