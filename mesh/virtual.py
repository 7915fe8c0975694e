"""Virtual IPs, which an application dials to reach a service through a transparent proxy.

A service's address is a hash of its name within 240.0.0.0/4, which no network routes (RFC 1112). Addresses therefore
need no allocation, are the same on every host, and never change. If two names hash to the same address, neither service
can be reached at that address.
"""

from __future__ import annotations

from hashlib import blake2b

NETWORK = "240.0.0.0"
PREFIX_BITS = 4
OUTBOUND_PORT = 15001


def virtual_address(service: str) -> str:
    hashed = int.from_bytes(blake2b(service.lower().encode(), digest_size=8).digest())
    return ".".join(map(str, (0xF0000001 + hashed % 0x0EFFFFFF).to_bytes(4)))
