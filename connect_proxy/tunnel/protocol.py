"""The server names, messages and limits that both ends of a tunnel use."""

import struct
from typing import Final

#: The server name of a control connection is the dialling site's trust domain with this suffix.
CONTROL_SUFFIX: Final = ".control.v1.tunnel.rostra"
#: The server name of an idle connection is its ticket with this suffix.
IDLE_SUFFIX: Final = ".idle.v1.tunnel.rostra"
#: A message on a control connection is one byte for its type and a ticket, which is zero in the other types.
HEARTBEAT = b"H"
TICKET = b"T"
REFUSAL = b"R"
TICKET_BYTES: Final = 16
ACKNOWLEDGEMENT: Final = b"\x06"

HEARTBEAT_S: Final = 0.5
#: A control connection that is silent for this long is closed, together with its idle connections.
SILENT_S: Final = 4.0
#: The timeout for opening a control connection or an idle connection.
CONNECT_S: Final = 4.0
#: The limit on the idle and requested connections of one control connection.
POOL_MAX: Final = 128


def is_tunnel_name(server_name: str) -> bool:
    """Return whether a connection with this TLS server name comes from a dialling gateway."""
    return server_name.endswith((CONTROL_SUFFIX, IDLE_SUFFIX))


def idle_preamble(ticket: bytes) -> bytes:
    """Return the first bytes of an idle connection.

    They have the form of a ClientHello whose server name holds the ticket, so that a gateway reads the beginning of
    every connection in the same way. No handshake follows.
    """
    names = _sized(b"\x00" + _sized((ticket.hex() + IDLE_SUFFIX).encode()))
    body = b"\x03\x03" + bytes(32) + b"\x00" + _sized(b"\x13\x01") + b"\x01\x00" + _sized(b"\x00\x00" + _sized(names))
    return b"\x16\x03\x01" + _sized(b"\x01\x00" + _sized(body))


def _sized(data: bytes) -> bytes:
    return struct.pack("!H", len(data)) + data
