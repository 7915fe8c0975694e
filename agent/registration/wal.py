"""What became of the agent's files of late, in one file: one wait for the disk, however many of them change.

A change is written to its own file, which may still be in the machine's memory, and to the end of `recent`, which is
not. After a crash of the machine `replay` makes the files from it; after one of the agent they are as they should be.
An agent that stops in order leaves no `recent`: older versions know nothing of it, nor do people who remove files.

    line := CRC-32 of the rest (8 hex digits) SPACE json
    json := {"boot": id}, the first one, or {"file": name, "data": text or null where there shall be no such file}

All of this waits for the disk: it runs in the one thread of `local_files.py`.
"""

from __future__ import annotations

import os
import time
import zlib
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

import orjson

from rostra.runtime.files import sync, write_durably

BYTES_MAX = 4 << 20
#: How long an agent that stops waits for the disk at most.
END_S = 0.3
_BOOT_ID = Path("/proc/sys/kernel/random/boot_id")


class WriteAheadLog:
    """`directory` has the files that it stands for, one folder deep."""

    def __init__(self, directory: Path, *, boot_id: str = "") -> None:
        self._directory = directory
        self._path = directory / "recent"
        self._boot_id = boot_id or _this_boot()
        self._fd = -1
        self._size = self._begun_with = 0
        self._changed: set[Path] = set()  # files that may not be on the disk by themselves
        self._is_replayed = False

    def replay(self) -> None:
        """To be called before a file is read; later calls do nothing. Raises OSError."""
        if self._is_replayed:
            return
        first, *lines = _read_lines(self._path) or [{}]
        newest = {self._directory / str(line["file"]): line["data"] for line in lines}
        if newest and (not self._boot_id or first.get("boot") != self._boot_id):
            for path, data in newest.items():  # it stands for them still: nothing here waits for the disk
                if data is None:
                    path.unlink(missing_ok=True)
                elif _read(path) != data.encode():
                    write_whole(path, data.encode())
        self._changed |= newest.keys()
        self._is_replayed = True

    def note(self, files: Mapping[Path, bytes | None]) -> None:
        """The files are so already, and durably when this returns. Raises OSError."""
        self._changed |= files.keys()
        if self._fd < 0 or self._size > BYTES_MAX + 2 * self._begun_with:
            self._begin()
            return
        lines = b"".join(self._line(path, data) for path, data in files.items())
        try:
            _write_all(self._fd, lines)
            os.fdatasync(self._fd)
        except OSError:  # nobody knows what is in it now
            self._begin()
        self._size += len(lines)

    def end(self) -> None:
        """Have the files on the disk by themselves, and go. Where that takes too long, all stays as it is."""
        self.close()
        until = time.monotonic() + END_S
        with suppress(OSError):
            for path in self._changed:
                if time.monotonic() > until:
                    return
                with suppress(FileNotFoundError):
                    sync(path)
            self._sync_folders()
            if self._is_replayed:
                self._path.unlink(missing_ok=True)

    def close(self) -> None:
        if self._fd >= 0:
            os.close(self._fd)
            self._fd = -1

    def _begin(self) -> None:
        """Once more from the beginning, with the files that are there. Those that are gone are so for good."""
        self.close()
        self._sync_folders()
        self._changed = {path for path in self._changed if path.exists()}
        head = _checked({"boot": self._boot_id})
        write_durably(self._path, head + b"".join(self._line(path, path.read_bytes()) for path in self._changed))
        self._fd = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
        self._size = self._begun_with = os.fstat(self._fd).st_size

    def _sync_folders(self) -> None:
        for folder in {path.parent for path in self._changed}:
            with suppress(FileNotFoundError):  # somebody has removed it
                sync(folder)

    def _line(self, path: Path, data: bytes | None) -> bytes:
        name = str(path.relative_to(self._directory))
        return _checked({"file": name, "data": None if data is None else data.decode()})


def _this_boot() -> str:
    try:
        return _BOOT_ID.read_text("ascii").strip()
    except OSError:
        return ""


def _checked(value: dict[str, Any]) -> bytes:
    text = orjson.dumps(value)
    return b"%08x %b\n" % (zlib.crc32(text), text)


def _read_lines(path: Path) -> list[dict[str, Any]]:
    """Up to the first that is not whole: nobody was told that it is safe."""
    found: list[dict[str, Any]] = []
    with suppress(FileNotFoundError):
        for line in path.read_bytes().split(b"\n"):
            crc, _, text = line.partition(b" ")
            if not text or crc != b"%08x" % zlib.crc32(text):
                break
            found.append(orjson.loads(text))
    return found


def _read(path: Path) -> bytes | None:
    try:
        return path.read_bytes()
    except FileNotFoundError:
        return None


def write_whole(path: Path, data: bytes) -> None:
    """The whole file in the place of `path`; it may not be on the disk yet."""
    for directory in (path.parent.parent, path.parent):  # `parents` would not give its mode to both
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    beside = path.with_suffix(".tmp")
    fd = os.open(beside, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    try:
        _write_all(fd, data)
    finally:
        os.close(fd)
    os.replace(beside, path)


def _write_all(fd: int, data: bytes) -> None:
    left = memoryview(data)
    while left:
        left = left[os.write(fd, left) :]
