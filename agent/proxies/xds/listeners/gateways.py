"""Compile the listeners of ingress and API gateways, which route requests as a sidecar routes its upstreams."""

from collections.abc import Iterable, Iterator, Mapping
from hashlib import blake2b
from itertools import groupby
from operator import itemgetter
from typing import NamedTuple

from rostra.acl.ambiguous_paths import ANY_PATH
from rostra.acl.headers import ascii_host
from rostra.acl.permission import reads_path
from rostra.agent.proxies.xds import defaults, invalid_matches, proxy_protocol, shapes, spellings, tls
from rostra.agent.proxies.xds.authorization import jwt_reasons, jwt_rules, rbac
from rostra.agent.proxies.xds.authorization.rules import ALL, all_of, any_of, denied_by, metadata, negated
from rostra.agent.proxies.xds.filters import body_size, client_networks, compression, cors, forwarded, jwt, limits
from rostra.agent.proxies.xds.listeners import domains, equivalent_requests, path_normalization, rewrites
from rostra.agent.proxies.xds.observability import flows
from rostra.agent.proxies.xds.protections import protective
from rostra.agent.proxies.xds.shapes import (
    DENIED,
    LISTENERS,
    ORIGIN,
    ROUTES,
    SECRETS,
    UNSENT,
    Compiled,
    Origin,
    narrowed,
    regex,
    some,
)
from rostra.agent.proxies.xds.traffic import Inbound, Outbound
from rostra.agent.proxies.xds.upstreams import connection_limit, routes
from rostra.agent.proxies.xds.upstreams.routes import Leg, Step
from rostra.connect_proxy.snapshot import Address
from rostra.mesh import expressions, gateways
from rostra.mesh.fields import Json
from rostra.mesh.hosts import Host
from rostra.mesh.kinds.gateways import COMPRESS
from rostra.mesh.kinds.restrictions import NETWORKS, SIZE
from rostra.mesh.proxy_config import ANY_PORT, HTTPS_REDIRECTS, PROXY_PROTOCOL_PORTS, PROXY_PROTOCOL_SOURCES
from rostra.wire.conventions.refused_traffic import REFUSES_SOME, Problem

#: Keyed by lower-case service name.
Upstreams = Mapping[str, Outbound]

#: By lower-case service name: each (listener, rule) of an API gateway that leads to the service.
_Guards = dict[str, list[tuple[Json, Json]]]

#: Listener settings that limit how much Envoy buffers for one untrusted client.
_EDGE = {"per_connection_buffer_limit_bytes": defaults.GATEWAY_BUFFER_BYTES, "traffic_direction": "OUTBOUND"}
_HOPS = "envoy_gateway_trusted_hops"
_NO_TOKEN = "no valid token"  # noqa: S105 - the name of a rule
_WRONG_CLAIMS = "wrong claims"
#: The namespace of the route metadata that has a key for each JWT requirement of the route.
_REQUIRES = "rostra.jwt"
#: Only a trusted hop can send this header, so a load balancer that terminates TLS causes no redirect loop.
_IS_HTTPS = {"name": "x-forwarded-proto", "string_match": {"exact": "https", "ignore_case": True}}
#: The token is base64url (RFC 8555, 8.3). A mere prefix would also exempt paths such as `…/..%2Fadmin`.
_IS_ACME = {"name": ":path", "string_match": regex(r"/\.well-known/acme-challenge/[\w-]+")}
_LACKS_PORT = {"name": ":authority", "string_match": regex(r"[^:]*|\[.*\]")}
#: Unlike 301, status 308 makes a client repeat the method and the body.
_ACTION = {"https_redirect": True, "response_code": "PERMANENT_REDIRECT"}
_ROUTE: Json = {
    "name": "https_redirect",
    "match": {"prefix": "/", "headers": [test | {"invert_match": True} for test in (_IS_HTTPS, _IS_ACME)]},
    **protective(redirect=_ACTION),
}

# -- ingress-gateway --------------------------------------------------------------------------------------------------


def add_ingress(compiled: Compiled, own: Inbound, binds: tuple[Address, ...], upstreams: Upstreams) -> None:
    entry = own.entry(gateways.INGRESS)
    compiled.problems += map(Problem, _unused_settings(own.config, entry))
    for listener in entry.get("Listeners", ()):
        protocol = listener.get("Protocol", "tcp")
        services = {one["Name"].lower(): one for one in listener["Services"]}
        if "*" in services:
            fitting = (name for name, one in upstreams.items() if one.chain["Protocol"] == protocol)
            services = dict.fromkeys(fitting, services["*"]) | services
        found = [(upstreams[name], one) for name, one in services.items() if _speaks(upstreams, name, protocol)]
        if protocol == "tcp":
            filters = [one for outbound, _ in found for one in connection_limit.tcp_filters(compiled, outbound)]
        else:
            filters = [_of_requests(compiled, own, listener, _ingress_hosts(compiled, listener, found))]
        general = entry.get("TLS", {})
        settings = general | listener.get("TLS", {})
        sds = general.get("SDS", {}) | settings.get("SDS", {})
        is_enabled = gateways.enables_tls(entry, listener)
        shown = _discovered(sds) or [tls.secret(tls.leaf_name(compiled.own, own.service))] * is_enabled
        chains = []
        for its, names in _server_names(compiled, listener, [one for _, one in found]):
            if "*" in names:  # it is no server name: the default chain serves it
                shown = _discovered(sds | its)
                names.remove("*")
            if names:
                chain = tls.from_callers(settings, protocol, _discovered(sds | its))
                chains.append(chain | {"filter_chain_match": {"server_names": names}})
        chains += [tls.from_callers(settings, protocol, shown)] if shown else []
        _listen(compiled, own, listener, binds, chains, filters)


def _ingress_hosts(compiled: Compiled, listener: Json, found: list[tuple[Outbound, Json]]) -> dict[str, Json]:
    """Return the virtual host of each domain of an ingress listener."""
    claims = [
        (written, outbound, service)
        for outbound, service in found
        for written in service.get("Hosts", (f"{ascii_host(outbound.name)}.ingress.*",))
    ]
    # Earlier versions stored entries in which two services spell one host differently. The plain spelling wins.
    claims.sort(key=lambda claim: claim[0].lower() != str(Host.of(claim[0])))
    owners: dict[Host, str] = {}
    for written, outbound, _ in claims:
        if (owner := owners.setdefault(host := Host.of(written), outbound.name)) != outbound.name:
            lost = f"{outbound.name} does not get the host {written}"
            compiled.problems.append(Problem(f"port {listener['Port']}: {lost}, because {owner} has {host}"))
    chains = {outbound.name: routes.of_chain(compiled, outbound) for outbound, _ in found}
    changes = {outbound.name: routes.changes_of(service) for outbound, service in found}

    def virtual_host(candidates: list[domains.Candidate]) -> Json:
        names = [owners[one.host] for one in candidates]
        if len(set(names)) == 1 and not candidates[-1].port:
            return routes.host(names[0], chains[names[0]]) | changes[names[0]]
        each = [(route, name) for one, name in zip(candidates, names) for route in one.restrict(chains[name])]
        each = [(_then_changed(route, changes[name]), name) for route, name in each]
        return routes.host(names[0], [routes.if_too_many_headers(compiled, one, name) or one for one, name in each])

    return {
        domain: virtual_host([one for group in groups for one in group])
        for domain, groups in domains.candidates(owners).items()
    }


def _then_changed(route: Json, changes: Json) -> Json:
    """Return a copy of `route` with the header modifications in `changes` merged in.

    They take effect after the route's own modifications, just as if they were set on the virtual host.
    """
    merged: Json = {}
    for add, remove in ((f"{side}_headers_to_add", f"{side}_headers_to_remove") for side in ("request", "response")):
        removed = {name.lower() for name in changes.get(remove, ())}
        kept = [one for one in route.get(add, ()) if one["header"]["key"].lower() not in removed]
        merged |= {add: [*kept, *changes.get(add, ())], remove: [*route.get(remove, ()), *changes.get(remove, ())]}
    return {name: value for name, value in route.items() if name not in merged} | some(**merged)


def _server_names(compiled: Compiled, listener: Json, services: list[Json]) -> Iterator[tuple[Json, list[str]]]:
    """Yield the `SDS` settings of each service that has its own certificate, with the TLS server names that select it.

    A server name has no port, and Envoy rejects a listener that lists a name twice. If the hosts of two services differ
    only in their port, the name goes to the service whose host has no port, or else to the first service.
    """
    certified = [one for one in services if "CertResource" in one.get("TLS", {}).get("SDS", {})]
    claims = [(Host.of(written), one) for one in certified for written in one["Hosts"]]
    owners: dict[str, Json] = {}
    for host, service in sorted(claims, key=lambda claim: bool(claim[0].port)):
        if (owner := owners.setdefault(host.domain, service))["TLS"] != service["TLS"]:
            text = (
                f"port {listener['Port']}: {host.domain} is served with the certificate of {owner['Name']}, "
                f"not that of {service['Name']}: TLS cannot tell hosts apart by port"
            )
            compiled.problems.append(Problem(text))
    for service in certified:
        own = {Host.of(written).domain for written in service["Hosts"]}
        if names := sorted(domain for domain in own if owners[domain] is service):
            yield service["TLS"]["SDS"], names


# -- api-gateway ------------------------------------------------------------------------------------------------------


def add_api(compiled: Compiled, own: Inbound, binds: tuple[Address, ...], upstreams: Upstreams) -> None:
    entry = own.entry(gateways.API)
    compiled.problems += map(Problem, _unused_settings(own.config, entry))
    port = itemgetter("Port")
    known = [route for key, route in sorted(own.entries.items()) if key[0] in gateways.ROUTES]
    compiled.problems += [*map(Problem, _waiting(known)), *_invalid(known)]
    guards: _Guards = {}
    for listener in entry.get("Listeners", ()):
        for rule in (rule for route in gateways.bound(entry, listener, known) for rule in route.get("Rules", ())):
            for service in rule.get("Services", ()):
                guards.setdefault(service["Name"].lower(), []).append((listener, rule))
    for _, those in groupby(sorted(entry.get("Listeners", ()), key=port), port):
        listeners = list(those)
        first = listeners[0]
        bound = [(one, route) for one in listeners for route in gateways.bound(entry, one, known)]
        wanted = sorted({key for one in listeners for key in gateways.certificates_of(one)})
        if missing := ["/".join(key) for key in wanted if key not in own.entries]:
            text = f"port {first['Port']} is closed: there is no {', '.join(missing)}"
            compiled.problems.append(Problem(text, REFUSES_SOME))
            continue
        target: Json = next((one for _, route in bound[:1] for one in route.get("Services", ())), {})  # of a tcp-route
        settings = gateways.tls_of(entry, listeners, target)
        if "CertResource" in target.get("TLS", {}).get("SDS", ()):
            wanted = []
            if "ClusterName" not in settings["SDS"]:
                text = f"port {first['Port']} is closed: its tcp-route needs a TLS.SDS.ClusterName"
                compiled.problems.append(Problem(text, REFUSES_SOME))
                continue
        refusing_chains = []
        if first["Protocol"] == "tcp":
            for lists in _networks(route for _, route in bound[:1]):
                refusing_chains += client_networks.refusing_chains(compiled.own, lists)
            name = target.get("Name", "").lower()
            filters = connection_limit.tcp_filters(compiled, upstreams[name]) if _speaks(upstreams, name, "tcp") else []
        else:
            rules = list(_bound_rules(bound, upstreams, guards))
            providers = jwt.providers_in(own.entries)
            required = jwt.names_in(one for rule in rules for one in rule.tokens)
            used = {name: one for name, one in providers.items() if name in required}
            verifier = jwt.add_filter(compiled, _stat_of(first), used)
            hosts = _hosts(compiled, rules, upstreams, verifier, providers, bool(own.config.get(_HOPS)))
            filters = [_of_requests(compiled, own, first, hosts, verifier, _demands(rules))]
        shown = [tls.add_certificate(compiled, own.entries[key]) for key in wanted] or _discovered(settings["SDS"])
        if len(shown) > 1:
            compiled.replaceable |= {(SECRETS, one["name"]) for one in shown}
        secured = [tls.from_callers(settings, first["Protocol"], shown)] if shown else []
        _listen(compiled, own, first, binds, secured, filters, refusing_chains)


def _waiting(known: list[Json]) -> Iterator[str]:
    for route in known:
        if why := gateways.waiting_status(route):
            effect = (
                ". Until then, its rules with a JWT, ClientNetworks or MaxRequestBytes refuse all requests"
                if "Rules" in route
                else ""
            )
            yield f"{route['Kind']}/{route['Name']}: {why}{effect}"


def _invalid(known: list[Json]) -> Iterator[Problem]:
    """Yield a problem for each regular expression of these routes that Envoy cannot compile."""
    rules = ((route["Name"], i, rule) for route in known for i, rule in enumerate(route.get("Rules", ())))
    for name, i, rule in rules:
        for j, match in enumerate(rule.get("Matches", ())):
            tests = {f"{key}[{k}]": one for key in ("Headers", "Query") for k, one in enumerate(match.get(key, ()))}
            for field, test in {"Path": match.get("Path", {}), **tests}.items():
                if test.get("Match") == "regex" and (error := expressions.error_in(test.get("Value", ""))):
                    where = f"http-route/{name}: Rules[{i}].Matches[{j}].{field}.Value"
                    yield invalid_matches.problem(where, error, invalid_matches.REFUSES)


class _BoundRule(NamedTuple):
    """A rule of an http-route at one listener, with its host names and all protections that apply to it."""

    rule: Json
    hosts: list[Host]
    tokens: list[Json]
    networks: list[Json]
    #: The services that its requests can reach, in lower case.
    services: set[str]
    origin: str

    @property
    def matches(self) -> list[Json]:
        return [*map(_http_match, self.rule.get("Matches", ({},)))]

    @property
    def is_protected(self) -> bool:
        return bool(self.tokens or self.networks)


class _Ranked(NamedTuple):
    """One match of a rule at one host, with its Envoy routes. Of two matches, the one with the higher rank wins."""

    rank: tuple[int, ...]
    bound: _BoundRule
    match: Json
    routes: list[Json]
    host: Host


def _bound_rules(bound: list[tuple[Json, Json]], upstreams: Upstreams, guards: _Guards) -> Iterator[_BoundRule]:
    """Yield the rules of one port's (listener, route) pairs."""
    for listener, route in bound:
        # A request cannot select among the listeners of a port, so it must satisfy all that have this route.
        sharing = [one for one, its in bound if its is route]
        for index, rule in enumerate(route.get("Rules", ())):
            # A service's owner can route its requests to another service. That must not bypass the other's rules.
            named = {one["Name"].lower() for one in rule.get("Services", ())} & upstreams.keys()
            further = {one["Service"].lower() for name in named for one in upstreams[name].chain["Targets"].values()}
            tokens = [one for other in sharing for one in _tokens(other, rule)]
            bypassed = [one for name in sorted(further - named) for one in guards.get(name, ())]
            tokens += [one for guard in bypassed for one in _tokens(*guard)]
            networks = _networks([rule, *(its for _, its in bypassed)])
            hosts = [*map(Host.of, gateways.hosts_of(route, listener))]
            yield _BoundRule(
                rule, hosts, tokens, networks, named | further, f"http-route/{route['Name']} Rules[{index}]"
            )


def _networks(holders: Iterable[Json]) -> list[Json]:
    """Return the `ClientNetworks` of these rules or tcp-routes."""
    return [found for one in holders if (found := gateways.restrictions_of(one).get(NETWORKS))]


def _hosts(
    compiled: Compiled,
    rules: list[_BoundRule],
    upstreams: Upstreams,
    verifier: jwt.Verifier,
    providers: Json,
    trusts_hops: bool,
) -> dict[str, Json]:
    """Return an API gateway's virtual hosts by domain, with routes in the Kubernetes Gateway API's order of precedence.

    `providers` has the jwt-provider entries of all ports. No route passes on a client's value of their payload headers.
    """
    ranked: dict[Host, list[_Ranked]] = {}
    payloads = {*map(jwt.payload_header, providers.values())} - {""}
    unverified = payloads - {jwt.payload_header(providers[name]) for name in verifier.providers}
    for bound in rules:
        rule = bound.rule
        tokens = bound.tokens
        removed = sorted(unverified if tokens else payloads)
        for match in bound.matches:
            found = [*cors.preflights(match, policy)] if (policy := rule.get("Filters", {}).get("CORS")) else []
            found += [
                _filtered(_first_removing(one, removed) | _demanding(tokens, verifier), rule)
                for one in _of_rule(compiled, rule, match, upstreams)
            ]
            found += _other_spellings(invalid_matches.widened(match)) if tokens else []
            found = [one | {ORIGIN: _origin_within(bound.origin, one.get(ORIGIN))} for one in found]
            encoded = spellings.uniform(match.get("PathPrefix", "/"))[-1]
            rank = ("PathExact" in match, "PathRegex" in match, len(encoded))
            tests = (len(match.get(name, ())) for name in ("Methods", "Header", "QueryParam"))
            whole_rank = (*rank, *tests)
            for host in bound.hosts:
                ranked.setdefault(host, []).append(_Ranked(whole_rank, bound, match, found, host))
    # An ambiguous path could match a rule without a JWT requirement, yet reach a path that has one.
    odd = shapes.regex(rf"{ANY_PATH}|\C*(?:;|//|(?i:%(?:[23]f|3b|5c|23|00)))\C*")
    first = [routes.refusal(odd, 400, "ambiguous_path")] * any(one.tokens for one in rules)

    def in_order(group: list[domains.Candidate]) -> list[_Ranked]:
        """Return the group's routes, most specific match first. For equal matches, a host with a port comes first."""
        items = [
            item._replace(routes=one.restrict(item.routes), host=one.host._replace(port=one.port))
            for one in group
            for item in ranked[one.host]
        ]
        return sorted(items, key=itemgetter(0), reverse=True)

    of_wildcards = [one for host, its in ranked.items() if "*" in host.domain for one in its if one.bound.is_protected]
    hosts = {}
    for domain, groups in domains.candidates(ranked).items():
        of_host = [one for group in groups for one in in_order(group)]
        covering = (one for one in of_wildcards if domains.covers(one.host.domain, domain))
        hidden = [one for one in covering if not any(_replaces(item, one) for item in of_host)]
        of_host = [*_with_other_tokens(of_host, hidden, verifier)]
        hosts[domain] = routes.host(domain, [*first, *_with_networks(of_host, hidden, trusts_hops)])
    return hosts


def _replaces(item: _Ranked, of_wildcard: _Ranked) -> bool:
    """Return whether a host's own rule sends the same requests to the same service as the rule of a wildcard host."""
    is_same = item.match == of_wildcard.match and not item.host.port
    return is_same and bool(item.bound.services & of_wildcard.bound.services)


def _with_other_tokens(of_host: list[_Ranked], hidden: list[_Ranked], verifier: jwt.Verifier) -> Iterator[_Ranked]:
    """Yield each match with more routes: copies that require the JWT of another rule for the same service.

    They take the requests that are equivalent to those of an earlier rule, or are rewritten to those of any rule.
    `hidden` has the protected matches of the wildcard hosts that cover this host. A rule with another JWT replaces
    them.
    """
    guarded = [(index, one) for index, one in enumerate(of_host) if one.bound.tokens]
    for index, item in enumerate(of_host):
        bound = item.bound
        copies: list[Json] = []
        covering = [(None, one) for one in hidden if all(token in one.bound.tokens for token in bound.tokens)]
        for its_index, other in (*guarded, *covering):
            more = [one for one in other.bound.tokens if one not in bound.tokens]
            if not more or not other.bound.services & bound.services:
                continue
            demands = _demanding([*bound.tokens, *more], verifier)
            for route in (one for one in item.routes if "route" in one and not cors.is_preflight(one)):
                demanding = _configured(route, demands["typed_per_filter_config"]) | {"metadata": demands["metadata"]}
                # If Envoy rejects the other rule's match, that rule refuses the requests.
                demanding[ORIGIN] = Origin(other.bound.origin, has_default=True)
                match = other.match if its_index is not None else _at_port(other.match, other.host.port)
                if its_index is None and other.rank > item.rank:
                    copies += equivalent_requests.narrowed_to_all(match, demanding)
                elif its_index is not None and its_index < index:
                    copies += equivalent_requests.narrowed_to(match, item.match, demanding)
                unguarded = (
                    one.match for one in of_host if one.bound.services & bound.services and not one.bound.tokens
                )
                for source in rewrites.sources(route, item.match, match, unguarded):
                    copies += equivalent_requests.narrowed_to_all(source, demanding)
        yield item._replace(routes=[*copies, *item.routes])


def _filtered(route: Json, rule: Json) -> Json:
    """Return a copy of an Envoy route with the CORS policy, the size limit and the compression of its rule."""
    filters = rule.get("Filters", {})
    if SIZE in filters:
        route = _configured(route, body_size.per_route(filters[SIZE]))
    if COMPRESS in rule.get("ResponseFilters", ()):
        route = _configured(route, compression.PER_ROUTE)
    return cors.applied(route, filters["CORS"]) if "CORS" in filters else route


def _with_networks(of_host: list[_Ranked], hidden: list[_Ranked], trusts_hops: bool) -> Iterator[Json]:
    """Yield the routes of one virtual host, each with the `ClientNetworks` of its rule and of the rules nearby.

    `hidden` has the protected matches of the wildcard hosts that cover this host.
    """
    restricted = [(index, one) for index, one in enumerate(of_host) if one.bound.networks]
    by_path = any(reads_path(one.match) or any(rewrites.KEY in its for its in one.routes) for one in of_host)
    for index, item in enumerate(of_host):
        services = item.bound.services
        # A waiting rule names no service.
        others = [(one, i < index) for i, one in restricted if one.bound.services & services or not one.bound.services]
        others += [(one, one.rank > item.rank) for one in hidden if one.bound.services & services]
        nearby = [
            client_networks.Nearby(_at_port(one.match, one.host.port), lists, has_precedence)
            for one, has_precedence in others
            for lists in one.bound.networks
            if lists not in item.bound.networks
        ]
        plain = client_networks.per_route(item.bound.networks, nearby, trusts_hops=trusts_hops, by_path=by_path)
        for route in item.routes:
            config = plain
            if nearby and rewrites.KEY in route:
                unguarded = [one.match for one in of_host if one.bound.services & services and not one.bound.networks]
                sources = [
                    client_networks.Nearby(source, one.lists, has_precedence=True)
                    for one in nearby
                    for source in rewrites.sources(route, item.match, one.match, unguarded)
                ]
                config = client_networks.per_route(
                    item.bound.networks,
                    [*nearby, *sources],
                    trusts_hops=trusts_hops,
                    by_path=True,
                    new_prefix=route[rewrites.KEY].path,
                )
            route = {name: value for name, value in route.items() if name != rewrites.KEY}
            yield route if cors.is_preflight(route) else _configured(route, config)


def _at_port(match: Json, port: str) -> Json:
    """Return an HTTP match that also requires this port in the Host header, unless `port` is ""."""
    test = {"Name": ":authority", "Suffix": f":{port}"}
    return match | {"Header": [*match.get("Header", ()), test]} if port else match


def _configured(route: Json, config: Json) -> Json:
    return route | some(typed_per_filter_config=route.get("typed_per_filter_config", {}) | config)


def _origin_within(rule: str, of_router: Origin | None) -> Origin:
    return Origin(f"{rule} with {of_router.name}", has_default=True) if of_router else Origin(rule)


def _first_removing(route: Json, headers: list[str]) -> Json:
    """Return a copy of `route` that removes these request headers before it makes its own header changes."""

    def removing(holder: Json) -> Json:
        return holder | some(request_headers_to_remove=[*holder.get("request_headers_to_remove", ()), *headers])

    if weighted := route.get("route", {}).get("weighted_clusters"):  # Envoy applies their changes first
        weighted = weighted | {"clusters": [*map(removing, weighted["clusters"])]}
        return route | {"route": route["route"] | {"weighted_clusters": weighted}}
    return removing(route)


def _other_spellings(match: Json) -> list[Json]:
    """Return the routes that refuse percent-encoded spellings of the path of `match`, such as `/a%3Ab` for `/a:b`.

    They follow a rule that requires a JWT. Otherwise such a request could fall through to a rule that requires none.
    """
    is_encoded = {"name": ":path", "string_match": shapes.regex(r"[^?]*%\C*")}
    matches = shapes.route_matches(match | {"PathRegex": rbac.may_fit(match)})
    return [shapes.narrowed(routes.refusal(one, 400, "ambiguous_path"), is_encoded) for one in matches]


def _of_rule(compiled: Compiled, rule: Json, match: Json, upstreams: Upstreams) -> Iterator[Json]:
    """Yield the Envoy routes for one match of an http-route rule.

    The splitter and resolver of each destination service always apply. A service-router applies only if the rule has a
    single service, does not rewrite the path, and does not match the path by regular expression.
    """
    if invalid_matches.errors_in(match):
        yield from routes.of_invalid(match)
        return
    services = [one for one in rule.get("Services", ()) if _speaks(upstreams, one["Name"].lower(), "http")]
    filters = rule.get("Filters", {}) | (services[0].get("Filters", {}) if len(services) == 1 else {})
    to = some(PrefixRewrite=filters.get("URLRewrite", {}).get("Path"))
    to |= filters.get("RetryFilter", {}) | filters.get("TimeoutFilter", {})

    def legs(service: Json, step: Step) -> Iterator[Leg]:
        requests, responses = (
            tuple(change for holder in (rule, service) for change in holder.get(side, {}).get("Headers", ()))
            for side in ("Filters", "ResponseFilters")
        )
        total = sum(one.get("Weight", 1) for one in services)  # Go clients send 0 for an unset weight
        share = service.get("Weight", 1) / total if total else 1 / len(services)
        for leg in routes.legs_of(upstreams[service["Name"].lower()], step.node):
            yield leg._replace(
                weight=leg.weight * share, requests=requests + leg.requests, responses=leg.responses + responses
            )

    steps = [routes.steps_of(upstreams[one["Name"].lower()]) for one in services]
    if len(services) == 1 and "PrefixRewrite" not in to and "PathRegex" not in match:
        routes.report_router(compiled, upstreams[services[0]["Name"].lower()])
        for step in steps[0][:-1]:
            query = {"QueryParam": (*step.match.get("QueryParam", ()), *match.get("QueryParam", ()))}
            both = step._replace(match=step.match | query, to=step.to | to)
            found = routes.of_step(compiled, both, list(legs(services[0], step)))
            for route in rewrites.marked(found, both.match, both.to, is_of_router=True):
                yield shapes.narrowed(
                    route | {ORIGIN: Origin(step.origin)}, shapes.path_test(match), *shapes.header_tests(match)
                )
    rest = [leg for service, its in zip(services, steps) for leg in legs(service, its[-1])]

    def of(match: Json, to: Json) -> Iterator[Json]:
        return rewrites.marked(routes.of_step(compiled, Step(match, to, ""), rest), match, to)

    if "PrefixRewrite" not in to or "PathPrefix" not in match:
        yield from of(match, to)
        return
    # Replace only whole segments. Otherwise /a../b could become /c/../b, and /a/b could become //b.
    others = {name: value for name, value in match.items() if name != "PathPrefix"}
    prefix = match["PathPrefix"]
    below = {"PrefixRewrite": to["PrefixRewrite"].rstrip("/") + "/"}
    yield from of(others | {"PathExact": prefix}, to)
    yield from of(others | {"PathPrefix": prefix.rstrip("/") + "/"}, to | below)


def _http_match(given: Json) -> Json:
    """Convert the match of an http-route to the form that a service-router uses."""

    def test(one: Json) -> Json:
        way = one["Match"].capitalize() if "Value" in one or one["Match"] == "exact" else "Present"
        return some(Name=one["Name"], Invert="Invert" in one) | {way: one.get("Value", "")}

    path = given.get("Path") or {"Match": "prefix"}
    return {f"Path{path['Match'].capitalize()}": path.get("Value", "/")} | some(
        Methods="Method" in given and (given["Method"],),
        Header=[*map(test, given.get("Headers", ()))],
        QueryParam=[*map(test, given.get("Query", ()))],
    )


def _tokens(listener: Json, rule: Json) -> list[Json]:
    """Return the JWT requirements for an http-route rule. A request must meet all of them.

    The listener's `Override` always applies, as do the requirements of the rule and its services. The listener's
    `Default` applies only if neither the rule nor its services have a requirement.
    """
    asked = (holder.get("Filters", {}).get("JWT") for holder in (rule, *rule.get("Services", ())))
    own = list(filter(None, asked)) or [listener.get("Default", {}).get("JWT")]
    return list(filter(None, (listener.get("Override", {}).get("JWT"), *own)))


def _demanding(tokens: list[Json], verifier: jwt.Verifier) -> Json:
    def lacks(with_claims: bool) -> Json:
        return {"or_rules": {"rules": [negated(jwt_rules.meets(one, with_claims=with_claims)) for one in tokens]}}

    policies = [(_NO_TOKEN, ALL, lacks(False)), (_WRONG_CLAIMS, ALL, lacks(True))]
    config = rbac.denying(policies) | verifier.per_route(tokens)
    marks = {"filter_metadata": {_REQUIRES: dict.fromkeys(map(_mark_of, tokens), True)}}
    return {"typed_per_filter_config": config, "metadata": marks} if tokens else {}


def _demands(rules: list[_BoundRule]) -> Iterator[jwt_reasons.Demand]:
    """Yield each JWT requirement of a port once. While one lacks a token, the claims of another are not the reason."""
    for mark, one in {_mark_of(one): one for rule in rules for one in rule.tokens}.items():
        is_required = metadata(_REQUIRES, [mark], {"bool_match": True})
        is_required["sourced_metadata"]["metadata_source"] = "ROUTE"
        decides = any_of([denied_by(exact=_WRONG_CLAIMS), negated(jwt_rules.meets(one, with_claims=False))])
        yield jwt_reasons.Demand(all_of([is_required, decides]), one)


def _mark_of(requirement: Json) -> str:
    return blake2b(repr(requirement).encode(), digest_size=8).hexdigest()


# -- of both that let callers in --------------------------------------------------------------------------------------


def _of_requests(
    compiled: Compiled,
    own: Inbound,
    listener: Json,
    hosts: Mapping[str, Json],
    verifier: jwt.Verifier | None = None,
    demands: Iterable[jwt_reasons.Demand] = (),
) -> Json:
    """Return the HTTP connection manager for a listener of an ingress or API gateway.

    Its clients are outside the mesh, so it rate limits by client address, and removes the response header that names a
    denying intention. An API gateway always has a `verifier`, so that a first JWT rule does not change the listener.
    For the same reason, it always has the other filters that an http-route can configure.
    """
    hops = own.config.get(_HOPS)
    early = limits.early_headers("%DOWNSTREAM_REMOTE_ADDRESS_WITHOUT_PORT%")
    if hops:
        early.insert(0, forwarded.without_client_port(hops))
    elif compiled.own.replaces_forwarded:
        early.insert(0, forwarded.REMOVAL)
    buffer = defaults.retry_buffer(own.config, defaults.GATEWAY_RETRY_BODY_KB)
    redirects = own.config.get(HTTPS_REDIRECTS, {})
    if https_port := redirects.get(str(listener["Port"])):
        hosts = redirecting(hosts, https_port)
    elif redirects.keys() & {str(listener["Port"]), ANY_PORT}:
        text = f"port {listener['Port']} refuses plain HTTP: correct {HTTPS_REDIRECTS}"
        compiled.problems.append(Problem(text, REFUSES_SOME))
        hosts = refusing(hosts)
    table = some(
        virtual_hosts=[routes.guarded(host) | buffer | {"domains": [name]} for name, host in sorted(hosts.items())],
        ignore_port_in_host_matching=True,
        request_headers_to_remove=[*limits.OWN_HEADERS],
        response_headers_to_remove=[UNSENT, DENIED],
        typed_per_filter_config=limits.rates(compiled, own, trusts_hops=bool(hops)) | rbac.for_demands([*demands]),
    )
    table, normalization = path_normalization.at_gateway(own, table)
    filters = [
        *limits.http_filters(injects_faults=False),
        *([verifier.http_filter()] if verifier else []),
        *rbac.judging(has_jwt_filter=bool(verifier), allows=True),
    ]
    if verifier:  # CORS comes first, so that a preflight needs no JWT and a page can read each refusal
        first = [cors.HTTP_FILTER, client_networks.HTTP_FILTER, *compression.http_filters()]
        filters = [*first, *filters, body_size.HTTP_FILTER]
    return shapes.http_proxy(
        compiled.own.stat(_stat_of(listener)),
        compiled.add(ROUTES, str(listener["Port"]), table),
        own.config | some(max_request_headers_kb=listener.get("MaxRequestHeadersKB")),
        [*shapes.grpc_stats(listener["Protocol"]), *filters],
        jwt_reasons.replies(401) if verifier else [],
        **protective(early_header_mutation_extensions=early),
        use_remote_address=True,
        **protective(xff_num_trusted_hops=hops),
        **normalization,
        strip_trailing_host_dot=True,
        **defaults.for_untrusted(own.config),
        **flows.of_requests(compiled.own, listener["Protocol"], is_edge=True, has_jwt_filter=bool(verifier)),
    )


def _unused_settings(config: Json, entry: Json) -> Iterator[str]:
    """Yield a problem for each key of the gateway's `config` that names a port on which it has no effect."""
    protocols = {one["Port"]: one.get("Protocol", "tcp") for one in entry.get("Listeners", ())}
    http = {port for port, protocol in protocols.items() if protocol != "tcp"}
    for key, ports, what in (
        (HTTPS_REDIRECTS, http, "HTTP listener"),
        (PROXY_PROTOCOL_PORTS, {*protocols}, "listener"),
    ):
        if unused := {int(port) for port in config.get(key, ()) if port != ANY_PORT} - ports:
            yield f"{key} names port {min(unused)}, which has no {what}: correct the port, or add the listener"
    if PROXY_PROTOCOL_PORTS in config and PROXY_PROTOCOL_SOURCES not in config:
        yield f"{PROXY_PROTOCOL_PORTS} has no effect: list the load balancers in {PROXY_PROTOCOL_SOURCES}"


def _stat_of(listener: Json) -> str:
    return f"ingress_upstream_{listener['Port']}"


def _listen(
    compiled: Compiled,
    own: Inbound,
    listener: Json,
    binds: tuple[Address, ...],
    secured: list[Json],
    filters: list[Json],
    refusing_chains: Iterable[Json] = (),
) -> None:
    if "'cluster_name': None" in repr(secured):
        text = f"port {listener['Port']} is closed: its TLS.SDS needs a ClusterName"
        compiled.problems.append(Problem(text, REFUSES_SOME))
        return
    chains = [chain | {"filters": filters} for chain in secured or [{}]]
    if "api_config_source" in repr(secured) and "envoy_extra_static_clusters_json" not in own.config:
        text = f"port {listener['Port']} needs its SDS.ClusterName in envoy_extra_static_clusters_json"
        compiled.problems.append(Problem(text))
    inspects = tls.INSPECTOR if any("filter_chain_match" in chain for chain in chains) else []
    chains += refusing_chains
    logs = {}
    if proxy_protocol.is_enabled(own.config, listener["Port"]):
        inspects = [proxy_protocol.LISTENER_FILTER, *inspects]
        chains = proxy_protocol.guarded(compiled.own, own.config, chains)
        logs = flows.of_proxy_headers(compiled.own)
    addresses = dict.fromkeys(Address(at.host, listener["Port"]) for at in binds)
    for at in addresses:
        name = compiled.listener("ingress", at, chains, addresses, listener_filters=inspects, **_EDGE, **logs)
        kind = gateways.API if own.entry(gateways.API) else gateways.INGRESS
        compiled.sources[LISTENERS, name] = f"{kind}/{own.service}, proxy-defaults/global and the registration"


def _speaks(upstreams: Upstreams, name: str, protocol: str) -> bool:
    return name in upstreams and upstreams[name].is_http == (protocol != "tcp")


def _discovered(sds: Json) -> list[Json]:
    """Return the SDS secret config that fetches a certificate from the operator's own SDS server, or [] if none is set.

    The operator must define that server's cluster in Envoy's bootstrap configuration.
    """
    service = {"envoy_grpc": {"cluster_name": sds.get("ClusterName")}}
    source = {"api_config_source": {"api_type": "GRPC", "grpc_services": [service]}}
    return [{"name": sds["CertResource"], "sds_config": source}] if "CertResource" in sds else []


# Compile the routes with which a gateway's listener redirects HTTP to HTTPS.


def redirecting(hosts: Mapping[str, Json], https_port: int) -> dict[str, Json]:
    """Return virtual hosts that redirect requests for any domain before they try the routes of `hosts`."""
    first = [narrowed(_ROUTE, _LACKS_PORT)] if https_port == 443 else []  # Envoy would write ":443"
    first.append(_ROUTE | {"redirect": _ACTION | {"port_redirect": https_port}})
    return _preceded(hosts, first)


def refusing(hosts: Mapping[str, Json]) -> dict[str, Json]:
    """Return virtual hosts that refuse the requests that a valid setting would redirect."""
    return _preceded(hosts, [routes.refusal(_ROUTE["match"], 503, "invalid_https_redirect")])


def _preceded(hosts: Mapping[str, Json], first: list[Json]) -> dict[str, Json]:
    hosts = {"*": routes.host("*", ()), **hosts}
    return {domain: host | {"routes": [*first, *host["routes"]]} for domain, host in hosts.items()}
