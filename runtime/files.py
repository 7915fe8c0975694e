"""Files that are whole and on the disk, or as they were: how everything below a data directory is written."""

from __future__ import annotations

import fcntl
import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO


@contextmanager
def atomic_file(path: Path, *, mode: int = 0o600, put: Callable[[str, Path], None] = os.replace) -> Iterator[IO[bytes]]:
    """A file to be filled, which takes the place of `path` when the block ends, whole and on the disk.

    Where the block fails, `path` is as it was, and nothing lies beside it. `put` gives the file its name.
    """
    fd, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with open(fd, "w+b") as file:
            os.fchmod(fd, mode)
            yield file
            file.flush()
            os.fsync(fd)
        put(name, path)
    finally:
        with suppress(OSError):  # it has gone to `path`
            os.unlink(name)
    sync(path.parent)


def write_durably(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """Replace `path` by a file of `mode` that is on the disk, whole, when this returns; or leave it as it was."""
    with atomic_file(path, mode=mode) as file:
        file.write(data)


def write_if_changed(path: Path, data: bytes, *, mode: int = 0o600) -> bool:
    """`write_durably` unless `path` holds `data` already. True when it was written."""
    try:
        if path.read_bytes() == data:
            return False
    except FileNotFoundError:
        pass
    write_durably(path, data, mode=mode)
    return True


def sync(path: Path) -> None:
    """Make what is in the file `path` durable, or the names in the directory."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def write_once(path: Path, data: bytes) -> None:
    """Make `path` with `data` and mode 0600 in one step; a second writer leaves the first one's."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with suppress(FileExistsError), atomic_file(path, put=os.link) as file:
        file.write(data)
    sync(path.parent)  # also where it was there: the first writer may not have come so far


@contextmanager
def exclusive(directory: Path) -> Iterator[None]:
    """One process at a time: the agent and the core of a host open the same identity at first start."""
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)
