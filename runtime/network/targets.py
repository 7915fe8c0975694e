"""The addresses to which checks and proxies may connect: a guard against server-side request forgery (SSRF).

Anyone who may register a service can make this host connect somewhere, and a cloud's metadata service hands out the
host's credentials. Metadata addresses are therefore refused, unless `check_targets` includes them. The resolved address
is checked, never the name.
"""

from collections.abc import Iterable
from ipaddress import IPv6Address, ip_address, ip_network
from typing import Final

#: Cloud metadata addresses: all IPv4 link-local addresses (RFC 3927), the same in NAT64 (RFC 6052), and the further
#: addresses of Amazon, OpenStack, Google, Oracle, Scaleway, Linode, Alibaba and Azure.
METADATA: Final = tuple(
    ip_network(text)
    for text in (
        "169.254.0.0/16",
        "64:ff9b::a9fe:0/112",
        "fd00:ec2::/32",
        "fe80::a9fe:a9fe/128",
        "fd20:ce::254/128",
        "fd00:c1::a9fe:a9fe/128",
        "fd00:42::42/128",
        "fd00:a9fe:a9fe::1/128",
        "100.100.100.200/32",
        "168.63.129.16/32",
        "192.0.0.192/32",
    )
)


class Targets:
    """The networks (CIDR) to which checks and proxies may connect.

    If `networks` is empty, every address except cloud metadata addresses is allowed. Raises ValueError for an invalid
    network.
    """

    def __init__(self, networks: Iterable[str] = ()) -> None:
        self.networks = tuple(networks)
        parsed = [ip_network(text, strict=False) for text in self.networks]
        self._of_metadata = [n for n in parsed if any(_is_within(n, m) for m in METADATA)]
        self._all = parsed

    def refusal(self, address: str) -> str:
        """Return why connecting to `address` is not allowed, or "" if it is."""
        try:
            ip = ip_address(address)
        except ValueError:
            return f"{address} is not an IP address"
        if isinstance(ip, IPv6Address):
            ip = ip.ipv4_mapped or IPv6Address(int(ip))  # without its zone
        if any(ip in network for network in METADATA):
            if any(ip in network for network in self._of_metadata):
                return ""
            return f"{address} is a cloud metadata address; to allow it, name its network in check_targets"
        if self._all and not any(ip in network for network in self._all):
            return f"{address} is outside this agent's check_targets"
        return ""


def _is_within(network: object, other: object) -> bool:
    return network.version == other.version and network.subnet_of(other)  # type: ignore[attr-defined, no-any-return]


#: The default if nothing is configured.
ANYWHERE: Final = Targets()
