"""File access for the Raft journal and snapshots, which share one directory. All of `server/raft/` goes through here.

`Disk` is the interface and `DirectoryDisk` the real implementation; the simulator has another. Slow operations run in a
*lane*, a dedicated thread, and their results are delivered on the event loop. A failed fsync is never retried, because
it is unknown which writes were lost (fsyncgate). The caller must stop the process instead.
"""

import asyncio
import contextlib
import fcntl
import os
import threading
from collections.abc import Callable
from pathlib import Path
from queue import SimpleQueue
from typing import Any, Protocol

from rostra.wire.errors import Conflict

#: Lanes: work of one lane runs in order, one at a time. Snapshots must not hold up the journal's syncs.
JOURNAL = "journal"
SNAPSHOT = "snapshot"

#: Called on the loop with (result, None) or (None, the error).
Done = Callable[[Any, Exception | None], None]


class DirectoryInUse(Conflict):
    """Another process holds the lock of the directory."""


class File(Protocol):
    """An open file. Methods block; offsets and sizes in bytes; OSError is passed on."""

    @property
    def size(self) -> int: ...
    def read(self, offset: int, count: int) -> bytes:
        """Read `count` bytes, or fewer at the end of the file."""

    def write(self, offset: int, data: bytes) -> None: ...
    def sync(self) -> None:
        """Make all writes durable (fdatasync)."""

    def truncate(self, size: int) -> None: ...
    def close(self) -> None: ...


class Disk(Protocol):
    """One directory. Names are plain file names."""

    #: The directory's path, for error messages.
    path: str

    def names(self) -> list[str]: ...
    def open(self, name: str, *, read_only: bool = False) -> File:
        """Open an existing file. Raises FileNotFoundError."""

    def create(self, name: str, data: bytes) -> File:
        """Create a file atomically and durably: write under another name, sync, rename, and sync the directory."""

    def start(self, name: str) -> File:
        """Create or truncate a file. It is durable only after `sync` and `rename`."""

    def rename(self, old: str, new: str) -> None:
        """Rename a file durably, replacing `new`."""

    def remove(self, name: str) -> None:
        """Remove a file if it exists. The removal is durable only after the next sync of the directory."""

    def sync_directory(self) -> None: ...
    def submit(self, lane: str, work: Callable[[], object], done: Done) -> None:
        """Run `work` on the worker thread named `lane`, and then call `done` on the event loop.

        A disk in inline mode has no threads, and calls both before `submit` returns.
        """

    def close(self) -> None:
        """Wait for the submitted work, and unlock the directory. Blocks."""


class _File:
    def __init__(self, fd: int) -> None:
        self._fd = fd

    @property
    def size(self) -> int:
        return os.fstat(self._fd).st_size

    def read(self, offset: int, count: int) -> bytes:
        parts = []
        while count > 0 and (data := os.pread(self._fd, count, offset)):
            parts.append(data)
            offset = offset + len(data)
            count = count - len(data)
        return b"".join(parts)

    def write(self, offset: int, data: bytes) -> None:
        view = memoryview(data)
        while view:
            written = os.pwrite(self._fd, view, offset)
            view = view[written:]
            offset = offset + written

    def sync(self) -> None:
        os.fdatasync(self._fd)

    def truncate(self, size: int) -> None:
        os.ftruncate(self._fd, size)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1


def delete(path: Path) -> None:
    path.unlink(missing_ok=True)


class DirectoryDisk:
    """The `Disk` implementation for a real directory. A missing directory is created with mode 0700; files get mode
    0600.

    With `lock`, the directory is locked against other processes. The callback `retire(path)` removes a file from the
    directory, either by deleting it or by moving it elsewhere.
    """

    def __init__(
        self,
        directory: Path,
        *,
        lock: bool = True,
        inline: bool = False,
        retire: Callable[[Path], None] = delete,
    ) -> None:
        self._directory = directory
        self._retire = retire
        self.path = str(directory)
        self._inline = inline
        self._lanes: dict[str, _Lane] = {}
        self._lock = -1
        directory.mkdir(parents=True, exist_ok=True, mode=0o700)
        if lock:
            self._lock = os.open(directory / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
            try:
                fcntl.flock(self._lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except OSError:
                os.close(self._lock)
                raise DirectoryInUse(f"{directory} is in use by another process") from None

    def names(self) -> list[str]:
        return sorted(os.listdir(self._directory))

    def open(self, name: str, *, read_only: bool = False) -> _File:
        return _File(os.open(self._directory / name, (os.O_RDONLY if read_only else os.O_RDWR) | os.O_CLOEXEC))

    def create(self, name: str, data: bytes) -> _File:
        file = self.start(name + ".new")
        try:
            file.write(0, data)
            file.sync()
            self.rename(name + ".new", name)
        except BaseException:
            file.close()
            raise
        return file

    def start(self, name: str) -> _File:
        flags = os.O_RDWR | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
        fd = os.open(self._directory / name, flags, 0o600)
        os.fchmod(fd, 0o600)
        return _File(fd)

    def rename(self, old: str, new: str) -> None:
        os.rename(self._directory / old, self._directory / new)
        self.sync_directory()

    def remove(self, name: str) -> None:
        self._retire(self._directory / name)

    def sync_directory(self) -> None:
        fd = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            os.fsync(fd)
        finally:
            os.close(fd)

    def submit(self, lane: str, work: Callable[[], object], done: Done) -> None:
        if self._inline:
            done(*_outcome(work))
            return
        thread = self._lanes.get(lane)
        if thread is None:
            thread = self._lanes[lane] = _Lane(lane)
        thread.queue.put((work, done))

    def close(self) -> None:
        for thread in self._lanes.values():
            thread.queue.put(None)
        for thread in self._lanes.values():
            thread.join()
        self._lanes.clear()
        if self._lock >= 0:
            os.close(self._lock)
            self._lock = -1


class _Lane(threading.Thread):
    """A worker thread for disk jobs. It replaces an executor, whose overhead per job is as long as a short write."""

    def __init__(self, name: str) -> None:
        super().__init__(name=f"raft-{name}", daemon=True)
        self.queue: SimpleQueue[tuple[Callable[[], object], Done] | None] = SimpleQueue()
        self._loop = asyncio.get_running_loop()
        self.start()

    def run(self) -> None:
        while (job := self.queue.get()) is not None:
            work, done = job
            outcome = _outcome(work)
            with contextlib.suppress(RuntimeError):  # the loop is closed: nobody waits any more
                self._loop.call_soon_threadsafe(done, *outcome)


def _outcome(work: Callable[[], object]) -> tuple[object, Exception | None]:
    try:
        return work(), None
    except Exception as e:  # the caller decides how to handle any error
        return None, e
