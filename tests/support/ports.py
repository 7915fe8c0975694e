"""Local ports on which nothing listens: kept for a test, or left behind by a busy server."""

import socket
from collections import deque

#: Of so many ports the oldest is let go: no test needs more.
KEPT_MAX = 32

_kept: deque[socket.socket] = deque()


def kept_port() -> int:
    """It refuses connections until somebody listens with SO_REUSEADDR, as servers do, and again afterwards.

    A port that was merely free a moment ago may go to any other process that binds port 0. This one stays bound.
    """
    if len(_kept) >= KEPT_MAX:
        _kept.popleft().close()
    keeper = socket.socket()
    keeper.bind(("127.0.0.1", 0))
    keeper.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    _kept.append(keeper)
    return int(keeper.getsockname()[1])


def leave_in_time_wait(listener: socket.socket) -> None:
    """Close connections at the listener's end first, as an HTTP/1.0 server does, until source ports are reused."""
    for _ in range(5000):
        with socket.create_connection(listener.getsockname()[:2], 60) as client:
            listener.accept()[0].close()
            client.recv(1)
