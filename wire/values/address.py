"""Parse and format network addresses: `host:port`, with brackets around IPv6 addresses."""

import errno
import re
import socket

#: How many DNS names, and how many addresses, `auto_encrypt` may add to a certificate.
SANS_MAX = 64


def host_port(host: str, port: int) -> str:
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def split_host_port(address: str) -> tuple[str, str]:
    """Split an address that must have a port. The host loses its brackets, and is "" if there is no colon.

    The caller checks the port.
    """
    host, _, port = address.rpartition(":")
    return host.strip("[]"), port


def split_optional_port(address: str) -> tuple[str, str | None]:
    """Split an address whose port may be missing. An IPv6 address has a port only after its brackets."""
    if address.startswith("["):
        host, _, rest = address[1:].partition("]")
        return host, rest[1:] if rest else None
    if address.count(":") == 1:
        host, _, port = address.partition(":")
        return host, port
    return address, None


def parse_recursor(text: str) -> tuple[str, int]:
    """Parse `8.8.8.8`, `8.8.8.8:5353`, `fd00::1` or `[fd00::1]:53` into (host, port). Raises ValueError."""
    host, port = split_optional_port(text)
    return host, 53 if port is None else int(port)


def pack_address(host: str) -> bytes:
    """Return the 4 or 16 bytes of an IP address, or no bytes if `host` is a name."""
    try:
        return socket.inet_pton(socket.AF_INET6 if ":" in host else socket.AF_INET, host)
    except OSError, ValueError:
        return b""


def unmapped(host: str) -> str:
    """Return a socket's IPv4-mapped address (`::ffff:10.0.0.1`) as IPv4, and any other address unchanged."""
    return host.removeprefix("::ffff:") if "." in host else host


def is_dns_name(name: str) -> bool:
    """Return True if a certificate can have this DNS name. The first label may be a wildcard."""
    return len(name) <= 253 and bool(re.fullmatch(r"(\*\.)?[\w-]{1,63}(\.[\w-]{1,63})*", name, re.ASCII))


def is_address(host: str) -> bool:
    return bool(pack_address(host))


def is_own_address(host: str) -> bool:
    try:
        with socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET) as probe:
            probe.bind((host, 0))
    except OSError as e:
        return e.errno not in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT)
    return True
