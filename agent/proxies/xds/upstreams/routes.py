"""Compile a discovery chain to routes: matches, weights, retries, timeouts, mirrors and session affinity.

By default, a route retries any request that never reached an application. Unless a config entry has retry settings,
it also repeats a request with a safe method once after a lost connection: see `repeats.py`. A route has no timeout
unless an entry sets one.
"""

from collections.abc import Iterable
from typing import NamedTuple

from rostra.agent.proxies.xds import defaults, invalid_matches, shapes
from rostra.agent.proxies.xds.observability import flows
from rostra.agent.proxies.xds.shapes import (
    ORIGIN,
    REASON,
    UNSENT,
    Compiled,
    Origin,
    duration,
    header,
    header_changes,
    some,
    typed,
)
from rostra.agent.proxies.xds.traffic import Outbound
from rostra.agent.proxies.xds.upstreams import attempts, remote, repeats
from rostra.agent.proxies.xds.upstreams.clusters import CHOICES, add_resolver, can_strand, healthy
from rostra.mesh import route_defaults
from rostra.mesh.fields import Cursor, Decoder, Json
from rostra.mesh.kinds.routing import ROUTE, http_match
from rostra.wire.conventions.refused_traffic import REFUSES_SOME, Problem
from rostra.wire.values.durations import SECOND

_NEVER_ARRIVED = ("connect-failure", "refused-stream", "reset-before-request", "retriable-headers")
#: Enough for one request to eject a dead instance with five failures, and then to reach one that was ejected before.
_RETRIES_PAST_EJECTION = 6
_GRPC = {"name": "content-type", "string_match": {"prefix": "application/grpc"}}
#: Without this timer, the server's error at the deadline could arrive first, and would count towards ejection.
_UNTIL_DEADLINE = {"max_stream_duration": {"grpc_timeout_header_max": "0s"}}
_ELSEWHERE = {
    "name": "envoy.retry_host_predicates.previous_hosts",
    "typed_config": typed("retry.host.previous_hosts.v3.PreviousHostsPredicate"),
}


class Step(NamedTuple):
    """One route of a discovery chain.

    `to` is the route's `Destination`. `node` names the chain node to which the route sends requests. `mirror` names the
    node that gets copies of the requests, or is "" if they are not mirrored.
    """

    match: Json
    to: Json
    node: str
    mirror: str = ""
    #: The entry and rule, for diagnostics.
    origin: str = ""


class Leg(NamedTuple):
    """One weighted destination of a route: a resolver node, with the header changes for its requests and responses."""

    outbound: Outbound
    resolver: str
    weight: float = 100
    requests: tuple[Json, ...] = ()
    responses: tuple[Json, ...] = ()
    fails_empty: bool = False

    @property
    def node(self) -> Json:
        return dict(self.outbound.chain["Nodes"][self.resolver])


def steps_of(outbound: Outbound) -> list[Step]:
    """Return the routes of a chain. The last one matches all requests."""
    start = outbound.chain["StartNode"]
    found = []
    for index, route in enumerate(outbound.chain["Nodes"][start].get("Routes", ())):
        given = ROUTE.read(route["Definition"], Cursor(Decoder()))
        step = Step(http_match(given), given.get("Destination", {}), route["NextNode"], route.get("MirrorNode"))
        found.append(step._replace(origin=f"service-router/{outbound.name} Routes[{index}]"))
    last = found.pop() if found else Step({}, {}, start)
    return [*found, last._replace(origin=f"the default route of {outbound.name}, from its splitter and resolver")]


def legs_of(outbound: Outbound, node: str) -> list[Leg]:
    found = []
    for split in outbound.chain["Nodes"][node].get("Splits", ()):
        given = split.get("Definition", {})
        changes = (given.get("RequestHeaders", {}),), (given.get("ResponseHeaders", {}),)
        found.append(Leg(outbound, split["NextNode"], split.get("Weight", 0), *changes, given.get("OnEmpty") == "fail"))
    return found or [Leg(outbound, node)]


def of_chain(compiled: Compiled, outbound: Outbound) -> list[Json]:
    """Return all Envoy routes of an upstream, and add their clusters."""
    report_router(compiled, outbound)
    return [
        route | {ORIGIN: Origin(step.origin)}
        for step in steps_of(outbound)
        for route in of_step(compiled, step, legs_of(outbound, step.node))
    ]


def report_router(compiled: Compiled, outbound: Outbound) -> None:
    """Add a problem for each invalid match of an upstream's service-router."""
    for i, step in enumerate(steps_of(outbound)):
        where = f"service-router/{outbound.name}: Routes[{i}].Match.HTTP"
        invalid_matches.report(compiled, step.match, where, invalid_matches.REFUSES)


def of_step(compiled: Compiled, step: Step, legs: list[Leg]) -> list[Json]:
    """Return the Envoy routes for one route of a discovery chain."""
    if invalid_matches.errors_in(step.match):
        return of_invalid(step.match)
    return [route for match in shapes.route_matches(step.match) for route in _of_match(compiled, step, legs, match)]


def of_invalid(match: Json) -> list[Json]:
    """Return the routes that refuse the requests of an invalid HTTP match, so that no later route serves them."""
    return [refusal(one, 503, "invalid_route") for one in shapes.route_matches(invalid_matches.widened(match))]


def _of_match(compiled: Compiled, step: Step, legs: list[Leg], match: Json) -> list[Json]:
    """Return a route for gRPC calls, then one for safe methods if they get extra retries, then one for the rest."""
    to = step.to
    for leg in legs:  # even at weight 0, to keep connections and stats
        add_resolver(compiled, leg.outbound, leg.resolver)
    legs = _in_use(compiled, legs)
    if not legs:
        return [refusal(match, 503, "route_without_service")]
    protocol = legs[0].outbound.chain["Protocol"]
    levels = route_defaults.Levels(to, [leg.node["Resolver"] for leg in legs], compiled.own.route_defaults)
    retries = levels.retries()
    count = max(map(_default_retries, legs))
    action = _clusters(compiled, legs) | _timeouts(compiled, levels, is_grpc=protocol == "grpc")
    action |= some(
        **(shapes.prefix_rewrite(step.match, to["PrefixRewrite"]) if "PrefixRewrite" in to else {}),
        retry_policy=retries.get("NumRetries") != 0 and _retries(retries, count),
        hash_policy=next(filter(None, (hash_policies(leg.node) for leg in legs)), None),
    )
    if "hash_policy" in action and len(legs) > 1 and _tells_clients_apart(compiled, legs[0].outbound, action):
        action["weighted_clusters"]["use_hash_policy"] = True
    if step.mirror:
        copies = {"default_value": shapes.share(to["Mirror"].get("Percentage", 100))}
        cluster = add_resolver(compiled, legs[0].outbound, step.mirror)
        action["request_mirror_policies"] = [{"cluster": cluster, "runtime_fraction": copies}]
    route = {"match": match, "route": action} | changes_of(to)
    if refused := if_too_many_headers(compiled, route, legs[0].outbound.name):
        return [refused]
    if protocol == "grpc":
        return [route]
    calls = []
    if protocol == "http2":
        call = action | _timeouts(compiled, levels, is_grpc=True)
        calls.append(shapes.narrowed(route | {"route": call}, _GRPC))
    if retries:
        return [*calls, route]
    after_loss = _retries({"NumRetries": count, "RetryOn": ("reset",)}, count)
    return [*calls, repeats.of_safe_methods(route, after_loss), route]


def _timeouts(compiled: Compiled, levels: route_defaults.Levels, *, is_grpc: bool) -> Json:
    """Return the timeouts of a route action. Envoy's own default of 15 s applies to a route that has none."""
    timeout_ns = levels.request_timeout_ns(is_grpc=is_grpc)
    idle_ns = levels.idle_timeout_ns()
    if not idle_ns and compiled.own.is_edge and timeout_ns > defaults.GATEWAY_IDLE_S * SECOND:
        idle_ns = timeout_ns
    found = some(timeout=duration(timeout_ns), idle_timeout=idle_ns and duration(idle_ns))
    return found | _UNTIL_DEADLINE if is_grpc else found


def if_too_many_headers(compiled: Compiled, route: Json, service: str) -> Json:
    """Return a refusal in place of a route that adds more headers than Envoy allows, and report it. Else return {}."""
    holders = (route, *route.get("route", {}).get("weighted_clusters", {}).get("clusters", ()))
    if not any(map(shapes.adds_too_many, holders)):
        return {}
    text = (
        f"a route to {service} is refused: its http-route, ingress-gateway, service-router and service-splitter "
        f"entries together may add {shapes.ADDED_HEADERS_MAX} headers to a request or response"
    )
    compiled.problems.append(Problem(text, REFUSES_SOME))
    return refusal(route["match"], 503, "invalid_route")


def connect_retries() -> Json:
    """Return a retry policy that tries another instance only if one refuses the connection or stream."""
    policy = _retries({}, _RETRIES_PAST_EJECTION) | {"retry_on": "connect-failure,refused-stream"}
    del policy["retriable_headers"]
    return policy


def _default_retries(leg: Leg) -> int:
    if "SiteRoutes" in leg.node:
        return remote.NUM_RETRIES
    priorities = leg.outbound.endpoints.get(leg.node["Resolver"]["Target"], ())
    return _RETRIES_PAST_EJECTION if healthy(leg.outbound, leg.resolver) > 1 and can_strand(priorities) else 2


def changes_of(holder: Json) -> Json:
    """Return Envoy's header changes for the `RequestHeaders` and `ResponseHeaders` of `holder`."""
    return header_changes([holder.get("RequestHeaders", {})], [holder.get("ResponseHeaders", {})])


def refusal(match: Json, status: int, reason: str) -> Json:
    """Return a route with a direct response, which gives `reason` in its body and, as its name, in logs."""
    answer = {"status": status, "body": {"inline_string": reason.replace("_", " ")}}
    return {
        "name": reason,
        "match": match,
        "direct_response": answer,
        "response_headers_to_add": [header(REASON, reason)],
    }


def host(name: str, routes: Iterable[Json], domains: Iterable[str] = ("*",)) -> Json:
    return {"name": name, "domains": list(domains), "routes": list(routes)}


def guarded(virtual_host: Json) -> Json:
    """Return a copy of a virtual host that first refuses each method with a lower-case letter.

    Many applications read `delete` as `DELETE`, which a rule for that method would not have matched.
    """
    match = {"prefix": "/", "headers": [{"name": ":method", "string_match": shapes.regex(r"\C*[a-z]\C*")}]}
    return virtual_host | {"routes": [refusal(match, 400, "lower_case_method"), *virtual_host["routes"]]}


def of_connections(compiled: Compiled, outbound: Outbound) -> Json:
    """Return the TCP proxy filter for an upstream, and add its cluster."""
    start = outbound.chain["StartNode"]
    is_sticky = any("connection_properties" in one for one in hash_policies(outbound.chain["Nodes"][start]))
    cluster = add_resolver(compiled, outbound, start)
    hashed = [{"source_ip": Json()}] * is_sticky
    return shapes.tcp_proxy(
        stat_of(compiled, outbound),
        cluster,
        **attempts.of_upstream(compiled.own, outbound, outbound.chain["Nodes"][start]).of_filter(),
        hash_policy=hashed,
        # Any change of the filter drains its open connections. This one is harmless while no new one can be made.
        max_downstream_connection_duration="IsBlocked" in outbound.chain and "31536000s",
        **flows.of_connections(compiled.own),
    )


def stat_of(compiled: Compiled, outbound: Outbound) -> str:
    return compiled.own.upstream_stat(outbound.name, outbound.site)


def hash_policies(resolver: Json) -> list[Json]:
    """Return Envoy's hash policies for the `LoadBalancer` of a chain node or a config entry."""
    found = []
    for policy in resolver.get("LoadBalancer", {}).get("HashPolicies", ()):
        name = policy.get("FieldValue")
        cookie = policy.get("CookieConfig", {})
        lives = ("Session" in cookie or "TTL" in cookie) and duration(cookie.get("TTL", 0))
        ways: Json = {
            "header": {"header_name": name},
            "cookie": some(name=name, ttl=lives, path=cookie.get("Path")),
            "query_parameter": {"name": name},
            "connection_properties": {"source_ip": True},
        }
        if way := "connection_properties" if "SourceIP" in policy else policy.get("Field"):
            found.append({way: ways[way]} | some(terminal="Terminal" in policy))
    return found


def _tells_clients_apart(compiled: Compiled, outbound: Outbound, action: Json) -> bool:
    """Return whether a route's hash can divide clients among splits. If not, add a note to `compiled`.

    All clients of an explicit upstream have a loopback address, whose hash would send everybody to the same split.
    """
    if outbound.bind and all("connection_properties" in one for one in action["hash_policy"]):
        compiled.notes.append(
            f"SourceIP does not keep clients on one split of {outbound.name}: hash a header or cookie"
        )
        return False
    return True


def _in_use(compiled: Compiled, legs: list[Leg]) -> list[Leg]:
    legs = [leg for leg in legs if leg.weight]
    empty = [leg for leg in legs if not leg.fails_empty and not healthy(leg.outbound, leg.resolver)]
    if len(empty) == len(legs):
        return legs
    for leg in empty:
        compiled.notes.append(f"{leg.node['Name']} has no healthy instance: the other splits take its {leg.weight:g} %")
    return [leg for leg in legs if leg not in empty]


def _clusters(compiled: Compiled, legs: list[Leg]) -> Json:
    shares = [
        {"name": add_resolver(compiled, leg.outbound, leg.resolver), "weight": max(1, round(leg.weight * 100))}
        | header_changes(leg.requests, leg.responses)
        for leg in legs
    ]
    is_plain = len(shares) == 1 and shares[0].keys() == {"name", "weight"}
    return {"cluster": shares[0]["name"]} if is_plain else {"weighted_clusters": {"clusters": shares}}


def _retries(to: Json, usual: int) -> Json:
    """Return a retry policy. `usual` is the default number of retries of requests that never arrived."""
    codes = list(to.get("RetryOnStatusCodes", ()))
    each_ns = to.get("PerTryTimeout")
    conditions = [*to.get("RetryOn", ()), *_NEVER_ARRIVED]
    conditions += ["retriable-status-codes"] * bool(codes) + ["reset"] * bool(each_ns)
    # This Envoy sees a reset by the application as a response from the destination's proxy.
    unsent = {"present_match": True} if "reset" in conditions else {"string_match": {"exact": shapes.SURELY}}
    return some(
        retry_on=",".join(dict.fromkeys(conditions)),
        num_retries=to.get("NumRetries", 1 if len(conditions) > len(_NEVER_ARRIVED) else usual),
        per_try_timeout=each_ns and duration(each_ns),
        retriable_status_codes=codes,
        retriable_headers=[{"name": UNSENT, **unsent}],
        retry_host_predicate=[_ELSEWHERE],
        # A dead instance has the fewest requests, so the other of two is picked only once in 2 ** CHOICES times.
        host_selection_retry_max_attempts=8 << CHOICES,
    )
