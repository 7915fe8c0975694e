"""Hot restart: a new proxy process takes over the ports of an old process without refusing or losing a connection.

The new process asks the old process to share its ports (SIGUSR1), listens on the same ports, and has the kernel steer
every new connection to the new sockets. Then it sends SIGUSR2. The old process accepts the connections in its backlog,
closes its listeners, and exits after its last connection. If the new process fails before SIGUSR2, the old process
keeps serving.

Sockets share a port when all have SO_REUSEPORT, which takes effect as soon as it is set (socket(7)). The kernel numbers
the sockets in the order in which they listened. A BPF filter selects a socket by number; if no socket has that number,
the kernel chooses.

A listener moves between this proxy and Envoy in the same way (`agent/envoy/handover.py`). In that case the agent
announces each step (SHARE, RELEASE or JOIN) in the proxy's configuration snapshot, and this proxy attaches the BPF
filter whichever way the listener moves.
"""

from __future__ import annotations

import os
import signal
import socket
import struct
from contextlib import suppress
from typing import Final

#: How long the old process keeps listening, because a TCP handshake that began there also ends there.
HANDSHAKES_S: Final = 2.0
#: A retired process exits after this long, even with open connections.
RETIRED_S_MAX: Final = 24 * 3600.0
#: After a listener has moved to or from Envoy, the connections of the old proxy have this long to finish.
DRAIN_S: Final = 60.0
#: Let Envoy listen too; send it all new connections; listen beside Envoy and take all new connections.
SHARE, RELEASE, JOIN = "share", "release", "join"
_SO_ATTACH_REUSEPORT_CBPF: Final = 51  # Linux, asm-generic/socket.h
_RETURN: Final = 0x06  # BPF_RET | BPF_K


def share(sock: socket.socket, is_shared: bool = True) -> None:
    """Set SO_REUSEPORT, which lets other sockets of the same user listen on this socket's port.

    To share a port that is already in use, call this before `bind`.
    """
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, is_shared)


def give_to(sock: socket.socket, user_id: int) -> None:
    """Change the user who owns the socket. Raises OSError.

    Sockets can share a port only if the same user owns them, and Envoy runs as a different user.
    """
    if os.fstat(sock.fileno()).st_uid != user_id:
        os.fchown(sock.fileno(), user_id, -1)


def take_all(sock: socket.socket) -> None:
    """Steer all new connections to the second of the two sockets that listen on this port. Raises OSError."""
    import ctypes  # agents import this module for its constants, and do not need it

    program = ctypes.create_string_buffer(struct.pack("HBBI", _RETURN, 0, 0, 1))
    filter_ = struct.pack("HP", 1, ctypes.addressof(program))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_REUSEPORT_CBPF, filter_)


def tell(pid: int, number: signal.Signals) -> None:
    """Send a signal to the old proxy process. Do nothing if that process has already exited."""
    with suppress(ProcessLookupError):
        os.kill(pid, number)
