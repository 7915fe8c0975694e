"""Compile intentions to Envoy's RBAC filters, and to the client identities that the TLS handshake accepts.

The decisions must agree with those of the package `acl`. Every RBAC policy is a deny policy, and the name of the
matching policy is reported to the denied caller.

Envoy checks a request's path as the application receives it, usually with `.` and `..` segments resolved. Applications
may still interpret that path in different ways. A deny therefore applies if any interpretation matches, and an allow
only if every interpretation does. headers.py treats repeated headers in the same way.

Without linked sites, a principal is the end of a SPIFFE ID, because the handshake accepts only one trust domain. With
linked sites, each principal also names its trust domain, and any other trust domain is denied.
"""

import re
from collections.abc import Iterable, Iterator
from itertools import groupby
from urllib.parse import quote

from rostra.acl.ambiguous_paths import ANY_PATH, CUT, DOT, ODD, ODD_OR_ENCODED, SLASH
from rostra.acl.equivalents import cases, denied_expression, denied_methods
from rostra.acl.headers import compared_names
from rostra.acl.identity import ServiceIdentity
from rostra.acl.intention import ANY, HERE, Origin, applies, decide
from rostra.acl.intention_marks import qualified, split_source
from rostra.acl.permission import HttpIntention, plain_path, reads_path, with_fallback
from rostra.agent.proxies.xds import shapes, spellings
from rostra.agent.proxies.xds.authorization import headers, jwt_reasons, jwt_rules, preflights
from rostra.agent.proxies.xds.authorization.rules import (
    ALL,
    FILTER,
    all_of,
    any_of,
    denied_by,
    deny_policies,
    metadata,
    negated,
)
from rostra.agent.proxies.xds.protections import protective
from rostra.agent.proxies.xds.shapes import Compiled, Own, extension, per_route, regex
from rostra.agent.proxies.xds.traffic import Inbound
from rostra.connect_proxy.snapshot import Site
from rostra.mesh.fields import Json
from rostra.mesh.kinds.parts import can_be_service
from rostra.wire.conventions.refused_traffic import REFUSES_SOME, Problem
from rostra.wire.values.pattern import literal_prefix
from rostra.wire.values.text import common_prefix

ENFORCING_FILTER = "rostra.enforce"
#: The filter that denies requests from other sites unless the routes tell sites apart.
_SITES_FILTER = "rostra.sites"
#: The source that stands for all sites that are not admitted, or no longer linked.
_OTHER_SITES = qualified(ANY, ANY)
#: A URI with a character that no identity has, and that separates fields or lines in a header. Another site can sign
#: such a URI beside a valid one, and Envoy copies all of a certificate's URIs into `x-forwarded-client-cert` unescaped.
_URI_WITH_SEPARATOR = r'\C*[\x00-\x20",;\\\x7f]\C*'
#: Each deny repeats the allows before it. This limits the pairs that one service may cost its host's Envoy.
_PAIRS_MAX = 4096
#: Maximum total length of the names that one regular expression excludes. RE2 rejects much longer ones.
_EXCLUDED_CHARS_MAX = 8192

_PARAMETERS = r"(?:(?:;|%3[bB])[^/]*)?"


def winners(own: Own, inbound: Inbound, origin: Origin = HERE) -> dict[str, HttpIntention | None]:
    """Map each source service that an intention names to the highest-precedence intention that applies to that source.

    The key `*` stands for all other sources. A value of None means that no intention matches, so the default policy
    applies. The sources are those of the site `origin`.
    """
    by_source: dict[str, list[HttpIntention]] = {ANY: []}
    for one in inbound.intentions:
        if applies(one, origin) and (one.source == ANY or can_be_service(one.source)):
            by_source.setdefault(one.source, []).append(one)

    def winner(name: str) -> HttpIntention | None:
        fitting = by_source[name] + by_source[ANY]
        one = decide(name, inbound.service, fitting, False, origin).winner
        if not isinstance(one, HttpIntention):
            return None
        return with_fallback(one, name, inbound.service, fitting, own.default_allow, origin)

    return {name: winner(name) for name in sorted(by_source)}


def source_suffix(service: str) -> str:
    """Return the suffix of the service's SPIFFE IDs. The TLS handshake has already checked the prefix."""
    return "/svc/" + ServiceIdentity("any", "dc", service).uri.rpartition("/")[2]


def admitted_sites(own: Own, inbound: Inbound) -> list[Site]:
    """Return the linked sites from which the intentions allow at least some traffic."""
    return [site for site in inbound.sites if any(_passes(own, inbound, _origin(inbound, site)).values())]


def callers(compiled: Compiled, inbound: Inbound, site: Site | None = None) -> list[Json]:
    """Return SAN matchers for the services of this site, or of `site`, that may send at least some traffic.

    All other sources are refused in the TLS handshake. RBAC alone is not enough: in a protocol where the server speaks
    first, a denied source would still receive the server's first bytes.
    """
    passes = _passes(compiled.own, inbound, _origin(inbound, site))
    others = passes.pop(ANY)
    names = [source_suffix(name).removeprefix("/svc/") for name, may in passes.items() if may != others]
    if others and sum(map(len, names)) > _EXCLUDED_CHARS_MAX:
        text = "too many sources are denied to refuse them in the handshake: deny * and allow the others"
        compiled.problems.append(Problem(text))
        names = []
    begin = rf"spiffe://{re.escape(compiled.own.trust_domain)}/ns/default/dc/[^/]+/svc/"
    if site is not None:
        begin = re.escape(ServiceIdentity(site.trust_domain, site.datacenter, "-").uri.removesuffix("-"))
    patterns = [_none_of(sorted(names))] if others else map(re.escape, names)
    return [regex(begin + pattern) for pattern in patterns] or [{"exact": "nobody"}]


def of_connections(own: Own, inbound: Inbound) -> Json:
    """Return the network RBAC filter. Changing it inside a listener drains the open connections."""
    denied = [(source, who) for source, who, one, default in _sources(own, inbound) if not _connects(default, one)]
    rules = deny_policies((source, who, ALL) for source, who in denied)
    return extension("filters.network.rbac.v3.RBAC", stat_prefix="connect_authz", rules=rules)


def http_filters(own: Own, inbound: Inbound, *, has_jwt_filter: bool) -> list[Json]:
    """Return the HTTP filters that enforce intentions. They deny all requests unless the routes configure rules.

    The rules are kept in the routes, because a route update, unlike a listener update, also applies to open
    connections. Such a connection can outlive the last link, after which the routes no longer compare trust domains.
    So its own filters deny other trust domains, unless the routes disable that rule.
    """
    foreign = deny_policies([("another site", {"not_id": _of_domain(own.trust_domain)}, ALL)])
    guard = extension("filters.http.rbac.v3.RBAC", rules=foreign) | {"name": _SITES_FILTER}
    return [*[guard] * bool(inbound.sites), headers.http_filter(), *judging(has_jwt_filter=has_jwt_filter)]


def judging(*, has_jwt_filter: bool, allows: bool = False) -> list[Json]:
    """Return the RBAC filters: the first decides in shadow mode, and the last enforces that decision.

    A single enforcing filter would record the name of the denying rule too late for the response to include it. If
    `allows` is true, a route without rules allows all requests; otherwise it denies them.
    """
    is_allowed = metadata(FILTER, ["shadow_engine_result"], {"string_match": {"exact": "allowed"}})
    rules = deny_policies([("intentions", ALL, negated(is_allowed))])
    enforcing = extension("filters.http.rbac.v3.RBAC", rules=rules) | {"name": ENFORCING_FILTER}
    reasons = [jwt_reasons.http_filter()] if has_jwt_filter else []
    return [
        *([preflights.http_filter()] if has_jwt_filter else []),
        extension("filters.http.rbac.v3.RBAC", shadow_rules=deny_policies([]) if allows else {}),
        *reasons,
        enforcing,
    ]


def of_requests(compiled: Compiled, inbound: Inbound) -> Json:
    """Return the `typed_per_filter_config` that enforces intentions on a service's virtual host."""
    policies = []
    demands: list[jwt_reasons.Demand] = []
    pairs = 0
    safe = "*:/" if inbound.sites else "*"
    for source, who, one, default in _sources(compiled.own, inbound):
        pairs += (cost := _pairs(one.permissions) if one else 0)
        if cost and pairs > _PAIRS_MAX:
            text = f"{source} is denied: the permissions have over {_PAIRS_MAX} pairs of allow and deny"
            compiled.problems.append(Problem(text, REFUSES_SOME))
            policies.append((f"{quote(source, safe)}: too many permissions", who, ALL))
            continue
        if one and one.fallback and one.fallback.permissions:
            pairs += len(one.fallback.all_permissions) + _pairs(one.fallback.all_permissions)
            if pairs > _PAIRS_MAX:
                text = (
                    f"{source} is denied all that it is not explicitly allowed: the intentions are too many to combine"
                )
                compiled.problems.append(Problem(text, REFUSES_SOME))
                one = one._replace(fallback=one.fallback._replace(permissions=(), fallback=None))
        site, service = split_source(source)
        title = "the site is not admitted" if source == _OTHER_SITES else "no intention: the default"
        if one is not None:
            title = f"{qualified(one.peer, quote(one.source, '*'))} => {quote(one.destination, '*')}"
        has_own_fallback = one is not None and one.source != service
        if has_own_fallback or (site and (one is None or not one.peer)):  # policies need distinct names
            title += f" (from {quote(source, safe)})"
        policies += [(title + why, who, what) for why, what in _denials(default, one)]
        demands += _demands(title, one) if one else ()
    tests = [test for one in inbound.intentions for p in one.permissions for test in p["HTTP"].get("Header", ())]
    unguarded = {_SITES_FILTER: shapes.typed("filters.http.rbac.v3.RBACPerRoute")} if inbound.sites else {}
    return denying(policies) | headers.per_route(tests) | for_demands(demands) | unguarded


def for_demands(demands: list[jwt_reasons.Demand]) -> Json:
    """Return the `typed_per_filter_config` of the filters that `judging` adds for JWT requirements."""
    return preflights.per_route(one.jwt for one in demands) | jwt_reasons.per_route(demands)


def denying(policies: Iterable[tuple[str, Json, Json]]) -> Json:
    """Return the `typed_per_filter_config` for deny policies, each given as (name, principal, permission)."""
    return per_route("filters.http.rbac.v3.RBACPerRoute", rbac=protective(shadow_rules=deny_policies(policies)))


def may_fit(match: Json, *, is_deny: bool = False) -> str:
    """Return a regular expression for every path that an application might interpret as a path of `match`.

    For a `PathRegex`, this covers every path that begins with the pattern's literal prefix. With `is_deny`, the case of
    letters and a trailing slash make no difference either.
    """
    written = match.get("PathExact") or match.get("PathPrefix") or literal_prefix(match["PathRegex"])
    path = plain_path(written, "surrogateescape")
    whole = _spellings(path, True, any_case=is_deny)
    stem = _spellings(path.removesuffix("/"), True, any_case=is_deny)
    slash = _spellings("/", True)
    if "PathExact" in match:
        return (f"{stem}(?:{slash}{DOT}?)?" if is_deny else whole + f"{DOT}?" * path.endswith("/")) + CUT
    return rf"{stem}(?:{slash}\C*|{CUT})" if is_deny and path.endswith("/") else rf"{whole}\C*"


def denied_match(match: Json) -> Json:
    """Return an HTTP match for routes, with the paths and methods that a deny of `match` covers."""
    found = {name: value for name, value in match.items() if not name.startswith("Path")}
    if "PathRegex" in match:
        found["PathRegex"] = denied_expression(match["PathRegex"])
    elif reads_path(match):
        found["PathRegex"] = may_fit(match, is_deny=True)
    return found | shapes.some(Methods=denied_methods(match.get("Methods", ())))


def _pairs(permissions: tuple[Json, ...]) -> int:
    actions = [permission["Action"] for permission in permissions]
    return actions.count("allow") * actions.count("deny")


def _connects(default_allow: bool, one: HttpIntention | None) -> bool:
    return one.action == "allow" if one else default_allow


def _origin(inbound: Inbound, site: Site | None) -> Origin:
    return inbound.origin(site.trust_domain) if site else HERE


def _passes(own: Own, inbound: Inbound, origin: Origin) -> dict[str, bool]:
    """Return for each source of `winners` whether it may send at least some traffic."""
    default_allow = origin.default(own.default_allow)

    def may_pass(one: HttpIntention | None) -> bool:
        if one is None or inbound.protocol == "tcp" or not one.has_http_rules:
            return _connects(default_allow, one)
        return default_allow or not one.permissions or any(p["Action"] == "allow" for p in one.permissions)

    return {name: may_pass(one) for name, one in winners(own, inbound, origin).items()}


def _sources(own: Own, inbound: Inbound) -> Iterator[tuple[str, Json, HttpIntention | None, bool]]:
    """Yield each source with its RBAC principal, its deciding intention and its default policy.

    The principals are disjoint for every certificate that has one valid URI.
    """
    domains = []
    for site in (None, *admitted_sites(own, inbound)):
        origin = _origin(inbound, site)
        domain = _of_domain(site.trust_domain if site else own.trust_domain)
        domains.append(domain)
        for name, who, one in _of_site(winners(own, inbound, origin)):
            principal = {"and_ids": {"ids": [domain, who]}} if inbound.sites else who
            yield qualified(origin.site, name), principal, one, origin.default(own.default_allow)
    if inbound.sites:
        others = [{"not_id": {"or_ids": {"ids": domains}}}, _with_uri(regex(_URI_WITH_SEPARATOR))]
        yield _OTHER_SITES, {"or_ids": {"ids": others}}, None, False


def _of_site(found: dict[str, HttpIntention | None]) -> Iterator[tuple[str, Json, HttpIntention | None]]:
    named = {name: one for name, one in found.items() if one != found[ANY]}
    who = {name: {"authenticated": {"principal_name": {"suffix": source_suffix(name)}}} for name in named}
    yield from ((name, who[name], one) for name, one in named.items())
    yield ANY, {"not_id": {"or_ids": {"ids": [*who.values()]}}} if who else ALL, found[ANY]


def _of_domain(trust_domain: str) -> Json:
    return _with_uri({"prefix": f"spiffe://{trust_domain}/"})


def _with_uri(matcher: Json) -> Json:
    """Return the principal of certificates with a matching URI. Unlike `authenticated`, it cannot match a DNS name."""
    uri = {"san_type": "URI", "matcher": matcher}
    config = shapes.typed("rbac.principals.mtls_authenticated.v3.Config", san_matcher=uri)
    return {"custom": {"name": "envoy.rbac.principals.mtls_authenticated", "typed_config": config}}


def _denials(default_allow: bool, one: HttpIntention | None) -> Iterator[tuple[str, Json]]:
    if one is None or not (one.permissions or one.jwt):
        yield from [] if _connects(default_allow, one) else [("", ALL)]
        return
    if one.jwt:
        yield ": JWT", negated(jwt_rules.meets(one.jwt))
    if any(reads_path(permission["HTTP"]) for permission in one.permissions):
        yield ": Path is ambiguous", _path(ANY_PATH)
    for name in compared_names(one.permissions):
        yield f": header {quote(name)} has too many values", headers.has_too_many_values(name)
    allowed: list[Json] = []
    for i, permission in enumerate(one.permissions):
        if permission["Action"] == "allow":
            allowed.append(negated(_fits(permission)))
        else:
            yield f": Permissions[{i}]", all_of([_fits(permission), *allowed])
    if one.permissions and not default_allow:
        yield ": no permission fits", all_of(allowed)
    elif one.fallback and (denied := [what for _, what in _denials(default_allow, one.fallback)]):
        yield ": no permission fits", all_of([*allowed, any_of(denied)])


def _demands(title: str, one: HttpIntention) -> Iterator[jwt_reasons.Demand]:
    """Yield an intention's JWT requirements, each with the denials of `_denials` that it can explain."""
    if one.jwt:
        yield jwt_reasons.Demand(denied_by(suffix=": JWT"), one.jwt)
    later = [denied_by(exact=f"{title}: no permission fits")]
    for i, permission in reversed(list(enumerate(one.permissions))):
        if permission["Action"] == "deny":
            later = [denied_by(exact=f"{title}: Permissions[{i}]"), *later]
            if "JWT" in permission:
                yield jwt_reasons.Demand(later[0], permission["JWT"], is_deny=True)
        elif "JWT" in permission:
            tests = [shapes.path_test(permission["HTTP"]), *shapes.header_tests(permission["HTTP"])]
            yield jwt_reasons.Demand(all_of([any_of(later), *({"header": test} for test in tests)]), permission["JWT"])


def _fits(permission: Json) -> Json:
    match = permission["HTTP"]
    is_deny = permission["Action"] == "deny"
    methods = match.get("Methods", ())
    if is_deny and methods:  # HTTP/2 can carry a method in lower case, which Django and Flask accept
        methods = (f"(?i:{'|'.join(denied_methods(methods))})",)
    rules = [{"header": test} for test in shapes.header_tests({"Methods": methods})]
    if reads_path(match):
        rules += [_denied_paths(match)] if is_deny else _allowed_paths(match)
    rules += [headers.rule(test, is_deny) for test in match.get("Header", ())]
    return all_of([*rules, jwt_rules.meets(permission["JWT"])] if "JWT" in permission else rules)


def _denied_paths(match: Json) -> Json:
    literal = _path(may_fit(match, is_deny=True))
    if "PathRegex" not in match:
        return literal
    expression = spellings.in_expression(denied_expression(match["PathRegex"]))
    return any_of([_path(expression), all_of([literal, _path(ODD_OR_ENCODED)])])


def _allowed_paths(match: Json) -> list[Json]:
    if "PathRegex" in match:
        return [_path(spellings.in_expression(match["PathRegex"])), negated(_path(ODD))]
    path = plain_path(match.get("PathExact") or match["PathPrefix"], "surrogateescape")
    return [_path(_spellings(path, False) + r"\C*" * ("PathPrefix" in match))]


def _spellings(path: str, is_wide: bool, *, any_case: bool = False) -> str:
    """Return a regular expression for all paths that `plain_path` normalizes to `path`.

    `is_wide` also allows a `;` parameter in each segment, which Java servers drop, and partly encoded characters.
    """
    end = _PARAMETERS * is_wide + SLASH

    def of(char: str) -> str:
        if char == "/":
            return f"{end}(?:{DOT}?{end})*"
        ways = [spellings.of_character(one, may_mix=is_wide) for one in (cases(char) if any_case else [char])]
        return ways[0] if len(ways) == 1 else f"(?:{'|'.join(ways)})"

    return "".join(map(of, path))


def _none_of(words: list[str]) -> str:
    """Return a regular expression for any path segment that is not in `words`, which must be sorted.

    The alternatives are spelled out character by character, because RE2 has no negative lookahead.
    """
    if shared := words and common_prefix(words[0], words[-1]):  # without recursion, which a long name would exhaust
        opened = "".join(f"(?:{re.escape(char)}" for char in shared)
        closed = "".join(f"|[^/{re.escape(char)}][^/]*)?" for char in reversed(shared))
        return opened + _none_of([word[len(shared) :] for word in words]) + closed
    rests = {first: [word[1:] for word in those] for first, those in groupby(words, lambda word: word[:1])}
    ways = [re.escape(first) + _none_of(those) for first, those in rests.items() if first]
    ways.append(f"[^/{re.escape(''.join(rests))}][^/]*")
    return f"(?:{'|'.join(ways)})" + "?" * ("" not in rests)


def _path(pattern: str) -> Json:
    return {"url_path": {"path": regex(pattern)}}
