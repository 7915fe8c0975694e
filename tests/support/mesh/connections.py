"""Tells whether a connection through the mesh still works or was closed."""

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

UPGRADE = (
    b"GET /ws HTTP/1.1\r\nHost: api.ingress.test\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n"
)


def echoes(websocket: socket.socket) -> bool:
    websocket.sendall(b"\x81\x81\0\0\0\0a")
    return websocket.recv(3) == b"\x81\x01A"


def echoes_over_tls(connection: socket.socket) -> bool:
    """Return whether a byte comes back.

    It uses a new thread. After a failed read or write, Python reports the same error for the next TLS socket of that
    thread (gh-148594).
    """

    def exchange() -> bool:
        connection.sendall(b"x")
        return connection.recv(1) == b"x"

    with suppress(OSError), ThreadPoolExecutor(1) as thread:
        return thread.submit(exchange).result()
    return False


def gets_closed(connection: socket.socket) -> bool:
    """Wait for the end of a connection without sending anything. Raises TimeoutError."""
    with suppress(ConnectionError):
        return connection.recv(1) == b""
    return True
