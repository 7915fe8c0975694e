"""Reset single TCP connections of a running Envoy, which has no API for that.

Envoy's parent duplicates the socket with pidfd_getfd(2) and disconnects it. The peer gets a TCP reset, and Envoy gets
an error on which it closes the other half of the relayed connection. That half ends with a reset only if it is selected
too. This needs Linux 5.6 and permission to trace Envoy.
"""

import errno
import os
import socket
import struct
import subprocess
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from typing import Any, NamedTuple

from rostra.connect_proxy.hot_restart import take_all
from rostra.runtime.process import syscalls
from rostra.wire.values.address import split_host_port, unmapped

#: A host and a port, or the path of a Unix socket and 0.
Address = tuple[str, int]
#: The local and the remote address of a socket.
Ends = tuple[Address, Address]

_UNSPECIFIED = struct.pack("H14x", socket.AF_UNSPEC)


class Selection(NamedTuple):
    """The sockets to reset: `connections`, and all that were accepted at `listeners` except for `spared`."""

    connections: Collection[Ends] = ()
    listeners: Collection[Address] = ()
    spared: Collection[Ends] = ()
    #: The listeners whose new connections must go to the other process that listens on their port.
    released: Collection[Address] = ()

    def includes(self, ends: Ends) -> bool:
        if ends in self.connections:
            return True
        return ends not in self.spared and any(covers(listener, ends[0]) for listener in self.listeners)


def covers(listener: Address, local: Address) -> bool:
    """Return whether a listener accepts connections to the address `local`."""
    return listener[1] == local[1] and listener[0] in (local[0], "0.0.0.0", "::")


def why_not_permitted(user_id: int, group_id: int) -> str:
    """Return why this process cannot reset the connections of a child with these IDs, or "" if it can.

    This tries it on a shell, because the result decides Envoy's command line. Call it in a thread.
    """
    ids: dict[str, Any] = {"user": user_id, "group": group_id} if user_id != os.geteuid() else {}
    pipe = subprocess.PIPE
    try:
        with subprocess.Popen(["/bin/sh", "-c", "echo; read _"], stdin=pipe, stdout=pipe, env={}, **ids) as child:
            assert child.stdout
            child.stdout.readline()
            with _opened(child.pid) as pidfd, os.scandir(f"/proc/{child.pid}/fd"):
                os.close(syscalls.pidfd_getfd(pidfd, 0))
    except OSError as error:
        return lasting_cause(error)
    return ""


def lasting_cause(error: OSError) -> str:
    """Describe an error of `reset`, or return "" if it is a shortage that a later attempt may not meet."""
    is_transient = error.errno in (errno.EMFILE, errno.ENFILE, errno.ENOMEM, errno.ENOBUFS, errno.EAGAIN)
    return "" if is_transient else error.strerror or repr(error)


def reset(pid: int, selection: Selection) -> set[Ends]:
    """Reset the selected connections of the process `pid`, and return them. Raises OSError.

    This inspects every descriptor of the process, so call it in a thread. A process that has exited has no connections.
    """
    done: set[Ends] = set()
    for borrowed in borrow_all(pid):
        if (ends := _ends_of(borrowed)) is not None and selection.includes(ends):
            _forbid_orderly_close(borrowed)
            done.add(ends)
        elif ends is None and borrowed.proto == socket.IPPROTO_TCP:
            with suppress(OSError):  # it does not share its port
                if borrowed.getsockname()[:2] in selection.released:
                    take_all(borrowed)
    for borrowed in borrow_all(pid) if done else ():
        if _ends_of(borrowed) in done:
            disconnect(borrowed)
    return done


def borrow_all(pid: int) -> Iterator[socket.socket]:
    """Yield a duplicate of each socket of the process `pid`, which is closed before the next. Raises OSError."""
    with suppress(ProcessLookupError, FileNotFoundError), _opened(pid) as pidfd:
        for name in os.listdir(f"/proc/{pid}/fd"):
            if (duplicate := _duplicate(pidfd, int(name))) is None:
                continue
            try:
                # Without SOCK_NONBLOCK, a default timeout would make Python change the mode that it shares with Envoy.
                borrowed = socket.socket(type=socket.SOCK_STREAM | socket.SOCK_NONBLOCK, fileno=duplicate)
            except OSError:
                os.close(duplicate)
                continue
            with borrowed:
                yield borrowed


def disconnect(sock: socket.socket) -> None:
    """End a connection for all processes that have its socket. Raises OSError."""
    if sock.family == socket.AF_UNIX:
        sock.shutdown(socket.SHUT_RDWR)
    else:
        # Unlike shutdown(2), this discards buffered data, and cannot be taken for a half-close.
        syscalls.call_libc("connect", sock.fileno(), _UNSPECIFIED, len(_UNSPECIFIED))


def parse_address(text: str) -> Address:
    """Parse an address as Envoy logs it: `10.0.0.1:80` or `[fd00::1]:80`. Raises ValueError."""
    host, port = split_host_port(text)
    return _plain(host), int(port)


def _forbid_orderly_close(sock: socket.socket) -> None:
    """Make Envoy's own `close` send a reset, and hold back its close_notify, in case Envoy is faster than we are."""
    if sock.family != socket.AF_UNIX:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_CORK, 1)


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


def _ends_of(sock: socket.socket) -> Ends | None:
    """Return the addresses of a connected TCP or Unix socket, or None for any other socket."""
    with suppress(OSError):
        if sock.proto == socket.IPPROTO_TCP:
            local = sock.getsockname()
            remote = sock.getpeername()
            return (_plain(local[0]), local[1]), (_plain(remote[0]), remote[1])
        if sock.family == socket.AF_UNIX:
            return (os.fsdecode(sock.getsockname()), 0), (os.fsdecode(sock.getpeername()), 0)
    return None


def _plain(host: str) -> str:
    """Return an IP address without its zone, and an IPv4-mapped address as IPv4."""
    return unmapped(host).partition("%")[0]
