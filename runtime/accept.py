"""Accepting by hand, for the ports at which `Handshakes` and not the loop says when TLS begins."""

from __future__ import annotations

import asyncio
import contextlib
import socket

from rostra.runtime import log as _log

PAUSE_S = 0.1

_limited = _log.RateLimited(_log.get("accept"), 10.0)


async def accept(listener: socket.socket) -> tuple[socket.socket, str]:
    """The next connection and its peer's host, "" at a unix socket. Neither socket blocks, and TCP does not delay.

    Waits while there are no file descriptors. Raises OSError once `listener` is closed.
    """
    while True:
        try:
            accepted, peer = await asyncio.get_running_loop().sock_accept(listener)
        except OSError as e:
            if listener.fileno() < 0:
                raise
            _limited.warn("cannot accept a connection", error=str(e))
            await asyncio.sleep(PAUSE_S)
            continue
        if not isinstance(peer, tuple):
            return accepted, ""
        with contextlib.suppress(OSError):  # the peer has gone already: its first read says so
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return accepted, peer[0]
