"""One proxy process takes over the ports of another, and no connection is refused or lost meanwhile.

The new one asks the old one to share (SIGUSR1), listens beside it, and has the kernel give it every new connection.
Then it tells the old one to retire (SIGUSR2): that accepts what has come before, lets go of its ports, and ends with
its last connection. Where the new one never gets so far, the old one serves on.

Sockets share a port when all have SO_REUSEPORT, which counts from the moment it is set (socket(7)). The kernel has them
in the order in which they listened. A filter chooses one by its number; where there is none, the kernel chooses.

A listener moves between this proxy and Envoy in the same way (`agent/envoy/handover.py`). There the snapshot says when
to SHARE, RELEASE or JOIN, and this proxy attaches the filter in both directions.
"""

from __future__ import annotations

import os
import signal
import socket
import struct
from contextlib import suppress
from typing import Final

#: A handshake that began with the old process ends there: so long it still listens.
HANDSHAKES_S: Final = 2.0
#: A retired process ends at last, whatever still goes through it.
RETIRED_S_MAX: Final = 24 * 3600.0
#: After a listener has moved to or from Envoy, the connections of the old proxy have this long to finish.
DRAIN_S: Final = 60.0
#: Let Envoy listen too; send it all new connections; listen beside Envoy and take all new connections.
SHARE, RELEASE, JOIN = "share", "release", "join"
_SO_ATTACH_REUSEPORT_CBPF: Final = 51  # Linux, asm-generic/socket.h
_RETURN: Final = 0x06  # BPF_RET | BPF_K


def share(sock: socket.socket, is_shared: bool = True) -> None:
    """Whether others of this user may listen on the same port from now on. Before `bind` for one that joins."""
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, is_shared)


def give_to(sock: socket.socket, user_id: int) -> None:
    """Only sockets of one owner can share a port, and root runs Envoy as another user. Raises OSError."""
    if os.fstat(sock.fileno()).st_uid != user_id:
        os.fchown(sock.fileno(), user_id, -1)


def take_all(sock: socket.socket) -> None:
    """Of the two that listen on this port, the second one gets all new connections. Raises OSError."""
    import ctypes  # agents import this module for its constants, and do not need it

    program = ctypes.create_string_buffer(struct.pack("HBBI", _RETURN, 0, 0, 1))
    filter_ = struct.pack("HP", 1, ctypes.addressof(program))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_REUSEPORT_CBPF, filter_)


def tell(pid: int, number: signal.Signals) -> None:
    """A predecessor that has ended needs nothing."""
    with suppress(ProcessLookupError):
        os.kill(pid, number)
