"""A write-ahead log for the agent's files, so that any number of changes needs only one fsync.

Each change is written to its own file without fsync, and appended durably to the log file `recent`. After a machine
crash, `replay` rebuilds the files from the log. After a process crash the files are already correct. A clean shutdown
flushes the files and removes the log. Otherwise a later replay could undo changes that bypassed the log, such as those
made by an older version or by an operator who deletes a file. The same happens when the log cannot be written,
which makes a deletion durable even on a full disk.

    line := CRC-32 of the rest (8 hex digits) SPACE json
    json := {"boot": id} in the first line, then {"file": name, "data": text, or null for a deleted file}

The functions in this module block on the disk, so they run in the worker thread of `local_files.py`. The path of a
changed file is the string `DIRECTORY/NAME`, because a `Path` is slow to create and to hash.
"""

import math
import os
import time
import zlib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from rostra.runtime import fast_json
from rostra.runtime.storage import damaged_files
from rostra.runtime.storage.files import sync, write_durably

BYTES_MAX = 4 << 20
#: The longest time that shutdown waits for the disk.
END_S = 0.3
_CREATE = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


class WriteAheadLog:
    """The log for the files in the subdirectories of `directory`."""

    def __init__(self, directory: Path, *, boot_id: str = "") -> None:
        self._directory = directory
        self._path = directory / "recent"
        self._boot_id = boot_id or this_boot()
        self._fd = -1
        self._size = self._begun_with = 0
        self._changed: set[str] = set()  # files that may not have been flushed to disk yet
        self._is_replayed = False

    def replay(self) -> None:
        """Restore the files from the log after a reboot. Call it before reading; it is idempotent. Raises OSError."""
        if self._is_replayed:
            return
        entries, is_damaged = damaged_files.read_expendable(self._path, _parse) or ([{}], False)
        newest = {f"{self._directory}/{line['file']}": line["data"] for line in entries if "file" in line}
        if not self._boot_id or entries[0].get("boot") != self._boot_id:
            for path, data in newest.items():  # the log still covers these files, so they need no fsync
                if data is not None:
                    if damaged_files.read_expendable(Path(path), bytes) != data.encode():
                        write_whole(path, data.encode())
                elif not (is_damaged and folder_name(path) == "checks"):  # a lost line may have enabled maintenance
                    remove_file(path)
        self._changed |= newest.keys()
        if is_damaged:
            self._flush()
            damaged_files.set_aside(self._path, "a line has a wrong checksum")
        self._is_replayed = True

    def note(self, files: Mapping[str, bytes | None]) -> None:
        """Make changes durable by appending them to the log. Raises OSError.

        `files` maps each path to its new contents, or to None if the file was deleted. The caller has already changed
        the files themselves, without fsync.
        """
        self._changed |= files.keys()
        try:
            self._append(files)
        except OSError, UnicodeDecodeError:
            self.close()
            self._flush()
            remove_file(str(self._path))
            sync(self._directory)
            self._changed.clear()

    def _append(self, files: Mapping[str, bytes | None]) -> None:
        if self._fd < 0 or self._size > BYTES_MAX + 2 * self._begun_with:
            self._begin()
            return
        lines = b"".join(self._line(path, data) for path, data in files.items())
        try:
            _write_all(self._fd, lines)
            os.fdatasync(self._fd)
        except OSError:  # the log's contents are now unknown
            self._begin()
        self._size += len(lines)

    def end(self) -> None:
        """Flush the changed files and delete the log. If flushing takes longer than `END_S` seconds, stop and keep the
        log.
        """
        self.close()
        with suppress(OSError):
            self._flush(until=time.monotonic() + END_S)
            if self._is_replayed:
                self._path.unlink(missing_ok=True)

    def _flush(self, until: float = math.inf) -> None:
        """Make the changed files durable without the log. Raises OSError, also at the monotonic time `until`."""
        for path in self._changed:
            if time.monotonic() > until:
                raise TimeoutError
            with suppress(FileNotFoundError, PermissionError):
                sync(Path(path))
        self._sync_folders()

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _begin(self) -> None:
        """Start a new log that holds the current contents of the changed files.

        The directories are synced first, which makes deletions durable, so deleted files need no entry.
        """
        self.close()
        self._sync_folders()
        self._changed = {path for path in self._changed if Path(path).exists()}
        head = _checked({"boot": self._boot_id})
        lines = b"".join(self._line(path, Path(path).read_bytes()) for path in self._changed)
        write_durably(self._path, head + lines)
        self._fd = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
        self._size = self._begun_with = os.fstat(self._fd).st_size

    def _sync_folders(self) -> None:
        for folder in set(map(os.path.dirname, self._changed)):
            with suppress(FileNotFoundError):  # somebody has removed it
                sync(Path(folder))

    def _line(self, path: str, data: bytes | None) -> bytes:
        name = path.removeprefix(f"{self._directory}/")
        return _checked({"file": name, "data": None if data is None else data.decode()})


def this_boot() -> str:
    try:
        return _BOOT_ID.read_text("ascii").strip()
    except OSError:
        return ""


def _checked(value: dict[str, object]) -> bytes:
    text = fast_json.dumps(value)
    return b"%08x %b\n" % (zlib.crc32(text), text)


def _parse(data: bytes) -> tuple[list[dict[str, Any]], bool]:
    """Return the valid entries, and whether the log is damaged. An unfinished last line was never acknowledged."""
    found: list[dict[str, Any]] = []
    for line in data.split(b"\n"):
        crc, _, text = line.partition(b" ")
        if text and crc == b"%08x" % zlib.crc32(text):
            found.append(fast_json.loads(text))
    if not found:
        raise ValueError("no valid line")
    return found, len(found) < data.count(b"\n")


def folder_name(path: str) -> str:
    """Return the name of the directory that holds a file."""
    return path.rsplit("/", 2)[-2]


def remove_file(path: str) -> bool:
    """Delete a file, and return whether it existed. A missing file is no error, even on a read-only disk."""
    try:
        os.lstat(path)
        os.unlink(path)
    except FileNotFoundError, NotADirectoryError:
        return False
    except IsADirectoryError:
        damaged_files.set_aside(Path(path), "it is not a regular file")
    return True


def write_whole(path: str, data: bytes) -> None:
    """Replace a file atomically, without fsync."""
    beside = path.removesuffix(".json") + ".tmp"
    try:
        fd = os.open(beside, _CREATE, 0o600)
    except FileNotFoundError:
        folder = Path(path).parent
        for directory in (folder.parent, folder):  # `parents` would not give its mode to both
            directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        fd = os.open(beside, _CREATE, 0o600)
    try:
        _write_all(fd, data)
        if os.path.isdir(path):
            remove_file(path)
        os.replace(beside, path)
    except OSError:
        Path(beside).unlink(missing_ok=True)
        raise
    finally:
        os.close(fd)


def _write_all(fd: int, data: bytes) -> None:
    left = memoryview(data)
    while left:
        left = left[os.write(fd, left) :]
