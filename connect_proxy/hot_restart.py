"""Hot restart: a new proxy process takes over the ports of an old process without refusing or losing a connection.

- The new process sends SIGUSR1, which asks the old process to share its ports. It repeats that as a heartbeat.
- The new process listens on the same ports, and has the kernel steer every new connection to its own sockets.
- The new process sends SIGUSR2. If it fails before this step, the old process keeps serving.
- The old process accepts the connections in its backlog, closes its listeners, and exits after its last connection.

The supervisor relays these signals (`agent/proxies/supervision/builtin.py`).

Sockets share a port when all have SO_REUSEPORT, which takes effect as soon as it is set (socket(7)). The kernel numbers
the sockets in the order in which they started listening. A BPF filter steers connections by returning a socket's
number. If no socket has that number, the kernel chooses a socket.

A listener moves between this proxy and Envoy in the same way (`agent/proxies/envoy/handover.py`). In that case the
agent announces each step in the proxy's configuration, instead of by a signal. This proxy attaches the BPF filter for
moves in both directions.
"""

import os
import signal
import socket
import struct
from typing import TYPE_CHECKING, Final

if TYPE_CHECKING:
    from rostra.connect_proxy.loop import Loop

HEARTBEAT_S: Final = 1.0
#: How long the old process keeps listening, because a TCP handshake that began there also ends there.
HANDSHAKES_S: Final = 2.0
#: The connections of a retired process, or of a listener that has moved to another proxy, are closed after this long.
RETIRED_S_MAX: Final = 24 * 3600.0
#: The drain time after the removal of a listener.
DRAIN_S: Final = 60.0
#: The steps of moving a listener. SHARE: let Envoy listen too. RELEASE: send all new connections to Envoy. JOIN: listen
#: beside Envoy, and take all new connections.
SHARE = "share"
RELEASE = "release"
JOIN = "join"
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


class Predecessor:
    """The process whose ports this one takes over. Call the methods on the event loop's thread."""

    def __init__(self, pid: int) -> None:
        self._pid = pid

    def ask_for_ports(self, loop: Loop) -> None:
        """Send SIGUSR1 now, and repeatedly until `retire` is called."""
        self._send(signal.SIGUSR1)
        if self._pid:
            loop.call_later(HEARTBEAT_S, lambda: self.ask_for_ports(loop))

    def retire(self) -> None:
        self._send(signal.SIGUSR2)
        self._pid = 0

    def _send(self, number: signal.Signals) -> None:
        try:
            if self._pid:
                os.kill(self._pid, number)
        except ProcessLookupError:
            self._pid = 0
