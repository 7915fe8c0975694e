"""The addresses of this host's network interfaces, in the order in which the kernel lists them."""

import fcntl
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from typing import NamedTuple

#: Bits of `ifr_flags`, by the names and in the order that Go uses.
FLAGS = {"up": 0x1, "broadcast": 0x2, "loopback": 0x8, "pointtopoint": 0x10, "multicast": 0x1000}
_SIOCGIFFLAGS = 0x8913
_RTM_NEWADDR = 20
_RTM_GETADDR = 22
_DUMP_REQUEST = 0x301
_NLMSG_ERROR = 2
_NLMSG_DONE = 3
_IFA_ADDRESS = 1
_IFA_LOCAL = 2
_HEADER = struct.Struct("=IHHII")
_IFADDRMSG = struct.Struct("=BBBBI")
_ATTRIBUTE = struct.Struct("=HH")


class InterfaceAddress(NamedTuple):
    """One address of an interface. `is_default`: the default route uses that interface."""

    name: str
    address: IPv4Interface | IPv6Interface
    flags: int = FLAGS["up"]
    is_default: bool = False
    number: int = 0  # the kernel's index of the interface


def interface_addresses() -> list[InterfaceAddress]:
    """List every address, including those of interfaces that are down. Raises OSError."""
    names = dict(socket.if_nameindex())
    default = _default_interface()
    found = []
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as probe:
        for index, address in sorted(_addresses(), key=lambda pair: pair[0]):
            with suppress(KeyError, OSError):  # the interface was added or removed meanwhile
                answer = fcntl.ioctl(probe, _SIOCGIFFLAGS, struct.pack("16s24x", names[index].encode()))
                flags = struct.unpack_from("H", answer, 16)[0]
                found.append(InterfaceAddress(names[index], address, flags, names[index] == default, index))
    return found


def _addresses() -> Iterator[tuple[int, IPv4Interface | IPv6Interface]]:
    """Yield each interface index and address from rtnetlink."""
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as kernel:
        kernel.settimeout(5.0)
        size = _HEADER.size + _IFADDRMSG.size
        kernel.send(_HEADER.pack(size, _RTM_GETADDR, _DUMP_REQUEST, 1, 0).ljust(size, b"\0"))
        while True:
            for kind, body in _records(kernel.recv(1 << 16), _HEADER):
                if kind == _NLMSG_DONE:
                    return
                if kind == _NLMSG_ERROR:
                    raise OSError("the kernel refused to list them")
                family, prefix, _, _, index = _IFADDRMSG.unpack_from(body)
                if kind == _RTM_NEWADDR and family in (socket.AF_INET, socket.AF_INET6):
                    attributes = dict(_records(body[_IFADDRMSG.size :], _ATTRIBUTE))
                    # On a point-to-point link, IFA_ADDRESS is the peer's.
                    yield index, ip_interface((attributes.get(_IFA_LOCAL) or attributes[_IFA_ADDRESS], prefix))


def _records(data: bytes, header: struct.Struct) -> Iterator[tuple[int, bytes]]:
    """Split netlink messages or attributes, whose headers both begin with length and type."""
    at = 0
    while at + header.size <= len(data):
        length, kind, *_ = header.unpack_from(data, at)
        yield kind, data[at + header.size : at + length]
        at += (max(length, header.size) + 3) & ~3


def _default_interface() -> str:
    """Return the interface name of the IPv4 default route with the lowest metric, or "" if there is none."""
    with suppress(OSError), open("/proc/net/route", encoding="utf-8", errors="replace") as lines:
        columns = next(lines, "").split()
        routes = (dict(zip(columns, line.split())) for line in lines)
        defaults = [route for route in routes if route.get("Destination") == route.get("Mask") == "00000000"]
        return min(defaults, key=lambda route: int(route["Metric"]))["Iface"] if defaults else ""
    return ""
