"""The allow list of networks from which other nodes may connect, as set by `serf_lan_allowed_cidrs`."""

import ipaddress
from collections.abc import Iterable

OUTSIDE = "its address is not in serf_lan_allowed_cidrs"
OUTSIDE_WAN = "its address is not in serf_wan_allowed_cidrs"


class Networks:
    """A set of CIDR ranges, tested with `host in networks`. An empty list allows every address."""

    def __init__(self, cidrs: Iterable[str] = ()) -> None:
        self._networks = [ipaddress.ip_network(cidr, strict=False) for cidr in cidrs]

    def __contains__(self, host: str) -> bool:
        if not self._networks:
            return True
        address = ipaddress.ip_address(host)
        address = getattr(address, "ipv4_mapped", None) or address
        return any(address in network for network in self._networks)
