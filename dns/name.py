"""Parses the name in a DNS query into a `Lookup`, which says what is requested: a service, a node, an address, etc.

Parsing does no I/O and never fails. Labels are lower case here, because DNS ignores case. As in Consul, the rightmost
keyword gives the kind of a name: `v1.web.service.dc1.consul` is tag `v1` of service `web`. Empty non-terminals such as
`service.consul` have the kind `EMPTY` (NODATA), not `UNKNOWN` (NXDOMAIN). Resolvers that minimise query names would
otherwise conclude that nothing exists below them (RFC 8020).

A name may have any datacenter: the resolver knows which ones exist. `web.service.all.datacenters.consul` names all of
them. That suffix has two labels, so it cannot be the name of a datacenter, and it is a valid host name.
`web.service.east.peer.consul` names the peer `east`, whose `Lookup.datacenter` is `east.peer` for the same reason.
"""

from enum import Enum
from itertools import dropwhile
from typing import NamedTuple

TYPE_SRV = 33
#: `Lookup.datacenter` of a name for all datacenters.
ALL = "*"
#: A peer's name with this suffix takes the place of a datacenter's name.
PEER = ".peer"

Labels = tuple[str, ...]


class Kind(Enum):
    SERVICE = "service"
    NODE = "node"
    ADDRESS = "addr"
    CONNECT = "connect"
    INGRESS = "ingress"
    VIRTUAL = "virtual"
    QUERY = "query"
    APEX = "apex"
    SERVERS = "ns"
    EMPTY = "empty"  # exists, has no records of its own
    UNKNOWN = "unknown"  # inside the domain, and there is no such name
    REVERSE = "reverse"
    OUTSIDE = "outside"  # not in our domains


class Lookup(NamedTuple):
    """A parsed query name.

    `name` is the name of a service, node or prepared query, or an IP address in hex. `zone` is the served domain that
    matched, and `port` is the name of one of the service's ports.
    """

    kind: Kind
    name: str = ""
    tag: str = ""
    datacenter: str = ""
    zone: Labels = ()
    port: str = ""


OUTSIDE = Lookup(Kind.OUTSIDE)

_KEYWORDS = frozenset({"service", "node", "addr", "connect", "virtual", "ingress", "query"})
_HEX = frozenset("0123456789abcdef")


def parse_zone(domain: str) -> Labels:
    """Split a configured domain into labels: both `consul.` and `Consul` give `("consul",)`. Raises ValueError."""
    labels = tuple(domain.strip(".").lower().split("."))
    if not all(0 < len(label) <= 63 and label.isascii() for label in labels) or sum(map(len, labels)) > 200:
        raise ValueError(f"{domain!r} is not a domain name")
    return labels


def parse_name(labels: Labels, qtype: int, zones: tuple[Labels, ...], datacenter: str) -> Lookup:
    """Parse a query's lower-case `labels` into a Lookup. `zones` are the domains that we serve."""
    for zone in zones:
        if labels[-len(zone) :] == zone:
            return _parse_inside(labels[: -len(zone)], qtype, zone, datacenter)
    if labels[-1:] == ("arpa",):
        return _parse_reverse(labels)
    return OUTSIDE


def _parse_inside(labels: Labels, qtype: int, zone: Labels, datacenter: str) -> Lookup:
    if not labels:
        return Lookup(Kind.APEX, zone=zone)
    if labels == ("ns",):
        return Lookup(Kind.SERVERS, zone=zone)
    unknown = Lookup(Kind.UNKNOWN, zone=zone)
    for at in range(len(labels) - 1, -1, -1):
        label = labels[at]
        if labels[at + 1 : at + 2] == ("port",) and datacenter != "port":
            continue  # the name of a port may be a keyword
        if labels[at + 1 : at + 2] == ("peer",) and at and labels[at - 1] in _KEYWORDS:
            continue  # so may the name of a peer
        if label in _KEYWORDS:
            keyword = label
            parts = labels[:at]
            suffix = labels[at + 1 :]
            break
        # RFC 2782 names may leave out "service", but only where SRV is asked.
        if qtype == TYPE_SRV and label.startswith("_"):
            keyword = "service"
            parts = labels[: at + 1]
            suffix = labels[at + 1 :]
            break
    else:
        # A (partial) suffix is an empty non-terminal: `_web._tcp.consul` and `web.service.default.ap.consul` lie below
        # one.
        tails: tuple[Labels, ...] = (labels, ("default", *labels), (datacenter, *labels))
        if labels[0].startswith("_"):
            suffix = tuple(dropwhile(lambda label: label.startswith("_"), labels))
            tails = (suffix, labels)
        named = [_parse_suffix(tail, datacenter)[0] for tail in tails]
        if datacenter in named or labels in (("datacenters",), ("peer",)):
            return Lookup(Kind.EMPTY, zone=zone)
        other = next(filter(None, named), "")
        return Lookup(Kind.EMPTY, datacenter=other, zone=zone) if other else unknown

    where, port = _parse_suffix(suffix, datacenter)
    if where is None or (port and keyword != "service"):
        return unknown
    if keyword == "addr":
        return _parse_address(parts, where, zone)
    if where == ALL and keyword not in ("service", "connect", "ingress"):
        return unknown
    if where.endswith(PEER) and keyword not in ("service", "connect", "node"):
        return unknown
    if not parts or (parts == ("_tcp",) and keyword in ("service", "query")):
        return Lookup(Kind.EMPTY, datacenter="" if where == datacenter else where, zone=zone)
    if keyword == "service":
        found = _parse_service(parts, where, zone)
        return found._replace(port=port) if port and found.kind is Kind.SERVICE else found
    if keyword in ("connect", "ingress", "virtual"):  # tags are ignored here, as in Consul
        return Lookup(Kind(keyword), parts[-1], "", where, zone)
    if keyword == "node":
        return Lookup(Kind.NODE, ".".join(parts), "", where, zone)
    return _parse_query(parts, where, zone)


def _parse_suffix(suffix: Labels, default: str) -> tuple[str | None, str]:
    """Parse the labels between a keyword such as `service` and the domain into (datacenter, port name).

    The labels are either a single datacenter, or any of the pairs `DC.dc` (or `all.datacenters` or `NAME.peer`),
    `NAME.port`, `default.ns` and `default.ap`, each at most once. Return (None, "") if they are invalid.
    """
    if len(suffix) <= 1:
        return suffix[0] if suffix else default, ""
    named = dict(zip(suffix[1::2], suffix[::2], strict=False))
    if len(named) * 2 != len(suffix):
        return None, ""
    if named.get("datacenters") == "all" and "dc" not in named:
        del named["datacenters"]
        default = ALL
    elif "peer" in named and "dc" not in named:
        default = named.pop("peer") + PEER
    where = named.pop("dc", default)
    port = named.pop("port", "")
    if any(key not in ("ns", "ap") or value != "default" for key, value in named.items()):
        return None, ""
    return where, port


def _parse_service(parts: Labels, datacenter: str, zone: Labels) -> Lookup:
    if len(parts) == 2 and parts[0].startswith("_") and parts[1].startswith("_"):
        tag = parts[1][1:]
        return Lookup(Kind.SERVICE, parts[0][1:], "" if tag == "tcp" else tag, datacenter, zone)
    # A tag may contain dots; a service's name may not.
    return Lookup(Kind.SERVICE, parts[-1], ".".join(parts[:-1]), datacenter, zone)


def _parse_query(parts: Labels, datacenter: str, zone: Labels) -> Lookup:
    if len(parts) == 2 and parts[0].startswith("_") and parts[1] == "_tcp":
        return Lookup(Kind.QUERY, parts[0][1:], "", datacenter, zone)
    return Lookup(Kind.QUERY, ".".join(parts), "", datacenter, zone)


def _parse_address(parts: Labels, datacenter: str, zone: Labels) -> Lookup:
    if not parts:
        return Lookup(Kind.EMPTY, zone=zone)
    if len(parts) == 1 and len(parts[0]) in (8, 32, 40) and _HEX.issuperset(parts[0]):
        return Lookup(Kind.ADDRESS, parts[0], "", datacenter, zone)
    return Lookup(Kind.UNKNOWN, zone=zone)


def _parse_reverse(labels: Labels) -> Lookup:
    """Parse a reverse name such as `1.0.0.10.in-addr.arpa`. An incomplete address gives OUTSIDE."""
    if len(labels) == 6 and labels[4] == "in-addr":
        octets = labels[3::-1]
        if all(o.isascii() and o.isdigit() and len(o) <= 3 and int(o) <= 255 for o in octets):
            return Lookup(Kind.REVERSE, bytes(map(int, octets)).hex())
    if len(labels) == 34 and labels[32] == "ip6":
        nibbles = "".join(labels[31::-1])
        if len(nibbles) == 32 and _HEX.issuperset(nibbles):
            return Lookup(Kind.REVERSE, nibbles)
    return OUTSIDE
