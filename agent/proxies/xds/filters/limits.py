"""Compile rate limits and fault injection, which both apply at the destination's proxy.

Before Envoy selects a route, it adds two request headers: one with the caller's identity and one with the current time.
A limit or fault that applies only to some callers matches on the identity header. An injected fault matches on the time
header, so that the fault expires on time even while the agent is down. Envoy removes both headers before it forwards
the request.
"""

import re
from collections.abc import Iterable, Iterator
from datetime import datetime

from rostra.acl.intention import ANY
from rostra.agent.proxies.xds import invalid_matches, shapes
from rostra.agent.proxies.xds.authorization.rbac import source_suffix
from rostra.agent.proxies.xds.shapes import Compiled, extension, header, per_route, share, some
from rostra.agent.proxies.xds.traffic import Inbound
from rostra.mesh.fields import Json
from rostra.mesh.kinds.parts import can_be_service
from rostra.mesh.kinds.routing import http_match
from rostra.wire.conventions.refused_traffic import Problem

SOURCE = "x-rostra-source"
_NOW = "x-rostra-now"
OWN_HEADERS = (SOURCE, _NOW, "x-envoy-attempt-count")
_RATE = "filters.http.local_ratelimit.v3.LocalRateLimit"
_FAULT = "filters.http.fault.v3.HTTPFault"
#: Maximum number of sources with their own token bucket, for a rate limit on `*`.
_BUCKETS_MAX = 1024
#: A listener with a JWT filter writes the time with a leading zero. A header of its own would have to be removed from
#: the requests of every service, because connections outlive the last JWT rule.
LACKS_JWT_FILTER = {"name": _NOW, "string_match": {"prefix": "0"}, "invert_match": True}


def early_headers(source: str, *, has_jwt_filter: bool = False) -> list[Json]:
    """Return the `early_header_mutation_extensions` that write the caller's identity and the time into request headers.

    `source` is the Envoy format variable that yields the identity.
    """
    sets = [{"append": header(SOURCE, source)}, {"append": header(_NOW, "0" * has_jwt_filter + "%START_TIME(%s)%")}]
    return [extension("http.early_header_mutation.header_mutation.v3.HeaderMutation", mutations=sets)]


def http_filters(*, injects_faults: bool = True) -> list[Json]:
    """Return the rate limit and fault filters. They are disabled, and cost nothing, unless a route configures them."""
    filters = [extension(_RATE, stat_prefix="rate_limit"), *[extension(_FAULT)] * injects_faults]
    return [one | {"disabled": True} for one in filters]


def with_faults(compiled: Compiled, inbound: Inbound, route: Json, trust_domain: str = "") -> Iterator[Json]:
    """Yield a route for each injected fault, and then the catch-all `route` itself."""
    entry = inbound.entry("fault-injection")
    for i, fault in enumerate(entry.get("Faults", ())):
        where = f"fault-injection/{inbound.service}: Faults[{i}].Match.HTTP"
        if invalid_matches.report(compiled, http_match(fault), where, Problem("the fault is not injected")):
            continue
        until = {"name": _NOW, "range_match": {"end": int(datetime.fromisoformat(entry["Until"]).timestamp())}}
        sources = fault.get("Sources", (ANY,))
        some_of = share(fault.get("Percentage", 100))
        effects = some(
            delay="Delay" in fault and {"fixed_delay": shapes.duration(fault["Delay"]), "percentage": some_of},
            abort="Abort" in fault and {"http_status": fault["Abort"], "percentage": some_of},
        )
        callers = [] if ANY in sources else [_from(sources, inbound, trust_domain)]
        for match in shapes.route_matches(http_match(fault)):
            its = {"match": match, "typed_per_filter_config": per_route(_FAULT, **effects)}
            yield shapes.narrowed(route | its, until, *callers)
    yield route


def rates(compiled: Compiled, inbound: Inbound, trust_domain: str = "", *, trusts_hops: bool = False) -> Json:
    """Return a virtual host's rate limit config. A request needs a token from every bucket that it matches.

    With `trusts_hops`, a caller is the client address that a load balancer reports.
    """
    entry = inbound.entry("rate-limit")
    together = entry.get("InstanceLevel")
    where = f"rate-limit/{inbound.service}: InstanceLevel"
    if not together:
        together = inbound.entry("service-defaults").get("RateLimits", {}).get("InstanceLevel", {})
        where = f"service-defaults/{inbound.service}: RateLimits.InstanceLevel"
    buckets = [(conditions, rate, False) for conditions, rate in _buckets(compiled, where, together, [])]
    named = [source["Name"] for source in entry.get("Sources", ())]
    for i, source in enumerate(entry.get("Sources", ())):
        where = f"rate-limit/{inbound.service}: Sources[{i}]"
        is_any = source["Name"] == ANY
        who = _holds([_from(named if is_any else [source["Name"]], inbound, trust_domain)], not is_any)
        buckets += [(conditions, rate, is_any) for conditions, rate in _buckets(compiled, where, source, [who])]
    if not buckets:
        return {}
    actions = []
    descriptors = []
    key = "remote_address" if trusts_hops else "source"
    caller: Json = {key: {}} if trusts_hops else {"request_headers": {"header_name": SOURCE, "descriptor_key": key}}
    for i, (conditions, rate, is_for_each) in enumerate(buckets):
        own = [caller] * is_for_each
        actions.append({"actions": [{"generic_key": {"descriptor_value": str(i)}}, *conditions, *own]})
        keys = [{"key": "generic_key", "value": str(i)}, *[{"key": "header_match", "value": "-"}] * len(conditions)]
        descriptors.append({"entries": keys + [{"key": key}] * is_for_each, "token_bucket": _bucket(rate)})
    return per_route(
        _RATE,
        stat_prefix="rate_limit",
        token_bucket=_bucket({"RequestsPerSecond": 2**32 - 1}),
        filter_enabled={"default_value": share(100)},
        filter_enforced={"default_value": share(100)},
        response_headers_to_add=[header("retry-after", "1")],
        rate_limited_as_resource_exhausted=True,
        rate_limits=actions,
        descriptors=descriptors,
        max_dynamic_descriptors=_BUCKETS_MAX,
    )


def _buckets(compiled: Compiled, where: str, rate: Json, conditions: list[Json]) -> Iterator[tuple[list[Json], Json]]:
    """Yield the match conditions and the rate of each token bucket of one rate limit.

    Each item of `rate["Routes"]` has its own bucket, and a request uses the first one that matches. All other requests
    share one more bucket, if `rate` itself sets `RequestsPerSecond`.
    """
    result = Problem("the limit applies, besides the others, to the requests that it might match")
    for i, route in enumerate(rate.get("Routes", ())):
        match = invalid_matches.widened(route)
        tests = [shapes.path_test(match), *shapes.header_tests(match)]
        yield [*conditions, _holds(tests, True)], route
        if not invalid_matches.report(compiled, route, f"{where}.Routes[{i}]", result):
            conditions = [*conditions, _holds(tests, False)]
    if "RequestsPerSecond" in rate:
        yield conditions, rate


def _bucket(rate: Json) -> Json:
    each_s = rate["RequestsPerSecond"]
    return {"max_tokens": rate.get("RequestsMaxBurst", each_s), "tokens_per_fill": each_s, "fill_interval": "1s"}


def _holds(tests: list[Json], wanted: bool) -> Json:
    return {"header_value_match": {"descriptor_value": "-", "headers": tests, "expect_match": wanted}}


def _from(services: Iterable[str], inbound: Inbound, trust_domain: str) -> Json:
    """Match the named services of our `trust_domain` and of federated datacenters. Never match a peer's services."""
    begin = ""
    if trust_domain and any(site.is_peer for site in inbound.sites):
        domains = (trust_domain, *(site.trust_domain for site in inbound.sites if not site.is_peer))
        begin = f"spiffe://(?:{'|'.join(map(re.escape, domains))})/"
    ends = "|".join(rf".*\Q{source_suffix(name)}\E" for name in services if can_be_service(name))
    return {"name": SOURCE, "string_match": shapes.regex(f"{begin}(?:{ends})" if begin and ends else ends or "nobody")}
