"""A server's listening sockets: its RPC port and its local Unix socket."""

import errno
import os
import socket
import struct
import tempfile
from pathlib import Path
from typing import NamedTuple

from rostra.runtime.network import listeners
from rostra.wire.errors import Conflict


def listen(host: str, port: int) -> socket.socket:
    """Listen on the RPC port. Raises Conflict, whose message names the flag to change."""
    try:
        listener = listeners.listen(host, port, 1024, dual_stack=True)
    except OSError as e:
        flag = "-bind" if e.errno == errno.EADDRNOTAVAIL else "-server-port or ports.server"
        raise Conflict(f"cannot listen for RPC on {host}:{port}: {e.strerror}; change it with {flag}") from None
    # The kernel hands a connection over with its first bytes or its end, else after a second. See `has_hung_up`.
    listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_DEFER_ACCEPT, 1)
    return listener


def listen_locally(path: Path) -> socket.socket:
    """Listen on a Unix socket that only this user can reach, replacing any file at `path`."""
    path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
    path.unlink(missing_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_CLOEXEC)
    old = os.umask(0o177)
    try:
        listener.bind(str(path))
    finally:
        os.umask(old)
    listener.listen(128)
    return listener


class PeerProcess(NamedTuple):
    pid: int
    uid: int

    @property
    def is_trusted(self) -> bool:
        """True if the process runs as root or as this process's user."""
        return self.uid in (0, os.geteuid())


def peer_process(accepted: socket.socket) -> PeerProcess:
    """Return the process at the other end of a Unix socket."""
    pid, uid, _ = struct.unpack("3i", accepted.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))
    return PeerProcess(pid, uid)


def has_hung_up(accepted: socket.socket) -> bool:
    """Return whether the peer closed the connection without sending data.

    This is common: each agent opens such a connection once a minute to measure the round-trip time.
    """
    try:
        return not accepted.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT)
    except OSError as e:
        return not isinstance(e, BlockingIOError)


def socket_path(directory: Path) -> Path:
    """Return the path for the server's Unix socket, which is normally in the data directory.

    The kernel limits a socket's path to 107 bytes. If the normal path would come close to that length, the socket is
    placed in a new temporary directory instead.
    """
    path = (directory / "server" / "core.sock").absolute()
    if len(os.fsencode(path)) <= 100:
        return path
    base = Path(os.environ.get("XDG_RUNTIME_DIR") or tempfile.gettempdir())
    return Path(tempfile.mkdtemp(prefix=f"rostra-{os.getpid()}-", dir=base)) / "core.sock"
