"""WebSocket clients that are cheap enough to open by the thousand. They talk to `/ws` of `traffic.App`."""

import socket
from contextlib import suppress

from h2 import events
from h2.connection import H2Connection

_UPGRADE = (
    b"GET /ws HTTP/1.1\r\nHost: app\r\nConnection: upgrade\r\nUpgrade: websocket\r\n"
    b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
)
_CONNECT = {
    ":method": "CONNECT",
    ":protocol": "websocket",
    ":scheme": "http",
    ":authority": "app",
    ":path": "/ws",
    "sec-websocket-version": "13",
    "sec-websocket-key": "AAAAAAAAAAAAAAAAAAAAAA==",
}
_MESSAGE = b"\x81\x81\0\0\0\0a"
_ECHO = b"\x81\x01A"


def open_websockets(stack, at, count):
    """Open `count` WebSockets, which close with `stack`. Return those that were accepted."""
    accepted = []
    for start in range(0, count, 50):
        batch = []
        for _ in range(min(50, count - start)):
            with suppress(ConnectionError):
                connection = stack.enter_context(socket.create_connection(at, 60))
                connection.sendall(_UPGRADE)
                batch.append(connection)
        for connection in batch:
            with suppress(ConnectionError):
                if connection.recv(4096).startswith(b"HTTP/1.1 101"):
                    accepted.append(connection)
    return accepted


def count_echoes(connections):
    for connection in connections:
        connection.sendall(_MESSAGE)
    return sum(connection.recv(16) == _ECHO for connection in connections)


class Multiplexed:
    """100 WebSockets on one HTTP/2 connection (RFC 8441), as browsers open them."""

    STREAMS = range(1, 201, 2)

    def __init__(self, stack, at):
        self._socket = stack.enter_context(socket.create_connection(at, 60))
        self._http2 = H2Connection()
        self._http2.initiate_connection()
        self._exchange(events.RemoteSettingsChanged, 1)
        for stream in self.STREAMS:
            self._http2.send_headers(stream, list(_CONNECT.items()))
        self._exchange(events.ResponseReceived, len(self.STREAMS))

    def count_echoes(self):
        for stream in self.STREAMS:
            self._http2.send_data(stream, _MESSAGE)
        return sum(event.data == _ECHO for event in self._exchange(events.DataReceived, len(self.STREAMS)))

    def _exchange(self, kind, count):
        found = []
        while len(found) < count:
            self._socket.sendall(self._http2.data_to_send())
            data = self._socket.recv(65536)
            assert data, "the connection was closed"
            found += [event for event in self._http2.receive_data(data) if isinstance(event, kind)]
        return found
