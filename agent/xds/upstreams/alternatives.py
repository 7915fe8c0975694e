"""List other instances as further addresses of each endpoint in a TCP cluster. See `attempts.py` for the purpose.

Envoy tries the next address when a connection or its TLS handshake fails or is slow. It counts the connection for the
endpoint that it has chosen, whichever address has served.
"""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2b
from itertools import chain, islice, zip_longest

from rostra.agent.xds.shapes import Alternatives
from rostra.connect_proxy.attempts import ATTEMPTS_EACH_MAX
from rostra.mesh.fields import Json

#: In a cluster with gateways, an attempt tries this many instances itself. The gateways try others.
_DIRECT_MAX = 3


def with_alternatives(assignment: Json, rule: Alternatives) -> Json:
    """Return a `ClusterLoadAssignment` whose endpoints list alternatives. It must have no host names."""
    priorities = [_in_order(group["lb_endpoints"], rule.seed) for group in assignment["endpoints"]]
    gateways = priorities.pop() if rule.ends_with_gateways else []
    groups = []
    for priority, members in enumerate(priorities):
        for position, member in enumerate(members):
            others = _others(priorities, priority, position)
            if gateways:
                others = _with_gateways(others, gateways, position)
            elif rule.are_gateways and len(members) == 1:  # an Envoy as the gateway may choose another instance
                others = iter([member] * (ATTEMPTS_EACH_MAX - 1))
            listed = _listing(member, list(islice(others, rule.addresses - 1)))
            # Envoy ignores a changed list of an endpoint that it knows, but replaces one whose locality has changed.
            locality = {"sub_zone": _digest(listed["endpoint"])}
            groups.append({"priority": priority, "locality": locality, "lb_endpoints": [listed]})
    return assignment | {"endpoints": groups}


def _in_order(members: list[Json], seed: str) -> list[Json]:
    """Sort endpoints by weight, so that a stopped one's share goes to one that is as strong, if there is any.

    Among equal weights, each `seed` gives another order. All callers together thus spread that share evenly.
    """
    unique = {repr(member["endpoint"]["address"]): member for member in reversed(members)}
    return [unique[key] for key in sorted(unique, key=lambda key: (_weight(unique[key]), _digest(seed, key)))]


def _others(priorities: list[list[Json]], priority: int, position: int) -> Iterator[Json]:
    """Return the alternatives of an endpoint, best first: those of its own priority, and then of the others."""
    members = priorities[priority]
    following = (members[i] for i in range(position + 1, len(members)))
    are_equal = _weight(members[0]) == _weight(members[-1])
    preceding = (members[i] for i in (range(position) if are_equal else reversed(range(position))))
    elsewhere = (reversed(group) for i, group in enumerate(priorities) if i != priority)
    return chain(following, preceding, *elsewhere)


def _with_gateways(others: Iterator[Json], gateways: list[Json], position: int) -> Iterator[Json]:
    """Put a gateway first, because a firewall may block all direct connections."""
    count = min(len(gateways), ATTEMPTS_EACH_MAX)
    chosen = [gateways[(position + i) % len(gateways)] for i in range(count)]
    return filter(None, chain.from_iterable(zip_longest(chosen, islice(others, _DIRECT_MAX - 1))))


def _listing(member: Json, others: list[Json]) -> Json:
    """Return an endpoint with the addresses of `others` after its own. A host name may have given each of them two."""
    endpoint = member["endpoint"]
    addresses = list(endpoint.get("additional_addresses", ()))
    for other in others:
        addresses.append({"address": other["endpoint"]["address"]})
        addresses += other["endpoint"].get("additional_addresses", ())
    return member | {"endpoint": endpoint | {"additional_addresses": addresses}} if addresses else member


def _weight(member: Json) -> int:
    return int(member["load_balancing_weight"])


def _digest(*parts: object) -> str:
    return blake2b(repr(parts).encode(), digest_size=8).hexdigest()
