"""Read and write whole files that may be streams: `-`, a pipe, or a name such as /dev/stdout.

`runtime/parsing/inputs.py` reads text from any stream. This module is for output, and for input that is read twice.
"""

import errno
import os
import stat
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import IO

from rostra.cli.output import flush, note, say
from rostra.runtime.process import syscalls

STANDARD = "-"
#: A little more than the largest snapshot.
STREAM_BYTES_MAX = 1100 << 20
_LINKS_MAX = 40


def open_seekable(name: str) -> IO[bytes]:
    """Open a file for reading. A stream is first copied into memory, so no decrypted data reaches a disk.

    Raises OSError.
    """
    file = open(os.dup(0) if name == STANDARD else name, "rb")  # noqa: SIM115
    if stat.S_ISREG(os.fstat(file.fileno()).st_mode) and not file.tell():
        return file
    with file:
        if file.isatty():
            raise OSError(errno.EINVAL, "it is a terminal; redirect a file or a pipe to it")
        copy = memory_file()
        while chunk := file.read(1 << 20):
            if copy.tell() + copy.write(chunk) > STREAM_BYTES_MAX:
                copy.close()
                raise OSError(errno.EFBIG, f"it has more than {STREAM_BYTES_MAX >> 20} MiB")
    if not copy.tell():
        copy.close()
        raise OSError(errno.ENODATA, "it is empty; check the command that writes to it")
    copy.seek(0)
    return copy


def memory_file() -> IO[bytes]:
    return open(syscalls.memfd_create("stream"), "w+b")


def is_stream(name: str) -> bool:
    return _descriptor(name) is not None or Path(name).is_fifo()


def is_stdout(name: str) -> bool:
    return _descriptor(name) == 1


def teller(name: str) -> Callable[..., None]:
    """Return `say`, or else `note` if standard output must carry nothing but the file `name`."""
    return note if is_stream(name) else say


@contextmanager
def output_file(
    name: str, *, mode: int = 0o600, put: Callable[[str, Path], None] = os.replace, is_binary: bool = False
) -> Iterator[IO[bytes]]:
    """Yield a stream, or else a file as `atomic_file` does. Raises OSError.

    A stream gets the data at once. So make the data complete first, if a reader could take a part for the whole.
    """
    if not is_stream(name):
        from rostra.runtime.storage.files import atomic_file

        if Path(name).exists() and not Path(name).is_file():
            raise OSError(errno.EINVAL, "it is neither a regular file nor a pipe", name)
        with atomic_file(Path(name), mode=mode, put=put) as file:
            yield file
        return
    flush()
    descriptor = _descriptor(name)
    if descriptor is None and not _is_trusted(os.stat(name)):
        raise OSError(errno.EPERM, "this pipe belongs to another user", name)
    with open(os.open(name, os.O_WRONLY) if descriptor is None else os.dup(descriptor), "wb") as stream:
        if is_binary and stream.isatty():
            raise OSError(errno.EINVAL, "it is a terminal; redirect it to a file or a pipe", name)
        yield stream
        stream.flush()
        if stat.S_ISREG(os.fstat(stream.fileno()).st_mode):
            os.fsync(stream.fileno())


def _descriptor(name: str) -> int | None:
    """Return the descriptor of this process that `name` stands for. A link of another user stands for none."""
    if name == STANDARD:
        return 1
    path = Path(name)
    for _ in range(_LINKS_MAX):
        if path.parent.resolve() == Path("/proc/self/fd").resolve() and path.name.isdecimal():
            return int(path.name)
        if not path.is_symlink() or not _is_trusted(path.lstat()):
            break
        path = path.parent / path.readlink()
    return None


def _is_trusted(about: os.stat_result) -> bool:
    return about.st_uid in (0, os.geteuid())
