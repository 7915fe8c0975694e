"""The functions of go-sockaddr templates, such as `{{ GetInterfaceIP "eth0" }}`.

A configuration file must select the same address as it does with Consul, so go-sockaddr's quirks are kept: a network
matches only if it contains the interface's whole subnet, `exclude` with alternatives excludes each of them separately,
and the flag "down" matches every interface. Its versions differ in which default routes they recognize; here all count.
"""

import re
from collections.abc import Callable
from functools import partial
from ipaddress import IPv4Interface, IPv6Interface, ip_interface, ip_network
from typing import Any

from rostra.agent.settings.go_template import render
from rostra.agent.settings.interfaces import FLAGS, InterfaceAddress
from rostra.wire.errors import BadRequest
from rostra.wire.values.pattern import pattern

#: How many addresses an error lists.
SHOWN_MAX = 32

_PRIVATE_USE = "10.0.0.0/8 172.16.0.0/12 192.168.0.0/16"
_DOCUMENTATION = "192.0.2.0/24 198.51.100.0/24 203.0.113.0/24"
_NOT_FORWARDABLE = (
    f"0.0.0.0/8 127.0.0.0/8 169.254.0.0/16 192.0.0.0/24 240.0.0.0/4 {_DOCUMENTATION}"
    " ::/127 ::ffff:0:0/96 2001:db8::/32 2001:10::/28 fe80::/10"
)
_SPECIAL_PURPOSE = (
    f"{_NOT_FORWARDABLE} {_PRIVATE_USE} 100.64.0.0/10 192.88.99.0/24 198.18.0.0/15"
    " 64:ff9b::/96 100::/64 2001::/16 2002::/16 fc00::/7"
)
_RFCS = {
    "919": "255.255.255.255/32",
    "1112": "224.0.0.0/4",
    "1122": "0.0.0.0/8 127.0.0.0/8",
    "1918": _PRIVATE_USE,
    "2544": "198.18.0.0/15",
    "2765": "::ffff:0:0/96",
    "2928": "2001::/16",
    "3056": "2002::/16",
    "3068": "192.88.99.0/24 2002:c058:6301::/120",
    "3171": "224.0.0.0/4",
    "3330": "0.0.0.0/8 127.0.0.0/8 169.254.0.0/16 192.0.2.0/24 192.88.99.0/24 198.18.0.0/15 224.0.0.0/3 "
    + _PRIVATE_USE,
    "3849": "2001:db8::/32",
    "3927": "169.254.0.0/16",
    "4038": "::ffff:0:0/96",
    "4193": "fc00::/7",
    "4291": "::/96 ::ffff:0:0/96 fe80::/10 fec0::/10 ff00::/8",
    "4380": "2001::/32",
    "4773": "2001::/23",
    "4843": "2001:10::/28",
    "5180": "2001:200::/48",
    "5735": f"{_DOCUMENTATION} 198.18.0.0/15",
    "5737": _DOCUMENTATION,
    "6052": "64:ff9b::/96",
    "6333": "192.0.0.0/29",
    "6598": "100.64.0.0/10",
    "6666": "100::/64",
    "6890": _SPECIAL_PURPOSE,
    "7335": "192.0.0.0/29",
}


class _Address(InterfaceAddress):
    """An interface's address as a value in a template."""

    def field(self, name: str) -> object:
        if name in ("Index", "Interface"):
            return self.number if name == "Index" else self
        if name not in ("Name", "Flags", "SockAddr"):
            raise ValueError(f"there is no field {name}: use attr")
        return _attr("string" if name == "SockAddr" else name, self)


_Test = Callable[[_Address], bool]


def expand(template: str, interfaces: list[InterfaceAddress]) -> str:
    """Return the template's output on a host with these interfaces. Raises ValueError."""
    every = [_Address(*one) for one in interfaces]
    forwardable = _include("flag", "forwardable", every)
    usable = _sort("default,type,size", _include("flag", "up", forwardable))
    private = _include("rfc", "6890", usable)
    public = _exclude("rfc", "6890", usable)

    def interface_ip(name: str) -> str:
        return _attr("address", _sort("type,size", _include("name", name, forwardable)))

    def interface_ips(name: str) -> str:
        return all_of(_include("name", name, every))

    def all_of(addresses: list[_Address]) -> str:
        return _join("address", " ", _sort("type,size", addresses))

    functions: dict[str, Callable[..., object]] = {
        "GetAllInterfaces": lambda: every,
        "GetDefaultInterfaces": lambda: [one for one in every if one.is_default],
        "GetPrivateInterfaces": lambda: private,
        "GetPublicInterfaces": lambda: public,
        "GetPrivateIP": lambda: _attr("address", private),
        "GetPublicIP": lambda: _attr("address", public),
        "GetPrivateIPs": lambda: all_of(_include("rfc", "6890", forwardable)),
        "GetPublicIPs": lambda: all_of(_exclude("rfc", "6890", every)),
        "GetInterfaceIP": interface_ip,
        "GetInterfaceIPs": interface_ips,
        "attr": _attr,
        "exclude": _exclude,
        "include": _include,
        "join": _join,
        "limit": _limit,
        "math": _math,
        "offset": _offset,
        "sort": _sort,
        "unique": _unique,
    }
    try:
        return render(template, functions, every)
    except BadRequest as e:  # an invalid regular expression
        raise ValueError(e.message) from None


def describe(interfaces: list[InterfaceAddress]) -> str:
    """List the interfaces and their addresses for an error message."""
    by_name: dict[str, list[str]] = {}
    for one in interfaces[:SHOWN_MAX]:
        notes = ["default route"] * one.is_default + ["down"] * (not one.flags & FLAGS["up"])
        by_name.setdefault(f"{one.name} ({', '.join(notes)})" if notes else one.name, []).append(str(one.address))
    listed = [f"{name} {' '.join(addresses)}" for name, addresses in by_name.items()]
    more = [f"{len(interfaces) - SHOWN_MAX} more addresses"] * (len(interfaces) > SHOWN_MAX)
    return ", ".join(listed + more) or "none"


# -- filters


def _include(selector: str, value: str, addresses: list[_Address]) -> list[_Address]:
    return _limit(4096, [one for test in _tests(selector.lower(), value) for one in addresses if test(one)])


def _exclude(selector: str, value: str, addresses: list[_Address]) -> list[_Address]:
    return _limit(4096, [one for test in _tests(selector.lower(), value) for one in addresses if not test(one)])


def _tests(selector: str, value: str) -> list[_Test]:
    """Return the address predicates for the arguments of the template function `include` or `exclude`.

    The selectors "network", "rfc" and "type" give one predicate for each `|`-separated alternative in `value`. The
    other selectors give a single predicate.
    """
    alternatives = value.lower().split("|")
    if selector in ("name", "address", "port"):
        matches = pattern(value)
        attribute = "string" if selector == "address" else selector
        return [lambda one: matches(_attr(attribute, one))]
    if selector in ("flag", "flags"):
        return [_flag_test(alternatives)]
    if selector == "network":
        return [partial(_is_within, network) for network in alternatives]
    if selector in ("rfc", "rfcs"):
        return [partial(_is_within, _one_of(_RFCS, number, "RFC")) for number in alternatives]
    if selector == "type":
        types = {"ip": "0.0.0.0/0 ::/0", "ipv4": "0.0.0.0/0", "ipv6": "::/0", "unix": ""}
        return [partial(_is_within, _one_of(types, name, "type")) for name in alternatives]
    if selector == "size":
        return [lambda one: _attr("mask_bits", one) == value]
    raise ValueError(f'unknown selector "{selector}": one of address, flag, name, network, port, rfc, size, type')


def _is_within(networks: str, one: _Address) -> bool:
    subnet: Any = one.address.network
    return any(
        network.version == subnet.version and subnet.subnet_of(network)
        for network in (ip_network(text, strict=False) for text in networks.split())
    )


_OF_ADDRESS: dict[str, _Test] = {
    "forwardable": lambda one: not _is_within(_NOT_FORWARDABLE, one),
    "global unicast": lambda one: not _flag_test(["loopback", "link-local unicast"])(one._replace(flags=0)),
    "interface-local multicast": partial(_is_within, "ff01::/16"),
    "link-local multicast": partial(_is_within, "224.0.0.0/24 ff02::/16"),
    "link-local unicast": lambda one: one.address.ip.is_link_local,
    "loopback": lambda one: one.address.ip.is_loopback,
    "multicast": lambda one: one.address.ip.is_multicast,
    "unspecified": lambda one: one.address.ip.is_unspecified,
}
_OF_INTERFACE = {name.replace("pointtopoint", "point-to-point"): bit for name, bit in FLAGS.items()} | {"down": 0}


def _flag_test(names: list[str]) -> _Test:
    """Return a predicate that is true if all the named interface flags are set, or any named address flag applies."""
    for name in names:
        _one_of({**_OF_INTERFACE, **_OF_ADDRESS}, name, "flag")
    bits = [_OF_INTERFACE[name] for name in names if name in _OF_INTERFACE]
    tests = [_OF_ADDRESS[name] for name in names if name in _OF_ADDRESS]
    return lambda one: bool(bits and all(one.flags & bit == bit for bit in bits)) or any(test(one) for test in tests)


def _limit(count: int, addresses: list[_Address]) -> list[_Address]:
    if count < 0:
        raise ValueError("limit cannot be negative")
    return addresses[:count]


def _offset(count: int, addresses: list[_Address]) -> list[_Address]:
    if abs(count) > len(addresses):
        raise ValueError(f"offset {count} is beyond the {len(addresses)} addresses")
    return addresses[count:]


def _unique(name: str, addresses: list[_Address]) -> list[_Address]:
    """Drop consecutive entries with the same address or name."""
    attribute = _one_of({"address": "string", "name": "name"}, name.lower(), "attribute")
    keys = [_attr(attribute, one) for one in addresses]
    return [one for one, key, previous in zip(addresses, keys, [None, *keys]) if key != previous]


# -- order

_SORT_KEYS: dict[str, Callable[[_Address], object]] = {
    "address": lambda one: int(one.address.ip),
    "default": lambda one: not one.is_default,
    "name": lambda one: one.name,
    "port": lambda one: 0,
    "private": lambda one: not _is_within(_SPECIAL_PURPOSE, one),
    "size": lambda one: one.address.network.prefixlen,
    "type": lambda one: one.address.version,
}


def _sort(clauses: str, addresses: list[_Address]) -> list[_Address]:
    """Sort addresses by the comma-separated `clauses`.

    The clauses `address` and `size` do not order IPv4 against IPv6, so the result depends on the algorithm. This uses
    insertion sort, as Go does for short lists, to get the same order as Consul.
    """
    names = [clause.strip().lower() for clause in clauses.split(",")]
    keys = [_one_of(_SORT_KEYS, name.lstrip("+-"), "sort order") for name in names]
    ordered: list[tuple[_Address, list[object]]] = []

    def precedes(one: _Address, values: list[Any], other: _Address, others: list[Any]) -> bool:
        is_comparable = one.address.version == other.address.version
        for name, left, right in zip(names, values, others):
            if left != right and (is_comparable or name.lstrip("+-") not in ("address", "size")):
                return bool(left < right) != name.startswith("-")
        return False

    for one in addresses:
        entry = (one, [key(one) for key in keys])
        at = len(ordered)
        while at and precedes(*entry, *ordered[at - 1]):
            at -= 1
        ordered.insert(at, entry)
    return [one for one, _ in ordered]


# -- output


def _usable(one: _Address, end: int) -> object:
    network = one.address.network
    return network[end] + (0 if network.version == 6 or network.prefixlen > 30 else end * 2 + 1)


_ATTRIBUTES: dict[str, Callable[[_Address], object]] = {
    "address": lambda one: one.address.ip,
    "binary": lambda one: "".join(f"{octet:08b}" for octet in one.address.packed),
    "broadcast": lambda one: one.address.network.broadcast_address,
    "first_usable": lambda one: _usable(one, 0),
    "flags": lambda one: "|".join(name for name, bit in FLAGS.items() if one.flags & bit) or "0",
    "hex": lambda one: one.address.packed.hex(),
    "host": lambda one: one.address.ip,
    "last_usable": lambda one: _usable(one, -1),
    "mask_bits": lambda one: one.address.network.prefixlen,
    "name": lambda one: one.name,
    "netmask": lambda one: one.address.netmask,
    "network": lambda one: one.address.network.network_address,
    "octets": lambda one: " ".join(map(str, one.address.packed)),
    "port": lambda one: 0,
    "size": lambda one: one.address.network.num_addresses,
    "string": lambda one: one.address.ip if one.address.network.num_addresses == 1 else one.address,
    "type": lambda one: f"IPv{one.address.version}",
    "uint32": lambda one: int(one.address),
    "uint128": lambda one: int(one.address),
}


def _attr(name: str, value: object) -> str:
    """Return an attribute of an address or of the first one in a list; "" for an empty list."""
    read = _one_of(_ATTRIBUTES, name.lower(), "attribute")
    if not isinstance(value, list | _Address):
        raise ValueError("argument 2 of attr must be an interface or a list of interfaces")
    if not value:
        return ""
    return str(read(value[0] if isinstance(value, list) else value))


def _join(name: str, separator: str, addresses: list[_Address]) -> str:
    return separator.join(_attr(name, one) for one in addresses)


def _math(operation: str, value: str, addresses: list[_Address]) -> list[_Address]:
    operation = operation.lower()
    form = _one_of({"address": "[-+]", "network": "[-+]", "mask": ""}, operation, "operation")
    if not re.fullmatch(form + "[0-9]{1,20}", value):
        raise ValueError(f'math "{operation}" needs a number {"with" if form else "without"} a sign, not "{value}"')

    def changed(address: IPv4Interface | IPv6Interface, number: int) -> IPv4Interface | IPv6Interface:
        network = address.network
        prefix = address.network.prefixlen
        if operation == "mask":
            return ip_interface((ip_network((address.ip, number), strict=False)[0], min(number, prefix)))
        if operation == "network":
            return ip_interface((network[number % network.num_addresses], prefix))
        return type(address)(((int(address) + number) % 2**address.max_prefixlen, prefix))

    return [one._replace(address=changed(one.address, int(value))) for one in addresses]


def _one_of[T](known: dict[str, T], name: str, what: str) -> T:
    if name not in known:
        raise ValueError(f'unknown {what} "{name}": one of {", ".join(known)}')
    return known[name]
