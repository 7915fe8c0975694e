"""Inspect and reset the TCP connections of any process, through netlink. This needs CAP_NET_ADMIN.

The *ends* of a connection are its local and its remote address, as `ss` prints them.
"""

import errno
import os
import socket
import struct
from collections.abc import Iterator, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

from rostra.cli.firewall.firewall_watch import NETLINK_NETFILTER
from rostra.wire.values.address import split_host_port

# From linux/sock_diag.h and linux/inet_diag.h.
_NETLINK_SOCK_DIAG = 4
_FIND = 20
_DESTROY = 21
_ERROR = 2
_TCP_INFO = 2
_ESTABLISHED = 1
_LISTENING = 10
_HEADER = struct.Struct("IHH8x")  # length, type, flags
_REQUEST = struct.Struct("BBBxI48s")  # family, protocol, attributes, states, socket ID
_SOCKET = struct.Struct("xB2x48s4xI12x")  # state, socket ID, unread bytes
_SILENCE = struct.Struct("44xI4xI")  # of tcp_info: milliseconds since data was sent, and received
# From linux/netfilter/nfnetlink_conntrack.h.
_CONNTRACK_NEW = 0x100
_CONNTRACK_GET = 0x101
_NESTED = 0x8000
_ORIGINAL = 1
_REPLY = 2
_ADDRESSES = 1
_PORTS = 2
_PROTOCOL_KEY = 1
_ADDRESS_KEYS = {4: (1, 2), 6: (3, 4)}  # source and destination, by IP version
_PORT_KEYS = (2, 3)
_STATUS = 3
_PROTOCOL_INFO = 4
_TIMEOUT = 7
_OF_TCP = 1
_TCP_STATE = 1
_TCP_FLAGS_KEYS = (4, 5)
_TRACKED_ESTABLISHED = bytes([3])
_TRACKED_ENDED = (bytes([7]), bytes([8]))  # TIME_WAIT and CLOSE
_BE_LIBERAL = 8
_CONFIRMED_WITH_REPLY = 8 | 2
#: Each is a request (1). Changes are acknowledged (4), and a new entry must not exist yet (0x600).
_FLAGS = {_FIND: 1, _DESTROY: 5, _CONNTRACK_GET: 1, _CONNTRACK_NEW: 0x605}
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
_LISTED_ESTABLISHED = "01"
#: The kernel's default for how long an idle connection stays tracked.
TRACKED_S = 5 * 86400


class End(NamedTuple):
    address: IPv4Address | IPv6Address
    port: int


class Established(NamedTuple):
    """A socket, with its unread bytes and the times since it last sent and received data."""

    family: int
    socket_id: bytes
    unread: int
    sent_ms: int
    received_ms: int


def parse_end(text: str) -> End:
    """Parse an address that `ss` has printed. An IPv4-mapped address becomes IPv4, as it is on the wire."""
    host, port = split_host_port(text)
    address = ip_address(host.partition("%")[0].strip("[]"))
    return End(getattr(address, "ipv4_mapped", None) or address, int(port))


def established() -> Iterator[tuple[End, End]]:
    """Yield the local and the remote end of each established TCP socket. Raises OSError."""
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with suppress(FileNotFoundError), open(table, encoding="ascii") as lines:  # IPv6 may be disabled
            for _slot, local, remote, state, *_rest in map(str.split, lines):
                if state == _LISTED_ESTABLISHED:
                    yield _listed_end(local), _listed_end(remote)


def _listed_end(text: str) -> End:
    """Parse an end such as `0100007F:1F90`, whose address consists of 32-bit words in the host's byte order."""
    digits, port = text.split(":")
    words = (int(digits[at : at + 8], 16) for at in range(0, len(digits), 8))
    address = ip_address(b"".join(struct.pack("=I", word) for word in words))
    return End(getattr(address, "ipv4_mapped", None) or address, int(port, 16))


def find(ends: Sequence[str]) -> Established | None:
    """Return the established socket with these ends, if there is one. Raises OSError."""
    family = socket.AF_INET6 if ends[0].startswith("[") else socket.AF_INET
    found = _look_up(*map(parse_end, ends))
    if not found:
        return None
    state, socket_id, unread = _SOCKET.unpack_from(found)
    if state != _ESTABLISHED:  # for a connection that has ended, the kernel finds the listener
        return None
    return Established(family, socket_id, unread, *_SILENCE.unpack_from(_attribute(found[_SOCKET.size :], _TCP_INFO)))


def exists(local: End, remote: End) -> bool:
    """Return whether a socket has these ends, even one that is opening or closing. Raises OSError."""
    found = _look_up(local, remote)
    return bool(found) and _SOCKET.unpack_from(found)[0] != _LISTENING


def _look_up(local: End, remote: End) -> bytes:
    socket_id = struct.pack("!HH16s16s4xq", local.port, remote.port, local.address.packed, remote.address.packed, -1)
    return _diagnose(_FIND, _FAMILIES[local.address.version], socket_id)


def reset(found: Established) -> None:
    """Reset a connection, unless it has ended. Raises OSError."""
    _diagnose(_DESTROY, found.family, found.socket_id)


def reset_obstacle() -> str:
    """Return why `reset` cannot work on this host, or ""."""
    try:
        _diagnose(_DESTROY, socket.AF_INET, b"")  # no socket has port 0
    except OSError as error:
        cause = "it lacks CONFIG_INET_DIAG_DESTROY" if error.errno == errno.EOPNOTSUPP else error.strerror
        return f"the kernel cannot close other programs' connections ({cause})"
    return ""


def far_side(local: End, remote: End) -> tuple[End, ...]:
    """Return the ends of the peer's socket. Without NAT on this host, they are `(remote, local)`. Raises OSError."""
    keys = _ADDRESS_KEYS[local.address.version]
    entry = _conntrack(_CONNTRACK_GET, local, _direction(_ORIGINAL, local, remote))
    if not entry:
        return remote, local
    original = _ends_in(_attribute(entry, _ORIGINAL), keys)
    far = _ends_in(_attribute(entry, _REPLY), keys) if original == (local, remote) else original
    # While no rule needs the tracker, a new connection does not replace the entry of an earlier one with the same ends.
    # But a stray reset also ends the entry of a connection that both sockets keep open.
    is_outdated = _has_ended(entry) and not _is_established(*far)
    return (remote, local) if is_outdated else far


def _has_ended(entry: bytes) -> bool:
    return _attribute(_attribute(_attribute(entry, _PROTOCOL_INFO), _OF_TCP), _TCP_STATE) in _TRACKED_ENDED


def _is_established(local: End, remote: End) -> bool:
    found = _look_up(local, remote)
    return bool(found) and _SOCKET.unpack_from(found)[0] == _ESTABLISHED


def track(local: End, remote: End) -> None:
    """Enter an open connection into the connection tracker, unless it is there. Raises OSError."""
    liberal = bytes([_BE_LIBERAL, _BE_LIBERAL])  # flags and their mask: the windows are unknown
    tcp = _packed(_TCP_STATE, _TRACKED_ESTABLISHED) + b"".join(_packed(key, liberal) for key in _TCP_FLAGS_KEYS)
    attributes = (
        _direction(_ORIGINAL, local, remote),
        _direction(_REPLY, remote, local),
        _packed(_STATUS, _CONFIRMED_WITH_REPLY.to_bytes(4)),
        _packed(_TIMEOUT, TRACKED_S.to_bytes(4)),
        _packed(_PROTOCOL_INFO | _NESTED, _packed(_OF_TCP | _NESTED, tcp)),
    )
    with suppress(FileExistsError):
        _conntrack(_CONNTRACK_NEW, local, b"".join(attributes))


def _conntrack(kind: int, local: End, attributes: bytes) -> bytes:
    return _request(NETLINK_NETFILTER, kind, struct.pack("B3x", _FAMILIES[local.address.version]) + attributes)[4:]


def _direction(kind: int, source: End, destination: End) -> bytes:
    addresses = b""
    ports = _packed(_PROTOCOL_KEY, bytes([socket.IPPROTO_TCP]))
    for end, address_key, port_key in zip((source, destination), _ADDRESS_KEYS[source.address.version], _PORT_KEYS):
        addresses += _packed(address_key, end.address.packed)
        ports += _packed(port_key, end.port.to_bytes(2))
    return _packed(kind | _NESTED, _packed(_ADDRESSES | _NESTED, addresses) + _packed(_PORTS | _NESTED, ports))


def _ends_in(direction: bytes, keys: tuple[int, int]) -> tuple[End, ...]:
    addresses = [ip_address(_attribute(_attribute(direction, _ADDRESSES), key)) for key in keys]
    ports = [int.from_bytes(_attribute(_attribute(direction, _PORTS), key)) for key in _PORT_KEYS]
    return tuple(map(End, addresses, ports))


def _diagnose(kind: int, family: int, socket_id: bytes) -> bytes:
    body = _REQUEST.pack(family, socket.IPPROTO_TCP, 1 << (_TCP_INFO - 1), 1 << _ESTABLISHED, socket_id)
    return _request(_NETLINK_SOCK_DIAG, kind, body)


def _request(protocol: int, kind: int, body: bytes) -> bytes:
    """Return the kernel's response, or b"" if the connection is gone. Raises OSError."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, protocol) as kernel:
        kernel.send(_HEADER.pack(_HEADER.size + len(body), kind, _FLAGS[kind]) + body)
        reply = kernel.recv(8192)
    if _HEADER.unpack_from(reply)[1] != _ERROR:
        return reply[_HEADER.size :]
    code = -struct.unpack_from("i", reply, _HEADER.size)[0]
    if code not in (0, errno.ENOENT, errno.ESTALE):
        raise OSError(code, os.strerror(code))
    return b""


def _packed(kind: int, value: bytes) -> bytes:
    return struct.pack("HH", 4 + len(value), kind) + value + bytes(-len(value) % 4)


def _attribute(attributes: bytes, wanted: int) -> bytes:
    while attributes:
        length, kind = struct.unpack_from("HH", attributes)
        if kind & ~_NESTED == wanted:
            return attributes[4:length]
        attributes = attributes[(length + 3) & ~3 :]
    raise OSError(errno.ENOTSUP, "the kernel does not describe them")
