"""A UDP transport for `0.0.0.0` and `::` that sends each reply from the address that was asked.

With `sendto`, the kernel takes the source address from the route to the client, and clients discard a reply from
another address than they asked. The transports of asyncio and uvloop have no access to a datagram's destination, so
this one uses `recvmsg` and `sendmsg` with packet information (`ip(7)`, `ipv6(7)`).
"""

import asyncio
import socket
from functools import lru_cache
from ipaddress import IPv6Address
from typing import Any

#: Limit of datagrams that are read in one iteration of the event loop.
READS_MAX = 32
#: Limit of local addresses whose ancillary data is cached.
SOURCES_MAX = 256
_DATAGRAM_BYTES_MAX = 65_535
_ANCILLARY_BYTES = socket.CMSG_SPACE(20)  # struct in6_pktinfo, the larger of the two
_ZERO = bytes(4)

_Ancillary = tuple[int, int, bytes]


class WildcardTransport(asyncio.DatagramTransport):
    """The transport of a bound socket. The protocol gets addresses that begin with the client's host and are otherwise
    opaque.
    """

    def __init__(self, udp: socket.socket, protocol: asyncio.DatagramProtocol) -> None:
        super().__init__({"socket": udp, "sockname": udp.getsockname()})
        if udp.family == socket.AF_INET6:
            udp.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
        else:
            udp.setsockopt(socket.IPPROTO_IP, socket.IP_PKTINFO, 1)
        udp.setblocking(False)
        self._udp = udp
        self._deliver: Any = protocol.datagram_received
        self._loop = asyncio.get_running_loop()
        protocol.connection_made(self)
        self._loop.add_reader(udp.fileno(), self._read)

    def sendto(self, data: Any, addr: Any = None) -> None:
        """Send a reply. Nothing is queued: raises OSError, also if the socket's buffer is full."""
        _, peer, source = addr
        self._udp.sendmsg((data,), source, 0, peer)

    def is_closing(self) -> bool:
        return self._udp.fileno() < 0

    def close(self) -> None:
        if not self.is_closing():
            self._loop.remove_reader(self._udp.fileno())
            self._udp.close()

    def _read(self) -> None:
        receive = self._udp.recvmsg
        deliver = self._deliver
        for _ in range(READS_MAX):
            try:
                data, ancillary, _flags, peer = receive(_DATAGRAM_BYTES_MAX, _ANCILLARY_BYTES)
            except OSError:  # usually, no datagram is left
                return
            deliver(data, (peer[0], peer, _reply_source(*ancillary[0]) if ancillary else ()))


@lru_cache(SOURCES_MAX)
def _reply_source(level: int, kind: int, info: bytes) -> tuple[_Ancillary, ...]:
    """Convert a query's packet information to the ancillary data of its reply.

    The interface is left out where possible, because the route to the client may use another one than the query did.
    """
    if level == socket.IPPROTO_IP:  # interface, local address, destination in the header (which may be a broadcast)
        local = info[4:8]
        if local == _ZERO:  # the datagram arrived before IP_PKTINFO was set
            local = info[8:12]
        return ((level, kind, _ZERO + local + _ZERO),)
    destination = IPv6Address(info[:16])  # followed by the interface
    if destination.is_multicast:
        return ()
    return ((level, kind, info if destination.is_link_local else info[:16] + _ZERO),)
