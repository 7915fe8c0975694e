"""The kinds that make up a discovery chain: service-router, service-splitter and service-resolver."""

import re
from collections.abc import Iterable, Iterator

from rostra.mesh.fields import Duration, Field, Json, Many, MapOf, Number, Subfield, Table, Text, did_you_mean, repeated
from rostra.mesh.kinds import parts
from rostra.mesh.kinds.kind import OF_SERVICE, Kind
from rostra.mesh.kinds.parts import COUNT, NAME, SWITCH, TEXT, how_many
from rostra.mesh.support import (
    ALL_PROXIES,
    CALLERS,
    ENVOYS,
    HTTP,
    TERMINATING_GATEWAYS,
    Support,
)


def _service(name: str) -> Iterator[str]:
    if not parts.can_be_service(name):
        yield f'"{name}" is not a valid name for a mesh service'


_WHERE_TO = (
    Subfield("Service", NAME, "Target service. Default: this entry's service.", rule=_service),
    Subfield(
        "ServiceSubset",
        NAME,
        "Subset of the target service. Default: its DefaultSubset. A redirect or failover to the same service "
        "keeps the current subset.",
    ),
)


def _services(destinations: Iterable[Json]) -> list[str]:
    return [destination["Service"] for destination in destinations if "Service" in destination]


# -- service-router ---------------------------------------------------------------------------------------------------


def http_match(route: Json) -> Json:
    """Return the route's HTTP match conditions, or {} if it matches all requests."""
    match: Json = route.get("Match", {}).get("HTTP", {})
    return match


def _route(route: Json) -> Iterator[str]:
    if "PrefixRewrite" in route.get("Destination", ()) and not how_many(http_match(route), "PathExact PathPrefix"):
        yield "cannot make use of PrefixRewrite without configuring either PathExact or PathPrefix"
    yield from parts.tries_fit(route.get("Destination", {}), route.get("Destination", {}))


def _routed_to(router: Json) -> list[Json]:
    destinations = [route.get("Destination", {}) for route in router.get("Routes", ())]
    return [*destinations, *(one.get("Mirror", {}) for one in destinations)]


_MIRROR = Table(
    *_WHERE_TO,
    Subfield("Percentage", parts.SHARE, "Percentage of the requests to mirror.", default=100, keeps_zero=True),
)
_DESTINATION = Table(
    *_WHERE_TO,
    *parts.TENANCY,
    Subfield("PrefixRewrite", parts.NEW_PATH, "Replaces the matched part of the path.", rule=parts.new_path),
    Subfield("Mirror", _MIRROR, "Receives a copy of the requests. Its responses are discarded.", "Rostra"),
    *parts.TIMEOUTS,
    *parts.RETRIES,
    *parts.HEADERS,
)


class _Route(Table):
    def show(self, value: Json) -> Json:
        shown: Json = super().show(value)
        # Consul 1.8 shows the namespace only in this case
        if "Methods" in http_match(value) and "Destination" in value:
            shown["Destination"]["Namespace"] = "default"
        return shown


ROUTE = _Route(parts.MATCH, Subfield("Destination", _DESTINATION, "Where matching requests are sent."), rule=_route)
ROUTER = Kind(
    "service-router",
    "Routes a service's requests by path, header, query parameter or method.",
    Field(
        "Routes",
        Many(ROUTE, "Route[{}] "),
        "The first matching route applies. Other requests go to the service itself.",
        always=True,
        support=Support(CALLERS & HTTP),
    ),
    since="1.6",
    permissions=OF_SERVICE,
    services=lambda entry: _services(_routed_to(entry)),
)

# -- service-splitter -------------------------------------------------------------------------------------------------


def _splitter(entry: Json) -> Iterator[str]:
    splits = entry.get("Splits", ())
    legs = ((split.get("Service", entry.get("Name", "")).lower(), split.get("ServiceSubset", "")) for split in splits)
    for service, subset in repeated(legs):
        yield f'split destination occurs more than once: service="{service}", subset="{subset}", namespace=""'
    total = sum(round(split.get("Weight", 0) * 100) for split in splits)
    if splits and total != 10_000:
        yield f"the sum of all split weights must be 100, not {total / 100:f}"


def subsets_named(entry: Json, datacenter: str) -> list[tuple[str, str]]:
    """Return the distinct (service, subset) pairs in `datacenter` that a router, splitter or resolver refers to."""
    legs = [*_routed_to(entry), *entry.get("Splits", ())]
    for to in _resolved_to(entry):
        if "Peer" not in to and datacenter in to.get("Datacenters", [to.get("Datacenter", datacenter)]):
            legs.append(to)
    own: str = entry["Name"]
    return sorted({(to.get("Service", own), to["ServiceSubset"]) for to in legs if "ServiceSubset" in to})


_WEIGHT = Number(0, 100, "weight must be between 0 and 100, not {}", digits=2)
_SPLIT = Table(
    Subfield("Weight", _WEIGHT, "Percentage of the requests, in steps of 0.01.", always=True),
    *_WHERE_TO,
    *parts.TENANCY,
    *parts.HEADERS,
    Subfield(
        "OnEmpty",
        Text("share fail"),
        "If the split has no healthy instance: `share` uses the other splits, and `fail` returns 503.",
        "Rostra",
        "share",
    ),
)
SPLITTER = Kind(
    "service-splitter",
    "Splits a service's requests by weight among subsets or other services.",
    Field(
        "Splits",
        Many(_SPLIT),
        "The weighted destinations. Their weights must add up to 100.",
        required="no splits configured",
        support=Support(CALLERS & HTTP),
    ),
    since="1.6",
    permissions=OF_SERVICE,
    rule=_splitter,
    services=lambda entry: _services(entry["Splits"]),
)

# -- service-resolver -------------------------------------------------------------------------------------------------


def _subset_names(subsets: Json) -> Iterator[str]:
    for name in subsets:
        if not name:
            yield "Subset defined with empty name"
        elif not re.fullmatch(r"[a-z0-9]([a-z0-9-]{0,61}[a-z0-9])?", name):
            yield (
                f'Subset "{name[:128]}" is invalid: must be 63 characters or fewer, begin or end with lower case '
                "alphanumeric characters, and contain lower case alphanumeric characters or '-' in between"
            )


def _resolver(entry: Json) -> Iterator[str]:
    name = entry.get("Name", "")
    subsets = entry.get("Subsets", {})

    def own_subset(label: str, to: Json) -> Iterator[str]:
        subset = to.get("ServiceSubset")
        if "Peer" in to:
            for other in (other for other in ("ServiceSubset", "Datacenter") if other in to):
                yield f"{label}.Peer cannot be set with {label.rpartition('.')[2]}.{other}"
        elif subset and str(to.get("Service", name)).lower() == name.lower() and subset not in subsets:
            yield f'{label}.ServiceSubset "{subset}" is not a valid subset of "{name}"'

    if (default := entry.get("DefaultSubset")) and default not in subsets:
        yield f'DefaultSubset "{default}" is not a valid subset{did_you_mean(default, subsets)}'
    if (redirect := entry.get("Redirect")) is not None:
        if "Failover" in entry:
            yield "Redirect and Failover cannot both be set"
        if CLOSE_STALE in entry and ("Peer" in redirect or str(redirect.get("Service", name)).lower() != name.lower()):
            yield f"{CLOSE_STALE} has no effect with this Redirect: set it in the resolver of the target"
        if not redirect:
            yield "Redirect is empty"
        elif "ServiceSubset" in redirect and "Service" not in redirect:
            yield "Redirect.ServiceSubset defined without Redirect.Service"
        elif "Peer" in redirect and "Service" not in redirect:
            yield "Redirect.Peer defined without Redirect.Service"
        elif set(redirect) == {"Service"} and redirect["Service"].lower() == name.lower():
            yield f'Redirect.Service is "{name}" itself: name another service, a subset or a datacenter'
        else:
            yield from own_subset("Redirect", redirect)
    for subset, failover in entry.get("Failover", {}).items():
        label = f'Bad Failover["{subset[:128]}"]'
        if subset != "*" and subset not in subsets:
            yield f"{label}: not a valid subset"
        if not how_many(failover, "Service ServiceSubset Datacenters Targets NearestSites"):
            yield (
                f"{label} one of Service, ServiceSubset, Namespace, or Datacenters is required, or Targets, "
                "or NearestSites"
            )
        for other in ("Datacenters", "ServiceSubset", "Service"):
            if "Targets" in failover and other in failover:
                yield f"{label}: Targets cannot be set with {other}"
        yield from own_subset(label, failover)
        for i, target in enumerate(failover.get("Targets", ())):
            yield from own_subset(f"{label}.Targets[{i}]", target)
        if "" in failover.get("Datacenters", ()):
            yield f"{label}.Datacenters: found empty datacenter"


def datacenters_of(resolver: Json) -> set[str]:
    """Return the datacenters that a resolver's redirect and failovers refer to."""
    return {
        name for to in _resolved_to(resolver) for name in (to.get("Datacenter"), *to.get("Datacenters", ())) if name
    }


def peers_of(resolver: Json) -> set[tuple[str, str]]:
    """Return each (peer, service) that a resolver's redirect and failovers refer to."""
    return {(to["Peer"], to.get("Service") or resolver["Name"]) for to in _resolved_to(resolver) if "Peer" in to}


def _resolved_to(entry: Json) -> list[Json]:
    failovers = entry.get("Failover", {}).values()
    targets = [target for failover in failovers for target in failover.get("Targets", ())]
    return [entry.get("Redirect", {}), *failovers, *targets]


def _hash_policy(policy: Json) -> Iterator[str]:
    field = policy.get("Field", "")
    if "SourceIP" in policy:
        if field:
            yield f'A single hash policy cannot hash both a source address and a "{field}"'
        if "FieldValue" in policy:
            yield "A FieldValue cannot be specified when hashing SourceIP"
    elif field and "FieldValue" not in policy:
        yield f'Field "{field}" was specified without a FieldValue'
    elif not field and "FieldValue" in policy:
        yield "FieldValue requires a Field to apply to"
    if "CookieConfig" in policy and field != "cookie":
        yield f'cookie_config provided for "{field}"'
    if how_many(policy.get("CookieConfig", {}), "Session TTL") == 2:
        yield "a session cookie cannot have an associated TTL"


def _balancer(balancer: Json) -> Iterator[str]:
    policy = balancer.get("Policy", "")
    for name, its in (("RingHashConfig", "ring_hash"), ("LeastRequestConfig", "least_request")):
        if name in balancer and policy != its:
            yield f'Bad LoadBalancer configuration. {name} specified for incompatible load balancing policy "{policy}"'
    low, high = ring_sizes(balancer)
    if not low <= high <= _RING_MAX:
        yield f"MinimumRingSize is {low} and MaximumRingSize {high}: they must be in order, and at most {_RING_MAX}"
    if "HashPolicies" in balancer and policy not in HASHING:
        yield f'Bad LoadBalancer configuration: HashPolicies specified for non-hash-based Policy: "{policy}"'


def ring_sizes(balancer: Json) -> tuple[int, int]:
    """Return the minimum and maximum ring size of a `ring_hash` load balancer."""
    ring = balancer.get("RingHashConfig", {})
    low = ring.get("MinimumRingSize", min(1024, ring.get("MaximumRingSize", 1024)))
    return low, ring.get("MaximumRingSize", max(low, 8192))


#: Limited because each caller's Envoy rebuilds the ring whenever the instances change.
_RING_MAX = 1 << 18
HASHING = ("ring_hash", "maglev")
CLOSE_STALE = "CloseStaleConnections"
_COOKIE = Table(
    Subfield("Session", SWITCH, "Generate a session cookie, without an expiry time."),
    Subfield("TTL", Duration(as_number=True), "Lifetime of the generated cookie."),
    Subfield("Path", TEXT, "Path of the generated cookie.", rule=parts.one_line),
)
_HASH_POLICY = Table(
    Field(
        "Field",
        Text("header cookie query_parameter", '"{}" is not a supported field'),
        "The part of the request to hash.",
        support=Support(HTTP),
    ),
    Field(
        "FieldValue", TEXT, "Name of the header, cookie or query parameter.", rule=parts.one_line, support=Support(HTTP)
    ),
    Field("CookieConfig", _COOKIE, "`Session` or `TTL` generates a missing cookie.", support=Support(HTTP)),
    Subfield(
        "SourceIP",
        SWITCH,
        "Hash the client's IP address as the proxy sees it. At a sidecar's upstream, that is usually loopback.",
    ),
    Field("Terminal", SWITCH, "Skip the remaining policies if this one yields a hash.", support=Support(HTTP)),
    rule=_hash_policy,
)
_POLICY = Text("random round_robin least_request ring_hash maglev", 'Bad LoadBalancer policy: "{}" is not supported')
_RING = Table(
    Subfield("MinimumRingSize", COUNT, "Minimum entries in the hash ring.", default=1024),
    Subfield("MaximumRingSize", COUNT, "Maximum entries in the hash ring.", default=8192),
)
_LEAST = Table(
    Subfield("ChoiceCount", Number(0, 64), "Random instances to compare. HTTP without `LoadBalancer`: 10.", default=2)
)
_BALANCER = Table(
    Subfield("Policy", _POLICY, "Load balancing algorithm.", default="least_request"),
    Field("RingHashConfig", _RING, "Settings for `ring_hash`.", support=Support(ENVOYS)),
    Subfield("LeastRequestConfig", _LEAST, "Settings for `least_request`, which `Policy` must then name."),
    Subfield(
        "HashPolicies",
        Many(_HASH_POLICY, "Bad LoadBalancer HashPolicy[{}]: "),
        "Hash inputs for `ring_hash` and `maglev`.",
    ),
    rule=_balancer,
)
_SUBSET = Table(
    Subfield("Filter", TEXT, "A filter as for `/v1/health/connect`, such as `Service.Meta.version == v2`."),
    Subfield("OnlyPassing", SWITCH, "Also exclude instances with the status `warning`."),
)
_TARGET = Table(
    *_WHERE_TO,
    *parts.IN_A_PEER,
    Subfield("Datacenter", NAME, "A federated datacenter. Default: the upstream's datacenter."),
    title="Target",
)
_FAILOVER = Table(
    *_WHERE_TO,
    *parts.TENANCY,
    Subfield("Peer", NAME, "Refused here: name a peer in `Targets`.", rule=lambda _: ["Peer must be set in Targets"]),
    parts.SAMENESS_GROUP,
    Subfield("Datacenters", Many(NAME, count_max=16), "Datacenters to try, in order."),
    Subfield("Targets", Many(_TARGET, count_max=16), "Targets to try, in order, instead of the fields above.", "1.14"),
    Subfield(
        "NearestSites",
        SWITCH,
        "After the other targets, try up to 16 sites, nearest first: federated datacenters and, for the default "
        "subset, peers that export the service.",
        "Rostra",
    ),
    Field(
        "Policy",
        parts.FAILOVER_POLICY,
        "Accepted for compatibility. Targets are tried in the listed order, but sites whose link is down come last.",
        "1.16",
        support=parts.FAILOVER_POLICY_SUPPORT,
    ),
)
RESOLVER = Kind(
    "service-resolver",
    "Defines a service's subsets, redirects, failover and load balancing.",
    Field(
        "DefaultSubset",
        NAME,
        "Subset for requests that select none. Default: all instances that [serve](health.md#which-instances-serve).",
        support=Support(CALLERS),
    ),
    Field(
        "Subsets",
        MapOf(_SUBSET, count_max=64),
        "Named groups of instances.",
        rule=_subset_names,
        support=Support(CALLERS | TERMINATING_GATEWAYS),
    ),
    Field(
        "Redirect",
        _TARGET,
        "Send traffic to this target instead. This service's router and splitter apply first, and the target's do"
        " not apply.",
        support=Support(CALLERS),
    ),
    Field(
        "Failover",
        MapOf(_FAILOVER, count_max=65),
        "By subset name or `*`: the target while no instance is healthy.",
        support=Support(CALLERS),
    ),
    Field(
        "ConnectTimeout",
        Duration("Bad ConnectTimeout '{}', must be >= 0"),
        "Timeout for connecting to one instance. If a target is at another site, `5s` counts as unset, and the "
        "timeout is 2 to 5 seconds.",
        default="5s",
        support=Support(CALLERS),
    ),
    Field(
        "RequestTimeout",
        parts.TIMEOUT,
        "Timeout of a request, unless its route sets one. Negative: none. It overrides `RouteDefaults`.",
        "1.15",
        support=Support(CALLERS & HTTP),
    ),
    Field(
        "LoadBalancer",
        _BALANCER,
        "How connections and requests are distributed among instances.",
        "1.9",
        support=Support(CALLERS | TERMINATING_GATEWAYS),
    ),
    parts.LOCALITY,
    Field(
        CLOSE_STALE,
        SWITCH,
        "Close open connections to an instance that has failed or left the subset, so that connection pools follow a "
        "[switchover](health.md#stale-connections).",
        "Rostra",
        support=Support(ALL_PROXIES),
    ),
    since="1.6",
    permissions=OF_SERVICE,
    rule=_resolver,
    services=lambda entry: _services(_resolved_to(entry)),
)
