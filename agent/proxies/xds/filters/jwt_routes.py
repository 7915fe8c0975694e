"""Split a service's inbound routes by the JWT rules of its intentions, so that only those rules consume a token.

These routes do not authorize anything. The JWT filter verifies the tokens of every request, and rbac.py decides.
"""

import re
from collections.abc import Iterator
from typing import NamedTuple

from rostra.acl.intention import ANY, HERE
from rostra.acl.permission import HttpIntention, reads_path
from rostra.agent.proxies.xds import shapes
from rostra.agent.proxies.xds.authorization import rbac
from rostra.agent.proxies.xds.authorization.rules import ALL
from rostra.agent.proxies.xds.filters import jwt, limits
from rostra.agent.proxies.xds.shapes import Own
from rostra.agent.proxies.xds.traffic import Inbound
from rostra.mesh.fields import Json

#: The number of callers that one regular expression names.
_CALLERS_MAX = 64


class _Rule(NamedTuple):
    """Header matchers for some requests, and the JWT requirements that can decide about those requests."""

    tests: list[Json]
    requirements: list[Json]


def split(own: Own, inbound: Inbound, verifier: jwt.Verifier, plain: list[Json]) -> Iterator[Json]:
    """Yield copies of the routes in `plain` for each JWT rule, and for all other requests."""
    payloads = sorted({*map(jwt.payload_header, jwt.providers_in(inbound.entries).values())} - {""})
    unverified = [route | {"request_headers_to_remove": payloads} for route in plain if payloads]
    origin = shapes.Origin(f"a JWT rule of service-intentions/{inbound.service}")
    plain = [route | {shapes.ORIGIN: origin} for route in plain]
    for rule in (*_of_service(own, inbound), _Rule([], [])):
        for route in [_without_filter(plain[-1])] if rule.requirements else unverified:
            yield shapes.narrowed(route, limits.LACKS_JWT_FILTER, *rule.tests)
        for route in plain:
            config = route.get("typed_per_filter_config", {}) | verifier.per_route(rule.requirements)
            yield shapes.narrowed(route | {"typed_per_filter_config": config}, *rule.tests)


def _without_filter(route: Json) -> Json:
    """Return the route for a connection that is older than the service's first JWT rule, and so cannot verify tokens.

    That connection is draining and closes after this response. The caller's Envoy retries the request on another one.
    """
    return route | {
        "typed_per_filter_config": rbac.denying([("a JWT needs a new connection", ALL, ALL)]),
        "response_headers_to_add": [shapes.header(shapes.UNSENT, shapes.SURELY)],
    }


def _of_service(own: Own, inbound: Inbound) -> Iterator[_Rule]:
    """Yield the rules of all callers. The first rule that matches a request applies."""
    origins = {site.trust_domain: inbound.origin(site.trust_domain) for site in rbac.admitted_sites(own, inbound)}
    for trust_domain, origin in ({own.trust_domain: HERE} | origins).items():
        by_caller = {name: _of_intention(one) for name, one in rbac.winners(own, inbound, origin).items()}
        of_others = by_caller.pop(ANY)
        alike: dict[str, list[str]] = {}
        for name, rules in by_caller.items():
            if rules != of_others:
                alike.setdefault(repr(rules), []).append(name)
        prefix = f"spiffe://{trust_domain}/"
        for names in alike.values():
            for start in range(0, len(names), _CALLERS_MAX):
                ends = "|".join(re.escape(rbac.source_suffix(name)) for name in names[start : start + _CALLERS_MAX])
                yield from _for_callers(shapes.regex(f"{re.escape(prefix)}.*(?:{ends})"), by_caller[names[0]])
        if any(rule.requirements for rule in of_others):
            yield from _for_callers({"prefix": prefix}, of_others)


def _for_callers(identity: Json, rules: list[_Rule]) -> Iterator[_Rule]:
    caller = {"name": limits.SOURCE, "string_match": identity}
    return (_Rule([caller, *rule.tests], rule.requirements) for rule in rules)


def _of_intention(intention: HttpIntention | None) -> list[_Rule]:
    """Return the rules of one intention. The last one matches every request."""
    general = [intention.jwt] if intention and intention.jwt else []
    rules = [_Rule([], general)]
    later: list[Json] = []
    for permission in reversed(intention.all_permissions if intention else ()):
        match = permission["HTTP"]
        if permission["Action"] == "deny":
            match = rbac.denied_match(match)
        if "JWT" in permission:
            later = [permission["JWT"], *later]  # with another provider's token, a later permission may match
            path = {"PathRegex": rbac.may_fit(match)} if reads_path(match) and "PathRegex" not in match else match
            rules.append(_Rule([shapes.path_test(path), *shapes.header_tests(match)], general + later))
        elif later:
            rules.append(_Rule([shapes.path_test(match), *shapes.header_tests(match)], general))
    return rules[::-1]
