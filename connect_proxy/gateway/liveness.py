"""Detect that the host at the other end of a connection has gone without closing it, as after a loss of power.

Keepalives cover an idle connection. The kernel sends none while data is unacknowledged, and retransmits that for 15
minutes, so `is_dead` covers that case. TCP_USER_TIMEOUT would also close a live connection whose receiver is not
reading.
"""

import socket
import struct
from typing import Final

#: A connection whose other end has acknowledged nothing for this long is dead.
DEAD_S: Final = 25
#: How often `is_dead` is called for each connection.
CHECK_S: Final = 5.0
KEEPALIVE: Final = (
    (socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1),
    (socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, DEAD_S - 15),
    (socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 5),
    (socket.IPPROTO_TCP, socket.TCP_KEEPCNT, 3),
    (socket.IPPROTO_TCP, socket.TCP_NODELAY, 1),
)
#: tcpi_state, tcpi_retransmits, tcpi_probes, tcpi_backoff and tcpi_last_ack_recv of `struct tcp_info` (linux/tcp.h).
_INFO: Final = struct.Struct("=BxBBB51xI")
_SYN_SENT: Final = 2


def keep_alive(sock: socket.socket) -> None:
    """Enable keepalives that detect a dead peer in DEAD_S seconds, and disable Nagle."""
    for level, option, value in KEEPALIVE:
        sock.setsockopt(level, option, value)


def is_dead(sock: socket.socket) -> bool:
    """Return whether retransmissions or window probes have gone unanswered, with no acknowledgement for DEAD_S."""
    state, retransmits, probes, _, silent_ms = _info(sock)
    return bool(state != _SYN_SENT and (retransmits or probes > 1) and silent_ms >= DEAD_S * 1000)


def has_zero_window(sock: socket.socket) -> bool:
    """Return whether data waits because the other end is not reading."""
    _, retransmits, _, backoff, _ = _info(sock)
    return bool(backoff and not retransmits)


def _info(sock: socket.socket) -> tuple[int, ...]:
    return _INFO.unpack(sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _INFO.size))
