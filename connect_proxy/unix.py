"""Unix sockets of the built-in proxy: connecting to an application, and listening for an upstream.

The application may be able to write to the socket's directory, and the proxy may have more permissions than the
application. To keep the application from abusing those permissions, the proxy never follows a symbolic link at a
socket's path, and never replaces a file that is not a socket.
"""

import errno
import os
import secrets
import socket
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress


def connect(sock: socket.socket, path: str) -> int:
    """Connect to the socket at `path`, and return 0 or the errno. A missing socket gives ECONNREFUSED."""
    try:
        with _pinned(path) as pinned:
            return sock.connect_ex(pinned)
    except FileNotFoundError:
        return errno.ECONNREFUSED
    except OSError as error:
        return error.errno or errno.EINVAL


def listen(sock: socket.socket, path: str, mode: int, backlog: int, *, takes_over: bool) -> int:
    """Listen at `path`, and return the socket's inode for `remove`. Raises OSError.

    The socket file appears atomically, with `mode` already set. An existing socket is replaced if no process listens on
    it, or if `takes_over` is set.
    """
    with suppress(FileNotFoundError), _pinned(path) as pinned, socket.socket(socket.AF_UNIX) as probe:
        probe.setblocking(False)
        if not takes_over and probe.connect_ex(pinned) != errno.ECONNREFUSED:
            raise OSError(errno.EADDRINUSE, os.strerror(errno.EADDRINUSE))
    directory = os.open(os.path.dirname(path), os.O_PATH | os.O_DIRECTORY)
    temporary = f"/proc/self/fd/{directory}/.rostra-{secrets.token_hex(8)}"
    try:
        sock.bind(temporary)
        with _pinned(temporary) as pinned:
            os.chmod(pinned, mode)
            inode = os.stat(pinned).st_ino
        sock.listen(backlog)
        os.rename(temporary, path)
    finally:
        with suppress(OSError):
            os.unlink(temporary)
        os.close(directory)
    return inode


def is_abandoned(path: str, inode: int) -> bool:
    """Return whether the socket that `listen` made is no longer at `path`, and no other process listens there."""
    with suppress(OSError):
        if os.lstat(path).st_ino == inode:
            return False
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        return connect(probe, path) == errno.ECONNREFUSED
    return False


def remove(path: str, inode: int) -> None:
    """Remove the socket that `listen` made, unless another process has replaced it."""
    with suppress(OSError):
        if os.lstat(path).st_ino == inode:
            os.unlink(path)


@contextmanager
def _pinned(path: str) -> Iterator[str]:
    """Yield a /proc/self/fd path that keeps referring to the socket now at `path`, even if `path` is replaced.

    Raises OSError if `path` is not a socket.
    """
    descriptor = os.open(path, os.O_PATH | os.O_NOFOLLOW)
    try:
        if not stat.S_ISSOCK(os.fstat(descriptor).st_mode):
            raise OSError(errno.ENOTSOCK, "a file that is no socket has this path")
        yield f"/proc/self/fd/{descriptor}"
    finally:
        os.close(descriptor)
