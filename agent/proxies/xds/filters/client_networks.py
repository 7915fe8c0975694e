"""Compile the `ClientNetworks` of http-routes and tcp-routes.

Both compare Envoy's *remote address*: the peer of the connection, the source in a listed peer's PROXY header, or the
address that trusted hops have put into `x-forwarded-for`. A change of the lists drains no connection.
"""

import re
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import NamedTuple

from rostra.acl.ambiguous_paths import ANY_PATH
from rostra.acl.permission import plain_path, reads_path
from rostra.agent.proxies.xds import invalid_matches, shapes
from rostra.agent.proxies.xds.authorization import rbac
from rostra.agent.proxies.xds.authorization.rules import ALL, all_of, any_of, deny_policies, negated
from rostra.agent.proxies.xds.observability import flows
from rostra.agent.proxies.xds.protections import protective
from rostra.agent.proxies.xds.shapes import Own, extension, regex, typed
from rostra.mesh.client_networks import Network, admitted, refused
from rostra.mesh.fields import Json
from rostra.wire.values.pattern import literal_prefix

#: `ClientNetworks` in a form that can be hashed.
_Lists = tuple[tuple[str, tuple[str, ...]], ...]

_NAME = "rostra.client_networks"
#: The beginning of the names of the RBAC policies, and the name of a cluster that does not exist.
_REASON = "client_network"
HTTP_FILTER = extension("filters.http.rbac.v3.RBAC") | {"name": _NAME}
_ENCODED = r"\C*(?:[%;\\]|//)\C*"
#: An escape whose own digits are escaped can stand for any character.
_ESCAPED_DIGIT = r"%(?:25)*[[:xdigit:]]?%(?:25)*[346]"
#: The request came with an `x-forwarded-for`, to which Envoy has appended the peer.
_IS_FORWARDED = {"header": {"name": "x-forwarded-for", "string_match": {"contains": ","}}}
#: The CEL expression `source.port != 0`. An address from `x-forwarded-for` has no port.
_IS_OF_CONNECTION = {
    "call_expr": {
        "function": "_!=_",
        "args": [
            {"select_expr": {"operand": {"ident_expr": {"name": "source"}}, "field": "port"}},
            {"const_expr": {"int64_value": 0}},
        ],
    }
}


class Nearby(NamedTuple):
    """The HTTP match and the lists of another rule that leads to a route's service.

    Unless it has precedence, the requests that match it as written are the route's own, and stay open.
    """

    match: Json
    lists: Json
    has_precedence: bool


def per_route(
    own: Iterable[Json], nearby: Iterable[Nearby], *, trusts_hops: bool, by_path: bool, new_prefix: str = "/"
) -> Json:
    """Return the `typed_per_filter_config` item that refuses the clients of a route, or {}.

    The lists in `own` apply to all requests. Those in `nearby` apply to the requests that miss their rule, but which
    the service may take for a match. `by_path` says whether any rule of the host compares paths. `new_prefix` is what
    the route rewrites the beginning of a path to.
    """
    requests: dict[_Lists, list[Json]] = {}
    for one in nearby:
        for rule in _resembling(invalid_matches.widened(one.match), one.has_precedence, by_path, new_prefix):
            requests.setdefault(_hashable(one.lists), []).append(rule)
    requests |= {_hashable(lists): [ALL] for lists in own}
    if not requests:
        return {}
    rules = deny_policies(
        (_REASON + f"_{i}" * bool(i), _is_refused(lists), any_of(tests))
        for i, (lists, tests) in enumerate(requests.items())
    )
    if trusts_hops:  # if Envoy cannot read the header, it takes the load balancer for the client
        restricted = any_of([test for tests in requests.values() for test in tests])
        unknown = {"principals": [_IS_FORWARDED], "permissions": [restricted], "condition": _IS_OF_CONNECTION}
        rules["policies"][f"{_REASON}_unknown"] = unknown
    return {_NAME: typed("filters.http.rbac.v3.RBACPerRoute", rbac=protective(rules=rules))}


def refusing_chains(own: Own, lists: Json) -> list[Json]:
    """Return the filter chains that close the connections of refused clients, before any handshake or dial.

    The chain that serves all other clients does not depend on the lists, so Envoy keeps its connections.
    """
    ranges = _refused_ranges(_hashable(lists))
    closing = shapes.tcp_proxy(own.stat(_REASON), _REASON, **flows.of_refused_clients(own))
    return [{"filter_chain_match": protective(source_prefix_ranges=ranges), "filters": [closing]}] if ranges else []


def _hashable(lists: Json) -> _Lists:
    return tuple((name, tuple(texts)) for name, texts in sorted(lists.items()))


@lru_cache(16)  # a gateway is compiled again whenever an endpoint changes
def _refused_ranges(lists: _Lists) -> list[Json]:
    """Return the refused addresses. Envoy stores the chain for all others under /0, so that network is halved."""
    return [_range(half) for one in refused(dict(lists)) for half in (one.subnets() if one.prefixlen == 0 else [one])]


@lru_cache(256)
def _is_refused(lists: _Lists) -> Json:
    """Return the RBAC principal of the refused clients. Envoy tries ranges one by one, so it has the shorter list."""
    inside = admitted(dict(lists))
    outside = refused(dict(lists))
    if not inside or not outside:
        return ALL if outside else {"not_id": ALL}
    shorter = min(outside, inside, key=len)
    found = {"or_ids": {"ids": [{"remote_ip": _range(one)} for one in shorter]}}
    return found if shorter is outside else {"not_id": found}


def _resembling(match: Json, has_precedence: bool, by_path: bool, new_prefix: str) -> Iterator[Json]:
    """Yield RBAC rules for the requests that miss `match`, but which an application may take for one of it."""
    denied = rbac.denied_match(match)
    conditions = [{"header": test} for test in shapes.header_tests(denied)]
    conditions += [{"header": shapes.any_spelling_of_parameter(test)} for test in match.get("QueryParam", ())]
    is_exact = [{"header": test} for test in shapes.header_tests({"Methods": match.get("Methods", ())})]
    if by_path or reads_path(match):
        yield all_of([_path(regex(ANY_PATH)), *_may_lead_to(match, new_prefix), *conditions])
    if reads_path(match):
        conditions.append(_path(regex(rbac.may_fit(match, is_deny=True))))
        if "PathRegex" in match:  # `may_fit` knows only its beginning
            conditions.append(any_of([_path_of(denied), _path(regex(_ENCODED))]))
        is_exact.append(_path_of(match))
    if has_precedence:
        yield all_of(conditions)
    elif reads_path(match) or denied.get("Methods") != match.get("Methods"):
        yield all_of([*conditions, negated(all_of(is_exact))])


def _may_lead_to(match: Json, new_prefix: str) -> list[Json]:
    """Return the RBAC rules that an ambiguous path meets if some decoding of it is a path of `match`.

    Resolving `..` only removes segments, so the path has the last word of that path, encoded any number of times.
    If `match` has no path, another rule's path needs `..` to become one of it.
    """
    written = match.get("PathExact") or match.get("PathPrefix") or literal_prefix(match.get("PathRegex", ""))
    words = re.findall("[a-z0-9]+", plain_path(written).lower(), re.ASCII) if reads_path(match) else [".."]
    if not words or words[-1] in plain_path(new_prefix).lower():
        return []
    word = "".join(f"(?:{re.escape(char)}|%(?:25)*(?:{ord(char):x}|{ord(char.upper()):x}))" for char in words[-1])
    return [_path(regex(rf"\C*(?i:{word}|{_ESCAPED_DIGIT})\C*|[^/]\C*"))]


def _path_of(match: Json) -> Json:
    """Return the RBAC rule that compares the path as the routes of `match` do."""
    route = shapes.route_matches(match)[0]
    ways = {"path": "exact", "prefix": "prefix", "safe_regex": "safe_regex"}
    return _path({ways[way]: value for way, value in route.items() if way in ways})


def _path(matcher: Json) -> Json:
    return {"url_path": {"path": matcher}}


def _range(network: Network) -> Json:
    return {"address_prefix": str(network.network_address), "prefix_len": network.prefixlen}
