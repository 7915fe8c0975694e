"""Reset single TCP connections of a running Envoy, which has no API for that.

The agent duplicates Envoy's socket with pidfd_getfd(2) and disconnects it. The peer gets a TCP reset, and Envoy gets an
error on which it closes the other half of the relayed connection. This needs Linux 5.6 and permission to trace Envoy.
"""

from __future__ import annotations

import errno
import os
import socket
import struct
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress

from rostra.runtime import syscalls
from rostra.wire.address import unmapped

#: A host and a port.
Address = tuple[str, int]
#: The local and the remote address of a TCP socket.
Ends = tuple[Address, Address]

_CREDENTIALS = struct.Struct("iII")
_UNSPECIFIED = struct.pack("H14x", socket.AF_UNSPEC)


def peer_pid(unix_socket: socket.socket) -> int:
    """Return the process that connected the other end of a Unix socket, or 0 if it is in another PID namespace."""
    return int(_CREDENTIALS.unpack(unix_socket.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size))[0])


def why_not_permitted(pid: int) -> str:
    """Return why this process cannot reset the connections of the process `pid`, or "" if it can."""
    try:
        with _opened(pid) as pidfd, os.scandir(f"/proc/{pid}/fd"):
            if (duplicate := _duplicate(pidfd, 0)) is not None:
                os.close(duplicate)
    except OSError as error:
        return lasting_cause(error)
    return ""


def lasting_cause(error: OSError) -> str:
    """Describe an error of `reset`, or return "" if it is a shortage that a later attempt may not meet."""
    is_transient = error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EAGAIN)
    return "" if is_transient else error.strerror or repr(error)


def reset(pid: int, wanted: Collection[Ends]) -> set[Ends]:
    """Reset those of the connections `wanted` that the process `pid` has, and return them. Raises OSError.

    This inspects every descriptor of the process, so call it in a thread. A process that has exited has no connections.
    """
    done: set[Ends] = set()
    with suppress(ProcessLookupError, FileNotFoundError), _opened(pid) as pidfd:
        for name in os.listdir(f"/proc/{pid}/fd"):
            if (duplicate := _duplicate(pidfd, int(name))) is None:
                continue
            try:
                if (ends := _ends_of(duplicate)) is not None and ends in wanted:
                    # Unlike shutdown(2), this discards buffered data, and cannot be taken for a half-close.
                    syscalls.call_libc("connect", duplicate, _UNSPECIFIED, len(_UNSPECIFIED))
                    done.add(ends)
            finally:
                os.close(duplicate)
    return done


def parse_address(text: str) -> Address:
    """Parse an address as Envoy logs it: `10.0.0.1:80` or `[fd00::1]:80`. Raises ValueError."""
    host, _, port = text.rpartition(":")
    return _plain(host.strip("[]")), int(port)


@contextmanager
def _opened(pid: int) -> Iterator[int]:
    pidfd = syscalls.pidfd_open(pid)
    try:
        yield pidfd
    finally:
        os.close(pidfd)


def _duplicate(pidfd: int, descriptor: int) -> int | None:
    """Return a duplicate of the process's descriptor, or None if the process has closed it. Raises OSError."""
    try:
        return syscalls.pidfd_getfd(pidfd, descriptor)
    except OSError as error:
        if error.errno != errno.EBADF:
            raise
    return None


def _ends_of(descriptor: int) -> Ends | None:
    """Return the addresses of a connected TCP socket, or None for any other descriptor."""
    with suppress(OSError):
        # Without SOCK_NONBLOCK, a default timeout would make Python change the mode that it shares with Envoy.
        borrowed = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=descriptor)
        try:
            if borrowed.proto == socket.IPPROTO_TCP:
                local = borrowed.getsockname()
                remote = borrowed.getpeername()
                return (_plain(local[0]), local[1]), (_plain(remote[0]), remote[1])
        finally:
            borrowed.detach()
    return None


def _plain(host: str) -> str:
    """Return an IP address without its zone, and an IPv4-mapped address as IPv4."""
    return unmapped(host).partition("%")[0]
