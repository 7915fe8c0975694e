"""Compute which client addresses the `ClientNetworks` of a route refuse.

An IPv4 address has a second spelling, `::ffff:192.0.2.1`, which load balancers write into headers. Both spellings get
the same result, so an IPv6 network such as `::/0` contains neither.
"""

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network, summarize_address_range

from rostra.mesh.fields import Json

Network = IPv4Network | IPv6Network
#: The first address of a range and the one after its last, as IPv6 numbers. IPv4 addresses have their mapped numbers.
_Range = tuple[int, int]

_MAPPED = IPv6Network("::ffff:0:0/96")
_IPV4_START = int(_MAPPED.network_address)
_IPV4_END = _IPV4_START + _MAPPED.num_addresses
_END = 1 << 128


def refused(lists: Json) -> list[Network]:
    """Return disjoint networks with all addresses that are in `Deny`, or outside of an `Allow` that is set."""
    return list(_networks(_complement(_admitted(lists))))


def admitted(lists: Json) -> list[Network]:
    """Return disjoint networks with all addresses that `refused` lacks."""
    return list(_networks(_admitted(lists)))


def _admitted(lists: Json) -> list[_Range]:
    unlisted = _complement(_ranges(lists["Allow"])) if "Allow" in lists else []
    return _complement([*unlisted, *_ranges(lists.get("Deny", ()))])


def _ranges(texts: Iterable[str]) -> Iterator[_Range]:
    for network in map(ip_network, texts):
        start = int(network.network_address) + (_IPV4_START if network.version == 4 else 0)
        end = start + network.num_addresses
        if start < _IPV4_START and end >= _IPV4_END:
            yield from ((start, _IPV4_START), (_IPV4_END, end))
        else:
            yield start, end


def _complement(ranges: Iterable[_Range]) -> list[_Range]:
    gaps = []
    covered = 0
    for start, end in (*sorted(ranges), (_END, _END)):
        if start > covered:
            gaps.append((covered, start))
        covered = max(covered, end)
    return gaps


def _networks(ranges: Iterable[_Range]) -> Iterator[Network]:
    for start, end in ranges:
        yield from summarize_address_range(IPv6Address(start), IPv6Address(end - 1))
        first = max(start, _IPV4_START) - _IPV4_START
        last = min(end, _IPV4_END) - _IPV4_START - 1
        if first <= last:
            yield from summarize_address_range(IPv4Address(first), IPv4Address(last))
