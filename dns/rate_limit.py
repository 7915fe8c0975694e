"""Rate and size limits for UDP replies to untrusted clients, whose addresses may be spoofed. It does no I/O.

A client is untrusted if it is outside the trusted networks. If it exceeds a limit, it gets a truncated reply that is no
longer than its query, and retries over TCP. So a real client still gets every answer, and an attacker gains no
amplification.
"""

import ipaddress
from collections.abc import Sequence

from rostra.dns.message import FLAG_TC, NOERROR, NOTHING, Query, encode_reply, parse_query
from rostra.runtime.caches.limited_map import LimitedMap
from rostra.wire.values.address import pack_address, unmapped

#: Networks that the Internet does not route. They are trusted by default.
PRIVATE_NETWORKS = (
    *("127.0.0.0/8", "10.0.0.0/8", "172.16.0.0/12", "192.168.0.0/16", "100.64.0.0/10", "169.254.0.0/16"),
    *("::1/128", "fc00::/7", "fe80::/10"),
)
#: Maximum size of a UDP reply to an untrusted client, as a multiple of its query's size.
AMPLIFICATION_MAX = 10
#: Maximum size of such a reply, however large the query is.
UNTRUSTED_BYTES_MAX = 4096
#: Limit of networks tracked per second. Further ones are treated as over the rate limit.
PREFIXES_MAX = 65_536
TRUSTED_KEPT_MAX = 4096
#: Prefix length in bytes, by address length: /24 and /56.
_PREFIX_BYTES = {4: 3, 16: 7}


class UntrustedClients:
    """The rate limiter for untrusted clients. Call `tick` every second.

    Each client network (/24 or /56) gets at most `rate` replies per second. A rate of 0 disables the limit.
    """

    def __init__(self, trusted: Sequence[str], rate: int) -> None:
        networks = [ipaddress.ip_network(text, strict=False) for text in trusted or PRIVATE_NETWORKS]
        self._ranges = [(n.max_prefixlen // 8, n.network_address.packed, n.broadcast_address.packed) for n in networks]
        self._rate = rate
        self._trusted: LimitedMap[str, None] = LimitedMap(TRUSTED_KEPT_MAX)
        self._answered: dict[bytes, int] = {}

    def can_reach(self, host: str) -> bool:
        """Return whether untrusted clients can reach a listener on this address.

        The result is False only for a loopback address, and only if the trusted networks include loopback.
        """
        ends = ("::1",) if ":" in host else ("127.0.0.0", "127.255.255.255")
        return not (host == "::1" or host.startswith("127.")) or not all(map(self.is_trusted, ends))

    def is_trusted(self, client: str) -> bool:
        if client in self._trusted:
            return True
        ip = _packed(client)
        if not any(len(ip) == size and first <= ip <= last for size, first, last in self._ranges):
            return False
        self._trusted[client] = None
        return True

    def admits(self, client: str) -> bool:
        """Count a query from an untrusted client. Return whether its network is within the rate limit."""
        if not self._rate:
            return True
        ip = _packed(client)
        prefix = ip[: _PREFIX_BYTES.get(len(ip), 0)]
        answered = self._answered.get(prefix, 0)
        if answered >= self._rate or (not answered and len(self._answered) >= PREFIXES_MAX):
            return False
        self._answered[prefix] = answered + 1
        return True

    def tick(self) -> None:
        self._answered.clear()


def over_tcp(packet: bytes) -> bytes | None:
    """Return an empty reply with the TC bit, which makes the client retry over TCP.

    For a malformed packet, return what `parse_query` does: an error reply, or None.
    """
    query = parse_query(packet)
    return packet[:2] + encode_reply(query, NOERROR, FLAG_TC, NOTHING) if isinstance(query, Query) else query


def _packed(client: str) -> bytes:
    return pack_address(unmapped(client).partition("%")[0])
