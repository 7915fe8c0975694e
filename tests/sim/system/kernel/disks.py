"""Disks: real files whose syncs take virtual time, and which lose unsynced changes with their machine's power.

A power loss keeps a random part of each file's unsynced writes. Each directory either keeps its unsynced entries, or
returns to its last sync. SQLite's files are spared, because its syncs happen outside Python.
"""

import builtins
import errno
import fcntl
import io
import os
import random
import shutil
import sqlite3
import stat
from collections.abc import Callable
from contextlib import suppress
from functools import wraps
from pathlib import Path
from typing import Any

from tests.sim.system.kernel.scheduler import Thread, kernel, sleep
from tests.sim.system.kernel.sockets import fail
from tests.sim.system.kernel.threads import wait_until, wake_all

SYNC_S = 0.001
#: Linux writes changes back by itself after this time.
WRITEBACK_S = 30.0
#: The directories in which each machine has files of its own.
_PRIVATE = ("/proc/", "/sys/", "/etc/", "/run/")

_real_open = os.open
_real_pwrite = os.pwrite
_real_utime = os.utime


class Disk:
    """The disk with the directory `data`. `root` stands for the machine's `/`."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self.data = root / "data"
        self.sync_s = SYNC_S
        self.hangs = 0
        self.errors = 0
        #: Whether a sync has ever failed or hung.
        self.has_failed = False
        self.databases: list[str] = []
        self._waiters: list[Thread] = []
        self._synced_sizes: dict[int, int] = {}  # by inode
        self._overwritten: dict[int, list[tuple[int, bytes]]] = {}  # by inode: the offsets and their previous bytes
        self._synced_entries: dict[str, dict[str, int]] = {}  # by directory and name: the inode
        self._kept_fds: dict[int, int] = {}  # by inode: a descriptor that outlives a deletion of the file

    def end_hang(self) -> None:
        self.hangs -= 1
        wake_all(self._waiters)

    def sync(self, fd: int) -> None:
        sleep(self.sync_s)
        self.has_failed |= bool(self.hangs or self.errors)
        wait_until(self._waiters, lambda: not self.hangs, None)
        if self.errors:
            fail(errno.EIO)
        status = os.fstat(fd)
        if stat.S_ISDIR(status.st_mode):
            self._sync_entries(os.readlink(f"/proc/self/fd/{fd}"))
        else:
            self._sync_content(status)
            _real_utime(fd, (kernel.wall_s, kernel.wall_s))

    def before_overwrite(self, fd: int, offset: int, size: int) -> None:
        inode = os.fstat(fd).st_ino
        if offset < self._synced_sizes.get(inode, 0):
            reader = _real_open(f"/proc/self/fd/{fd}", os.O_RDONLY)
            self._overwritten.setdefault(inode, []).append((offset, os.pread(reader, size, offset)))
            os.close(reader)

    def write_back(self) -> None:
        for directory, _, names in os.walk(self.data):
            self._sync_entries(directory)
            for name in names:
                self._sync_content(os.lstat(f"{directory}/{name}"))

    def lose_power(self, rng: random.Random) -> None:
        for directory in sorted(walked[0] for walked in os.walk(self.data)):
            for name, inode in self._files(directory).items():
                self._lose_content(f"{directory}/{name}", inode, rng)
            if rng.random() < 0.5:
                self._lose_entries(directory)
        self.write_back()

    def empty(self) -> None:
        """Empty the data directory durably. No process may be using it."""
        shutil.rmtree(self.data)
        self.data.mkdir(0o700)
        self._synced_entries.clear()

    def _files(self, directory: str) -> dict[str, int]:
        entries = sorted(os.scandir(directory), key=lambda entry: entry.name)
        files = [entry for entry in entries if entry.is_file(follow_symlinks=False)]
        return {file.name: file.inode() for file in files if not file.path.startswith(tuple(self.databases))}

    def _sync_content(self, status: os.stat_result) -> None:
        self._synced_sizes[status.st_ino] = status.st_size
        self._overwritten.pop(status.st_ino, None)

    def _sync_entries(self, directory: str) -> None:
        entries = self._files(directory)
        for name, inode in entries.items():
            if inode not in self._kept_fds:
                self._kept_fds[inode] = _real_open(f"{directory}/{name}", os.O_RDONLY)
        self._synced_entries[directory] = entries

    def _lose_content(self, path: str, inode: int, rng: random.Random) -> None:
        fd = _real_open(path, os.O_RDWR)
        overwritten = self._overwritten.get(inode, [])
        for offset, previous in reversed(overwritten[rng.randint(0, len(overwritten)) :]):
            _real_pwrite(fd, previous, offset)
        synced_size = self._synced_sizes.get(inode, 0)
        kept_share = rng.choice((0, rng.random(), 1))
        if (unsynced_size := os.fstat(fd).st_size - synced_size) > 0:
            os.ftruncate(fd, synced_size + int(kept_share * unsynced_size))
        os.close(fd)

    def _lose_entries(self, directory: str) -> None:
        synced = self._synced_entries.get(directory, {})
        current = self._files(directory)
        for name, inode in current.items():
            if synced.get(name) != inode:
                os.unlink(f"{directory}/{name}")
        for name, inode in synced.items():
            if current.get(name) != inode:
                path = Path(directory, name)
                path.touch(0o600)
                path.write_bytes(os.pread(self._kept_fds[inode], self._synced_sizes.get(inode, 0), 0))


def _sync(file: Any) -> None:
    kernel.process.machine.disk.sync(file if isinstance(file, int) else file.fileno())


def _pwrite(fd: int, data: bytes, offset: int) -> int:
    if disk := kernel.process.machine.disk:
        disk.before_overwrite(fd, offset, len(data))
    return _real_pwrite(fd, data, offset)


def _utime(path: Any, times: Any = None, **options: Any) -> None:
    is_now = times is None and "ns" not in options
    _real_utime(path, (kernel.wall_s, kernel.wall_s) if is_now else times, **options)


def _with_private_files(function: Callable[..., Any]) -> Callable[..., Any]:
    """Make a function of a path use the machine's own /proc, /sys, /etc and /run."""

    @wraps(function)
    def redirected(path: Any = ".", *arguments: Any, **options: Any) -> Any:
        disk = kernel.process.machine.disk
        if disk is not None and not isinstance(path, int):
            text = os.fsdecode(path)
            if (text + "/").startswith(_PRIVATE) and not text.startswith("/proc/self/fd/"):
                path = f"{disk.root}{text}"
        return function(path, *arguments, **options)

    return redirected


def _with_release_at_exit(flock: Callable[[int, int], None]) -> Callable[[Any, int], None]:
    """Make file locks wait in virtual time, and end with their simulated process."""
    holders: dict[int, object] = {}

    def release(fd: int, process: object) -> None:
        if holders[fd] is process:
            with suppress(OSError):  # the file is closed
                flock(fd, fcntl.LOCK_UN)

    def lock(file: Any, operation: int) -> None:
        fd = file if isinstance(file, int) else file.fileno()
        while True:
            try:
                flock(fd, operation | fcntl.LOCK_NB)
                break
            except BlockingIOError:
                if operation & fcntl.LOCK_NB:
                    raise
                sleep(0.01)
        process = holders[fd] = kernel.process
        process.cleanups.append(lambda: release(fd, process))

    return lock


def _with_close_at_exit(connect: Callable[..., sqlite3.Connection]) -> Callable[..., sqlite3.Connection]:
    def connect_database(path: Any, **options: Any) -> sqlite3.Connection:
        connection = connect(path, **options)
        kernel.process.machine.disk.databases.append(os.fspath(path))
        kernel.process.cleanups.append(connection.close)
        return connection

    return connect_database


def install() -> None:
    os.fsync = os.fdatasync = _sync
    os.pwrite = _pwrite
    os.utime = _utime
    builtins.open = io.open = _with_private_files(io.open)
    for name in ("access", "listdir", "lstat", "open", "readlink", "scandir", "stat"):
        setattr(os, name, _with_private_files(getattr(os, name)))
    os.statvfs = lambda _: os.statvfs_result((4096, 4096, 1 << 24, *[1 << 23] * 2, 1 << 20, *[1 << 19] * 2, 0, 255))
    fcntl.flock = _with_release_at_exit(fcntl.flock)
    sqlite3.connect = _with_close_at_exit(sqlite3.connect)
