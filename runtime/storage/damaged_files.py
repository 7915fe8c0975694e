"""Reads the files of a data directory, and handles damage as `data_files.py` declares it.

A reader passes a function that parses the content. Any exception from that function means that the file is damaged, so
no reader has to foresee the kinds of damage. Messages never quote the content, which may be secret.
"""

import errno
import os
import shutil
import stat
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from rostra.runtime.observability import conditions
from rostra.runtime.storage.data_files import FILES, SET_ASIDE_SUFFIX
from rostra.runtime.storage.files import write_durably
from rostra.wire.errors import Conflict

#: A larger file counts as damaged.
FILE_BYTES_MAX = 256 << 20
#: The limits on what is kept for inspection in one directory.
SET_ASIDE_FILES_MAX = 4
SET_ASIDE_BYTES_MAX = 16 << 20
REBUILT = "Rostra rebuilds the file. If this happens again, look for disk errors in `dmesg`."
#: Errors that say nothing about the file.
_OUT_OF_RESOURCES = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)


class UnusableData(Conflict):
    """The data directory cannot be used until an operator repairs it (exit status 78)."""


class Damaged(Exception):
    """A file cannot be read or parsed. The argument says why."""


def read[T](path: Path, parse: Callable[[bytes], T], bytes_max: int = FILE_BYTES_MAX) -> T | None:
    """Return the parsed content of a file, or None if it is missing. Changes nothing.

    Raises Damaged, or OSError if the process lacks memory or file descriptors. `parse` may raise UnusableData.
    """
    try:
        status = path.stat()
        if not stat.S_ISREG(status.st_mode):
            raise Damaged("it is not a regular file")
        if status.st_size > bytes_max:
            raise Damaged(f"it is larger than {bytes_max} bytes")
        data = path.read_bytes()
    except FileNotFoundError, NotADirectoryError:
        return None
    except OSError as error:
        if error.errno in _OUT_OF_RESOURCES:
            raise
        raise Damaged(f"it cannot be read: {error.strerror}") from None
    try:
        return parse(data)
    except UnusableData, MemoryError, ImportError, OSError:
        raise
    except Exception:
        raise Damaged("its content is invalid" if data else "it is empty") from None


def read_essential[T](path: Path, parse: Callable[[bytes], T], remedy: str) -> T | None:
    """Like `read`, but raise UnusableData with the path and the remedy if the file is damaged."""
    try:
        return read(path, parse)
    except Damaged as damage:
        raise UnusableData(f"{path}: damaged ({damage}); restore it, or {remedy}") from None


def read_expendable[T](path: Path, parse: Callable[[bytes], T], bytes_max: int = FILE_BYTES_MAX) -> T | None:
    """Like `read`, but set a damaged file aside and return None, so that the caller rebuilds it like a missing one."""
    try:
        return read(path, parse, bytes_max)
    except Damaged as damage:
        set_aside(path, str(damage))
        return None


def write_expendable(path: Path, data: bytes, validate: Callable[[bytes], object]) -> None:
    """Store `data` unless the file has it already. A damaged file is set aside first. Raises OSError."""

    def is_current(stored: bytes) -> bool:
        if stored != data:
            validate(stored)
        return stored == data

    if not read_expendable(path, is_current):
        write_durably(path, data)


def set_aside(path: Path, why: str, remedy: str = REBUILT) -> None:
    """Rename a damaged file to NAME.damaged, and report a warning. Never raises OSError.

    The oldest such files of the directory are deleted if they exceed the limits.
    """
    target = path.with_name(path.name + SET_ASIDE_SUFFIX)
    if not os.path.lexists(path):  # another process of this node was first
        return
    try:
        _delete(target)
        path.rename(target)
    except OSError as error:
        report(path, f"is damaged ({why}), and cannot be set aside: {error.strerror}", f"Remove {path}.")
        return
    with suppress(OSError):
        _prune(target)
    outcome = f"set aside as {target.name}" if os.path.lexists(target) else "deleted, because it is too large to keep"
    report(path, f"was damaged ({why}), and was {outcome}", remedy)


def report(path: Path, problem: str, remedy: str) -> None:
    """Report a warning about a file. All files of one pattern are one part, which limits the number of parts."""
    pattern = max((one.pattern for one in FILES if path.match(one.pattern)), key=len, default=path.name)
    conditions.report(f"file {pattern}", f"{path} {problem}", remedy, for_s=conditions.EVENT_S)


def _prune(newest: Path) -> None:
    others = [path for path in newest.parent.glob(f"*{SET_ASIDE_SUFFIX}") if path != newest]
    others.sort(key=lambda path: path.lstat().st_ctime_ns, reverse=True)
    kept_sizes: list[int] = []
    for path in (newest, *others):
        inside = () if path.is_symlink() else path.rglob("*")
        size = sum(each.lstat().st_size for each in (path, *inside))
        if len(kept_sizes) < SET_ASIDE_FILES_MAX and sum(kept_sizes) + size <= SET_ASIDE_BYTES_MAX:
            kept_sizes.append(size)
        else:
            _delete(path)


def _delete(path: Path) -> None:
    try:
        path.unlink(missing_ok=True)
    except IsADirectoryError:
        path.chmod(0o700)
        shutil.rmtree(path)
