"""Atomic and durable file writes, for everything in a data directory."""

import fcntl
import os
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import IO


@contextmanager
def atomic_file(path: Path, *, mode: int = 0o600, put: Callable[[str, Path], None] = os.replace) -> Iterator[IO[bytes]]:
    """Yield a temporary file that atomically and durably replaces `path` when the `with` block ends.

    If the block fails, `path` is unchanged and the temporary file is removed. `put(temporary, path)` moves the file
    into place; pass `os.link` to refuse to overwrite `path`.
    """
    import tempfile  # it is slow to import, and many commands only read

    fd, name = tempfile.mkstemp(prefix=f".{path.name}.", dir=path.parent)
    try:
        with open(fd, "w+b") as file:
            os.fchmod(fd, mode)
            yield file
            file.flush()
            os.fsync(fd)
        put(name, path)
    finally:
        with suppress(OSError):  # already renamed to `path`
            os.unlink(name)
    sync(path.parent)


def write_durably(path: Path, data: bytes, *, mode: int = 0o600) -> None:
    """Replace `path` atomically and durably with a file of this content and mode."""
    with atomic_file(path, mode=mode) as file:
        file.write(data)


def write_if_changed(path: Path, data: bytes, *, mode: int = 0o600) -> bool:
    """Call `write_durably` unless `path` already holds `data`. Return whether the file was written."""
    try:
        if path.read_bytes() == data:
            return False
    except FileNotFoundError:
        pass
    write_durably(path, data, mode=mode)
    return True


def sync(path: Path) -> None:
    """Make the content of a file, or the entries of a directory, durable (fsync)."""
    fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)


def write_once(path: Path, data: bytes) -> None:
    """Create `path` atomically with mode 0600, unless it already exists."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    with suppress(FileExistsError), atomic_file(path, put=os.link) as file:
        file.write(data)
    sync(path.parent)  # even if it existed: its creator may not have synced yet


@contextmanager
def exclusive(directory: Path) -> Iterator[None]:
    """Hold an exclusive lock on a directory during the `with` block, waiting for it if necessary.

    The agent and the server process use it so that they do not both create the node's key at first start.
    """
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)
