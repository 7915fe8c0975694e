"""Accepts connections without starting TLS, so that `tls.contexts.Handshakes` can limit the concurrent handshakes."""

import asyncio
import contextlib
import socket
from collections.abc import Awaitable, Callable
from typing import Any

from rostra.runtime.observability import log as _log
from rostra.wire.values.address import unmapped

PAUSE_S = 0.1

_limited = _log.RateLimited(_log.get("accept"), 10.0)


async def accept(listener: socket.socket) -> tuple[socket.socket, str]:
    """Return the next connection, non-blocking with TCP_NODELAY, and its peer's host ("" on a Unix socket).

    Waits while no file descriptor is free. Raises OSError once `listener` is closed.
    """
    return await _accept(listener, asyncio.get_running_loop().sock_accept)


async def accept_or_leave_queued(listener: socket.socket) -> tuple[socket.socket, str]:
    """Do the same as `accept`, but lose no connection if cancelled. `listener` must stay open until this has ended."""
    return await _accept(listener, _take_when_readable)


async def _take_when_readable(listener: socket.socket) -> tuple[socket.socket, Any]:
    while True:
        await until_readable(listener)
        with contextlib.suppress(BlockingIOError):
            accepted, peer = listener.accept()
            accepted.setblocking(False)
            return accepted, peer


async def _accept(
    listener: socket.socket, take: Callable[[socket.socket], Awaitable[tuple[socket.socket, Any]]]
) -> tuple[socket.socket, str]:
    while True:
        try:
            accepted, peer = await take(listener)
        except OSError as e:
            if listener.fileno() < 0:
                raise
            _limited.warn("cannot accept a connection", error=str(e))
            await asyncio.sleep(PAUSE_S)
            continue
        if not isinstance(peer, tuple):
            return accepted, ""
        with contextlib.suppress(OSError):  # the peer has disconnected; the first read reports it
            accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return accepted, unmapped(peer[0])


async def until_readable(sock: socket.socket) -> None:
    loop = asyncio.get_running_loop()
    arrived = asyncio.Event()
    loop.add_reader(sock.fileno(), arrived.set)
    try:
        await arrived.wait()
    finally:
        loop.remove_reader(sock.fileno())
