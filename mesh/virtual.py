"""Virtual IPs, which an application dials to reach a service through a transparent proxy.

A service's address is a hash of its name within 240.0.0.0/4, which no network routes (RFC 1112). Addresses therefore
need no allocation, and are the same on every host. If two names hash to the same address, the service with the oldest
registration keeps it, and the other gets a second hash.
"""

from collections import defaultdict
from collections.abc import Callable, Iterable
from hashlib import blake2b
from math import inf

NETWORK = "240.0.0.0"
PREFIX_BITS = 4
OUTBOUND_PORT = 15001


def virtual_address(service: str) -> str:
    hashed = int.from_bytes(blake2b(service.lower().encode(), digest_size=8).digest())
    return ".".join(map(str, (0xF0000001 + hashed % 0x0EFFFFFF).to_bytes(4)))


def spare_address(service: str) -> str:
    """Return the address of a service whose own address belongs to an older one."""
    return virtual_address(f"{service}/spare")  # no service in the mesh has a slash


def collisions(services: Iterable[str]) -> list[list[str]]:
    """Return each group of names that hash to one address, in lower case."""
    by_address = defaultdict(list)
    for name in sorted({one.lower() for one in services}):
        by_address[virtual_address(name)].append(name)
    return [names for names in by_address.values() if len(names) > 1]


def oldest_first(names: Iterable[str], create_indexes: Callable[[str], Iterable[int]]) -> list[str]:
    """Sort colliding names by their oldest registration. A name that has none, such as a `Destination`, comes last."""
    return sorted(names, key=lambda name: (min(create_indexes(name), default=inf), name))
