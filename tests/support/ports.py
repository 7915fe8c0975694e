"""Ports of 127.0.0.1 that stay ours while nothing listens there."""

from __future__ import annotations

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
