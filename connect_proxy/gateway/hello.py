"""Read the server name from a TLS ClientHello (RFC 8446, 4.1.2; RFC 6066, 3). This module does no I/O.

The `ssl` module could report the name only by starting a handshake, which would expose OpenSSL to every client.
"""

import re
from typing import Final, NamedTuple

#: The limit on a ClientHello with its record headers. One with post-quantum key shares has about 2 KiB.
HELLO_BYTES_MAX: Final = 16 << 10
#: The limit on its records, and on its extensions. Thousands of either would take the loop 3 ms to parse.
PARTS_MAX: Final = 64
_HANDSHAKE: Final = 22
_CLIENT_HELLO: Final = 1
_SERVER_NAME: Final = 0
_RECORD_HEADER_BYTES: Final = 5
_NAME: Final = re.compile(rb"[!-~]{1,253}")
#: A TLS record with the fatal alert `unrecognized_name`.
UNRECOGNIZED_NAME: Final = bytes((21, 3, 3, 0, 2, 2, 112))
#: The same with `internal_error`.
INTERNAL_ERROR: Final = bytes((21, 3, 3, 0, 2, 2, 80))


class BadHello(ValueError):
    """The client did not send a usable ClientHello. The argument is a short constant for counters."""


class Hello(NamedTuple):
    """The server name in lower case, or "" if there is none, and the 32 random bytes that identify the handshake."""

    server_name: str
    random: bytes


class HelloReader:
    """Collects a ClientHello that arrives in any number of TCP segments, and in up to PARTS_MAX TLS records."""

    __slots__ = ("_message", "_parsed", "_records", "received")

    def __init__(self) -> None:
        self.received = bytearray()  # exactly what the client has sent
        self._message = bytearray()
        self._parsed = self._records = 0

    def feed(self, data: bytes) -> Hello | None:
        """Add bytes from the client. Return None until the ClientHello is complete. Raises BadHello."""
        received = self.received
        message = self._message
        received += data
        while len(received) > (at := self._parsed):
            if received[at] != _HANDSHAKE:
                raise BadHello("not_tls")
            if len(received) < at + _RECORD_HEADER_BYTES:
                break
            end = at + _RECORD_HEADER_BYTES + int.from_bytes(received[at + 3 : at + 5])
            if received[at + 1] != 3 or end == at + _RECORD_HEADER_BYTES:
                raise BadHello("not_tls")
            if end > HELLO_BYTES_MAX or self._records == PARTS_MAX:
                raise BadHello("hello_too_large")
            if end > len(received):
                break
            message += received[at + _RECORD_HEADER_BYTES : end]
            self._parsed = end
            self._records = self._records + 1
            if message[0] != _CLIENT_HELLO:
                raise BadHello("not_tls")
            if len(message) >= 4 and len(message) >= 4 + (length := int.from_bytes(message[1:4])):
                return _parse(bytes(message[4 : 4 + length]))
        if len(received) >= HELLO_BYTES_MAX:
            raise BadHello("hello_too_large")
        return None


def _parse(body: bytes) -> Hello:
    random = body[2:34]
    at = 34
    for length_bytes in (1, 2, 1):  # the session ID, the cipher suites and the compression methods
        _, at = _vector(body, at, length_bytes)
    extensions = _vector(body, at, 2)[0] if at < len(body) else b""
    at = 0
    for _ in range(PARTS_MAX + 1):
        if at == len(extensions):
            return Hello("", random)
        kind = int.from_bytes(extensions[at : at + 2])
        content, at = _vector(extensions, at + 2, 2)
        if kind == _SERVER_NAME:
            names, _ = _vector(content, 0, 2)
            name, _ = _vector(names, 1, 2)
            if names[0] != 0 or not _NAME.fullmatch(name):
                raise BadHello("malformed_hello")
            return Hello(name.decode().lower(), random)
    raise BadHello("hello_too_large")


def _vector(data: bytes, at: int, length_bytes: int) -> tuple[bytes, int]:
    """Return the length-prefixed field at `at`, and the position after it."""
    start = at + length_bytes
    end = start + int.from_bytes(data[at:start])
    if end > len(data):
        raise BadHello("malformed_hello")
    return data[start:end], end
