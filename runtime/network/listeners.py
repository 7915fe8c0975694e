"""Opens and finds listening sockets. A wildcard address never depends on the host's `net.ipv6.bindv6only`.

Ports that other nodes and proxies dial are *dual-stack*: one socket on `::` also accepts IPv4. It reports IPv4 peers as
`::ffff:a.b.c.d`, so the code that accepts a connection passes the peer through `wire.values.address.unmapped`. All
other sockets serve one IP version, so that `0.0.0.0` and `::` can share a port, and a stored socket keeps its meaning.
"""

import socket
import struct
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from itertools import islice
from os import PathLike

_ESTABLISHED = "01"
_LISTEN = "0A"


def listen(host: str, port: int, backlog: int = 128, *, dual_stack: bool = False) -> socket.socket:
    """Return a blocking TCP socket that listens on this IP address. Raises OSError."""
    listener = new_socket(host, dual_stack=dual_stack)
    try:
        listener.bind((host, port))
        listener.listen(backlog)
    except BaseException:
        listener.close()
        raise
    return listener


def new_socket(host: str, kind: int = socket.SOCK_STREAM, *, dual_stack: bool = False) -> socket.socket:
    """Return a TCP or UDP socket that is ready to be bound to `host`. Raises OSError."""
    sock = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET, kind)
    if kind == socket.SOCK_STREAM:  # with UDP, two programs could share the port and each get a part of the datagrams
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, not dual_stack)
    return sock


def implies_ipv4(hosts: Iterable[str]) -> bool:
    """Return whether the addresses of one port have a `::` that may stand for IPv4 too, because none is IPv4."""
    listed = set(hosts)
    return "::" in listed and all(":" in host for host in listed)


def listens(path: PathLike[str]) -> bool:
    """Return whether this Unix socket accepts connections."""
    with socket.socket(socket.AF_UNIX) as line:
        try:
            line.connect(str(path))
        except OSError:
            return False
    return True


def covering(host: str, advertised: Iterable[str]) -> str:
    """Return the address for a dual-stack listener: `::` in place of `0.0.0.0` if an advertised address is IPv6."""
    if host == "0.0.0.0" and any(":" in one for one in advertised) and socket.has_dualstack_ipv6():
        return "::"
    return host


def tcp_listeners(*, stops_early: bool = False) -> Iterator[tuple[bytes, int, int]]:
    """Yield the packed IP address, the port and the owner's user ID of each listening TCP socket of this host.

    `stops_early` saves reading all connections. It relies on the listeners coming first, as Linux documents.
    """
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with suppress(OSError), open(table, encoding="ascii") as lines:
            for columns in map(str.split, islice(lines, 1, None)):
                if columns[3] != _LISTEN:
                    if stops_early:
                        break
                    continue
                yield *_address(columns[1]), int(columns[7])


def tcp_connections(ports: Container[int]) -> Iterator[tuple[tuple[bytes, int], tuple[bytes, int]]]:
    """Yield the local and the remote end of each established TCP connection that has one of these local ports."""
    for table in ("/proc/net/tcp", "/proc/net/tcp6"):
        with suppress(OSError), open(table, encoding="ascii") as lines:
            for columns in map(str.split, islice(lines, 1, None)):
                if columns[3] == _ESTABLISHED and int(columns[1][-4:], 16) in ports:
                    yield _address(columns[1]), _address(columns[2])


def _address(column: str) -> tuple[bytes, int]:
    """Return the packed IP address and the port in a column of the kernel's table."""
    digits, _, port = column.partition(":")  # 32-bit words in the host's byte order
    words = [int(digits[at : at + 8], 16) for at in range(0, len(digits), 8)]
    return struct.pack(f"={len(words)}I", *words), int(port, 16)
