"""Compile an Envoy cluster for each resolver node of a discovery chain.

This covers endpoints, load balancing, connection limits, outlier detection and failover. The failover targets within a
site are priorities of one cluster. An aggregate cluster is used only if the targets may have the same address, or need
settings of their own: across sites, and behind one terminating gateway.
"""

from collections.abc import Iterable, Iterator, Mapping, Sequence
from hashlib import blake2b
from itertools import chain, groupby, islice, zip_longest

from rostra.acl.identity import ServiceIdentity
from rostra.agent.proxies.xds import defaults, tls
from rostra.agent.proxies.xds.observability import flows
from rostra.agent.proxies.xds.protections import of_hatch
from rostra.agent.proxies.xds.shapes import (
    BY_ADS,
    CLUSTERS,
    ENDPOINTS,
    Alternatives,
    Compiled,
    address,
    duration,
    extension,
    some,
)
from rostra.agent.proxies.xds.traffic import DirectEndpoint, GatewayEndpoint, Outbound, Priorities, Route
from rostra.agent.proxies.xds.upstreams import attempts, remote
from rostra.connect_proxy.attempts import ATTEMPTS_EACH_MAX
from rostra.connect_proxy.hot_restart import DRAIN_S
from rostra.connect_proxy.snapshot import Endpoint
from rostra.mesh.chain import CONNECT_TIMEOUT_NS
from rostra.mesh.fields import Json
from rostra.mesh.kinds.routing import ring_sizes
from rostra.mesh.server_names import internal_name
from rostra.runtime.network import names
from rostra.runtime.network.targets import Targets
from rostra.wire.conventions.refused_traffic import Problem
from rostra.wire.values.address import is_address
from rostra.wire.values.durations import SECOND, parse_duration

#: A pooled connection may lead to a built-in proxy that has since handed its listener over to Envoy. It must be
#: replaced before that proxy closes it, which would fail the request in flight.
_POOLED_S = int(DRAIN_S * 3 / 4)
#: Right after a change of protocol it is replaced sooner, because its requests bypass the destination's Envoy.
_POOLED_AT_FIRST_S = 1
#: The default choice count of least-request balancing. With Envoy's 2, one of three instances that hangs would still
#: get every ninth request; with 10 it gets one in 59,000.
CHOICES = 10
#: In a TCP cluster of at most this many endpoints, every list has them all.
_SMALL_CLUSTER = 2
#: For a larger one: the next attempt avoids the list that has failed. The last endpoint is never ejected, so this
#: causes no failover.
_BRIEF_EJECTION = {
    "consecutive_5xx": 1,
    "max_ejection_percent": 50,
    "enforcing_success_rate": 0,
    "interval": "2s",
    "base_ejection_time": "2s",
    "max_ejection_time": "10s",
}
#: Without any outlier detection, a cluster would lack its metrics of ejections.
_NO_EJECTION = {"enforcing_consecutive_5xx": 0, "enforcing_success_rate": 0}
#: For an Envoy that gets no lists.
_EJECTION_WITHOUT_LISTS = _BRIEF_EJECTION | {"max_ejection_percent": 99}
#: Counts only 502 to 504, as which Envoy also counts a failed connection or a timeout.
_ONLY_UNAVAILABLE = _NO_EJECTION | {"enforcing_consecutive_gateway_failure": 100}
#: With this panic threshold, Envoy uses all endpoints once it has ejected them all.
_NEVER_REFUSES: Json = {"common_lb_config": {"healthy_panic_threshold": {"value": 1}, "update_merge_window": "0s"}}
#: Makes Envoy use the next priority or target only when the current one has no healthy endpoint.
_UNTIL_THE_LAST = {"overprovisioning_factor": 100_000}
_HASHING = ("RING_HASH", "MAGLEV")
_EJECTION = {
    "max_failures": "consecutive_5xx",
    "consecutive_5xx": "consecutive_5xx",
    "enforcing_consecutive_5xx": "enforcing_consecutive_5xx",
    "max_ejection_percent": "max_ejection_percent",
    "consecutive_gateway_failure": "consecutive_gateway_failure",
    "enforcing_consecutive_gateway_failure": "enforcing_consecutive_gateway_failure",
}
#: In a cluster with gateways, an attempt tries this many instances itself. The gateways try others.
_DIRECT_MAX = 3
#: The key in an endpoint's metadata that selects the TLS settings of a failover target.
_TARGET = "target"
_READ_FROM_AGGREGATE = ("circuit_breakers", "connection_pool_per_downstream_connection", "metadata")


def targets_of(node: Json) -> list[str]:
    """Return the keys of a resolver node's endpoints: its own target and then its failover targets, or its routes."""
    if "SiteRoutes" in node:
        return [route.id for route in node["SiteRoutes"]]
    return [node["Resolver"]["Target"], *node["Resolver"].get("Failover", {}).get("Targets", ())]


def healthy(outbound: Outbound, resolver: str) -> int:
    """Return the number of healthy endpoints of a resolver node, including its failover targets."""
    targets = targets_of(outbound.chain["Nodes"][resolver])
    return sum(len(priority) for target in targets for priority in outbound.endpoints.get(target, ()))


def can_strand(priorities: Priorities) -> bool:
    """Return whether ejecting half of the endpoints can leave a single one in use.

    In a rolling restart, that one stops while the others are back but still ejected, so it must be ejected too.
    """
    return len(priorities) > 1 or sum(map(len, priorities)) <= 2


def add_resolver(compiled: Compiled, outbound: Outbound, resolver: str) -> str:
    """Add the cluster of a resolver node, with its failover targets, and return its name."""
    node = outbound.chain["Nodes"][resolver]
    if "SiteRoutes" in node:
        return _add_routes(compiled, outbound, node)
    targets = [outbound.chain["Targets"][target] for target in targets_of(node)]
    name: str = _customized(outbound, targets[0]) + targets[0]["Name"]
    if (CLUSTERS, compiled.own.scope + name) in compiled.resources:
        return compiled.own.scope + name
    for hatch in outbound.config.get("envoy_cluster_json", ()):
        if len(outbound.chain["Targets"]) == 1:
            return compiled.add(CLUSTERS, hatch.get("name", name), of_hatch(hatch | _to_target(compiled, targets[0])))
        text = f"envoy_cluster_json of {outbound.name} is ignored: its chain has several targets"
        compiled.problems.append(Problem(text))
    timeout_ns = parse_duration(node["Resolver"]["ConnectTimeout"])
    each: Json = {"connect_timeout": duration(timeout_ns)}
    each |= defaults.breakers(outbound.config.get("limits", {})) | flows.of_target(compiled.own, targets[0])
    each |= defaults.pool(outbound.chain["Protocol"], _reuse(outbound))
    first = outbound.endpoints.get(targets[0]["ID"], ())
    each |= remote.KEEPALIVE | balancing(
        node.get("LoadBalancer", {}),
        outbound.config,
        outbound.chain["Protocol"],
        ejects_all=len(targets) > 1 or can_strand(first),
        has_fallback=len(targets) > 1 or len(first) > 1,
    )
    plan = None if outbound.is_http else attempts.of_upstream(compiled.own, outbound, node)
    if plan:
        each |= plan.of_cluster(timeout_ns, is_default=timeout_ns == CONNECT_TIMEOUT_NS) | _policy(plan, node)
    if outbound.is_http and _share_a_gateway(outbound, targets):
        members = [
            _add_targets(compiled, outbound, f"failover-target~{i}~{name}", [target], each)
            for i, target in enumerate(targets)
        ]
        return _add_aggregate(compiled, name, members, each)
    return _add_targets(compiled, outbound, name, targets, each, plan)


def _share_a_gateway(outbound: Outbound, targets: Sequence[Json]) -> bool:
    """Return whether a terminating gateway serves two of these targets. A cluster can have an address only once."""
    gateways = [
        (one.address, one.port)
        for target in targets
        for one in {*chain.from_iterable(outbound.endpoints.get(target["ID"], ()))}
        if isinstance(one, GatewayEndpoint)
    ]
    return len({*gateways}) < len(gateways)


def _add_targets(
    compiled: Compiled,
    outbound: Outbound,
    name: str,
    targets: Sequence[Json],
    settings: Json,
    plan: attempts.Plan | None = None,
) -> str:
    """Add one cluster whose priorities are those of all `targets` in turn, and return its name.

    The targets thus share its pools and limits. Each endpoint selects the TLS settings of its own target.
    """
    sockets = {_digest(target["SNI"], target["ID"]): _to_target(compiled, target) for target in targets}
    first, *later = sockets
    matches = [{"name": one, "match": {_TARGET: one}} | sockets[one] for one in later]
    settings = settings | sockets[first] | some(transport_socket_matches=matches)
    allowed = Targets(compiled.own.targets)
    target_of: dict[tuple[str, int], str] = {}
    priorities: list[tuple[Endpoint, ...]] = []
    for mark, target in zip(sockets, targets):
        if target_of and plan and plan.addresses > 1:
            break  # only health checks move TCP connections, and a list of alternatives must stay within its target
        for group in outbound.endpoints.get(target["ID"], ()):
            new = (one for one in group if target_of.get((one.address, one.port), mark) == mark)
            priorities.append(tuple(one for one in new if may_dial(compiled, allowed, one.address)))
            target_of |= {(one.address, one.port): mark for one in priorities[-1]}
    marks = {at: mark for at, mark in target_of.items() if mark != first}
    name = add_cluster(compiled, name, tuple(priorities), settings, plan, ejects=_has_check(outbound), marks=marks)
    services = list(dict.fromkeys(target["Service"] for target in targets))
    compiled.sources[CLUSTERS, name] = (
        f"service-resolver/{services[0]}, service-defaults/{services[0]} and the upstream"
    )
    compiled.sources[ENDPOINTS, name] = f"the instances of {', '.join(services)} in the catalog"
    return name


def _add_aggregate(compiled: Compiled, name: str, members: list[str], settings: Json) -> str:
    """Add a cluster that uses the first of `members` that has an endpoint which is not ejected.

    It gets those of a member's `settings` that Envoy reads from the cluster that a listener or route names. Its own
    count of connections stays 0, so `connection_limit.py` has to apply `MaxConnections`.
    """
    whole = {key: settings[key] for key in _READ_FROM_AGGREGATE if key in settings}
    whole |= {"cluster_type": extension("clusters.aggregate.v3.ClusterConfig", clusters=members)}
    whole |= {"lb_policy": "CLUSTER_PROVIDED", "alt_stat_name": compiled.own.stat(name)}
    return compiled.add(CLUSTERS, name, whole)


def _add_routes(compiled: Compiled, outbound: Outbound, node: Json) -> str:
    """Add the clusters of a resolver node that can lead to other sites, and return the name of the one to route to.

    Envoy retries at the next member of an aggregate cluster only when all hosts of the earlier ones are ejected. No
    setting of a member depends on its position or on the endpoints, because a changed cluster forgets its ejections.
    """
    target = outbound.chain["Targets"][node["Resolver"]["Target"]]
    protocol = outbound.chain["Protocol"]
    at_peer = (target["Service"], target.get("ServiceSubset", ""), target.get("Peer", ""), compiled.own.trust_domain)
    name: str = _customized(outbound, target) + (target["Name"] or internal_name(*at_peer))
    if (CLUSTERS, compiled.own.scope + name) in compiled.resources:
        return compiled.own.scope + name
    if "envoy_cluster_json" in outbound.config:
        compiled.problems.append(Problem(f"envoy_cluster_json of {outbound.name} is ignored: it leads to another site"))
    limits = outbound.config.get("limits", {})
    mark = blake2b(name.encode(), digest_size=4).hexdigest()
    breakers = defaults.breakers(
        limits, defaults.RETRIES_MIN if "retry_budget_percent" in limits else remote.RETRIES_MIN
    )
    plan = None if outbound.is_http else attempts.of_upstream(compiled.own, outbound, node)
    has_alternatives = plan is not None and plan.addresses > 1
    is_default = parse_duration(node["Resolver"]["ConnectTimeout"]) == CONNECT_TIMEOUT_NS
    check = outbound.config.get("passive_health_check", {})
    groups = _by_target(node["SiteRoutes"]) if has_alternatives else [[one] for one in node["SiteRoutes"]]
    members = []
    for ways in groups:
        route = ways[0]
        each: Json = {"connect_timeout": duration(route.connect_timeout_ns)} | breakers
        each |= defaults.pool(protocol, _reuse(outbound), remote.pings(route))
        has_fallback = len(groups) > 1 or len(outbound.endpoints.get(route.id, ())) > 1
        each |= balancing(node.get("LoadBalancer", {}), outbound.config, protocol, has_fallback=has_fallback)
        each |= remote.keepalive(route, protocol)
        each["outlier_detection"] |= remote.ejection(route, check, has_alternatives=has_alternatives)
        each |= flows.of_target(compiled.own, route.target, route.site)
        each |= tls.to_mesh(compiled.own, ways[-1].server_name, route.identity)  # instances accept a gateway's name too
        if plan:
            each |= plan.of_cluster(ways[-1].connect_timeout_ns, is_default=is_default) | _policy(plan, node)
        member = f"failover-target~{mark}~{route.id}" if len(groups) > 1 else name
        priorities = outbound.endpoints.get(route.id, ())
        gateways = [one for way in ways[1:] for group in outbound.endpoints.get(way.id, ()) for one in group]
        ejects = plan != attempts.TO_ONE_SITE or _has_check(outbound)
        members.append(
            add_cluster(compiled, member, priorities, each, plan, ejects=ejects, via=route.via, gateways=gateways)
        )
    if len(members) == 1:
        return members[0]
    named = flows.of_target(compiled.own, node["SiteRoutes"][0].target, node["SiteRoutes"][0].site)
    return _add_aggregate(compiled, name, members, breakers | defaults.pool(protocol, {}) | named)


def _by_target(routes: Sequence[Route]) -> list[list[Route]]:
    """Group each direct route with the route through gateways that is its fallback."""
    return [list(ways) for _, ways in groupby(routes, key=lambda route: (route.name, route.identity))]


def _has_check(outbound: Outbound) -> bool:
    return "passive_health_check" in outbound.config


def _policy(plan: attempts.Plan, node: Json) -> Json:
    """Return the default policy for repeated attempts. With least-request, they would prefer the stopped instance."""
    return some(lb_policy=plan == attempts.UNTIL_EJECTED and "LoadBalancer" not in node and "ROUND_ROBIN")


def add_cluster(
    compiled: Compiled,
    name: str,
    priorities: Priorities,
    settings: Json,
    plan: attempts.Plan | None = None,
    *,
    ejects: bool = False,
    via: str = "",
    gateways: Sequence[Endpoint] = (),
    marks: Mapping[tuple[str, int], str] = {},
) -> str:
    """Add a cluster and return its name. It uses EDS unless an endpoint is a host name: see `host_names.py`.

    If the `plan` of a TCP cluster has alternatives, they replace the outlier detection in `settings`, unless `ejects`
    is set. With `via`, the endpoints are mesh gateways. Otherwise, `gateways` may be another way to them.
    `marks` names the `transport_socket_matches` of the endpoints that have one.
    """
    targets = Targets(compiled.own.targets)
    kept = [[one for one in group if may_dial(compiled, targets, one.address)] for group in (*priorities, gateways)]
    endpoints = assignment(filter(None, kept), marks)
    hosts = {one.address for priority in kept for one in priority}
    has_only_addresses = all(map(is_address, hosts))
    rule = None
    if plan and plan.addresses > 1:
        # Callers that hash must agree on the alternatives, too.
        seed = "" if settings["lb_policy"] in _HASHING else f"{compiled.own.node} {compiled.own.service}"
        are_gateways = bool(via) and plan == attempts.TO_ONE_SITE
        addresses = ATTEMPTS_EACH_MAX if are_gateways else plan.addresses
        rule = Alternatives(addresses, seed, are_gateways, bool(kept[-1]) and any(kept[:-1]))
        # A changed cluster has no endpoints until Envoy accepts an assignment, so only one threshold changes it.
        is_small = has_only_addresses and sum(map(len, kept)) <= _SMALL_CLUSTER
        listed = min(addresses, _SMALL_CLUSTER) if is_small else addresses
        settings = defaults.with_connecting_limit(settings, compiled.own.setting.connections_max, listed)
        if not ejects:
            settings = settings | {"outlier_detection": _NO_EJECTION}
            if compiled.own.setting.is_started_by_hand and not has_only_addresses:  # it gets no lists
                settings["outlier_detection"] = _EJECTION_WITHOUT_LISTS
            elif not is_small:
                settings["outlier_detection"] = _BRIEF_EJECTION
    if has_only_addresses:
        compiled.add(ENDPOINTS, name, with_alternatives(endpoints, rule) if rule else endpoints)
        found: Json = {"type": "EDS", "eds_cluster_config": {"eds_config": BY_ADS}}
    else:
        found = {"type": "STRICT_DNS", "load_assignment": endpoints | {"cluster_name": name}}
        found |= {"dns_lookup_family": "V4_PREFERRED"}
        if all(is_address(host) or host == names.LOCALHOST for host in hosts):
            found = with_addresses(found, {host: fixed_addresses(targets, host) for host in hosts}, rule)
        elif rule:
            compiled.alternatives[compiled.own.scope + name] = rule
    return compiled.add(CLUSTERS, name, found | {"alt_stat_name": compiled.own.stat(name)} | settings)


def fixed_addresses(targets: Targets, host: str) -> list[str]:
    """Return the addresses of `host` that need no lookup and may be dialed."""
    return [one for one in (names.loopbacks() if host == names.LOCALHOST else (host,)) if not targets.refusal(one)]


def has_names(cluster: Json) -> bool:
    """Return whether `add_cluster` has left host names in this cluster. This is false for an escape hatch."""
    given = cluster.get("load_assignment")
    return cluster.get("type") == "STRICT_DNS" and isinstance(given, dict) and given.get("policy") is _UNTIL_THE_LAST


def host_of(member: Json) -> str:
    """Return the host name or address of a member of `lb_endpoints`."""
    return str(member["endpoint"]["address"]["socket_address"]["address"])


def with_addresses(cluster: Json, addresses: Mapping[str, Sequence[str]], rule: Alternatives | None = None) -> Json:
    """Return a STRICT_DNS cluster as a static one, given the addresses of all its hosts.

    Each IPv4 address of a name becomes an endpoint, which falls back to one of its IPv6 addresses ("Happy Eyeballs").
    """

    def members(member: Json) -> Iterator[Json]:
        host = host_of(member)
        port = member["endpoint"]["address"]["socket_address"]["port_value"]
        ipv4 = [address(one, port) for one in addresses[host] if ":" not in one]
        ipv6 = [address(one, port) for one in addresses[host] if ":" in one]
        for i, first in enumerate(ipv4 or ipv6):
            endpoint = {"hostname": host} | member["endpoint"] | {"address": first}
            if ipv4 and ipv6 and "::1" in names.loopbacks():  # on a host without IPv6, Envoy would reject the cluster
                endpoint["additional_addresses"] = [{"address": ipv6[i % len(ipv6)]}]
            yield member | {"endpoint": endpoint}

    given = cluster["load_assignment"]
    groups = [
        group | {"lb_endpoints": [one for member in group["lb_endpoints"] for one in members(member)]}
        for group in given["endpoints"]
    ]
    kept = {key: value for key, value in cluster.items() if key != "dns_lookup_family"}
    resolved = given | {"endpoints": groups}
    return kept | {"type": "STATIC", "load_assignment": with_alternatives(resolved, rule) if rule else resolved}


def add_socket_cluster(compiled: Compiled, name: str, path: str, settings: Json) -> str:
    """Add a cluster whose only endpoint is a Unix socket, and return its name."""
    endpoints = [{"lb_endpoints": [{"endpoint": {"address": {"pipe": {"path": path}}}}]}]
    found = {"type": "STATIC", "load_assignment": {"cluster_name": name, "endpoints": endpoints}}
    return compiled.add(CLUSTERS, name, found | {"alt_stat_name": compiled.own.stat(name)} | settings)


def assignment(priorities: Iterable[Sequence[Endpoint]], marks: Mapping[tuple[str, int], str] = {}) -> Json:
    """Return a `ClusterLoadAssignment`. All endpoints of a priority must have the same one of `marks`, or none."""

    def shown(one: Endpoint) -> Json:
        at = {"socket_address": {"address": one.address, "port_value": one.port}}
        return {"endpoint": {"address": at}, "load_balancing_weight": one.weight or 1}

    groups = []
    for i, priority in enumerate(priorities):
        group: Json = {"priority": i, "lb_endpoints": [*map(shown, priority)]}
        if mark := marks.get((priority[0].address, priority[0].port)):
            metadata = {"filter_metadata": {"envoy.transport_socket_match": {_TARGET: mark}}}
            group["lb_endpoints"] = [member | {"metadata": metadata} for member in group["lb_endpoints"]]
            # If an address passes to another target, Envoy then replaces the endpoint, and reuses none of its pools.
            group["locality"] = {"sub_zone": mark}
        groups.append(group)
    return {"endpoints": groups, "policy": _UNTIL_THE_LAST}


def balancing(
    balancer: Json, config: Json, protocol: str, *, ejects_all: bool = False, has_fallback: bool = False
) -> Json:
    """Return a cluster's load balancing and outlier detection settings.

    With `has_fallback`, ejections can move traffic to another priority or target. A request that fails with 500 would
    fail at any instance, so by default it moves neither that traffic nor sessions.
    """
    policy = balancer.get("Policy", "least_request")
    given = config.get("passive_health_check", {})
    ejection = {"max_ejection_percent": 100 if ejects_all else 50, "always_eject_one_host": True}
    if "passive_health_check" not in config and (has_fallback or policy.upper() in _HASHING):
        ejection |= _ONLY_UNAVAILABLE
    ejection |= {theirs: given[ours] for ours, theirs in _EJECTION.items() if ours in given}
    times = {name: duration(given[name]) for name in ("interval", "base_ejection_time") if name in given}
    found: Json = {"lb_policy": policy.upper(), "outlier_detection": ejection | times} | _NEVER_REFUSES
    if given.get("base_ejection_time", 0) > 300 * SECOND:  # Envoy's default maximum
        found["outlier_detection"]["max_ejection_time"] = times["base_ejection_time"]
    if policy == "ring_hash":
        found["ring_hash_lb_config"] = dict(zip(("minimum_ring_size", "maximum_ring_size"), ring_sizes(balancer)))
    if choices := balancer.get("LeastRequestConfig", {}).get(
        "ChoiceCount", 0 if balancer or protocol == "tcp" else CHOICES
    ):
        found["least_request_lb_config"] = {"choice_count": max(2, choices)}
    return found


def _reuse(outbound: Outbound) -> Json:
    """Return for how long Envoy reuses its connections to an upstream's instances."""
    reuse = {"max_connection_duration": f"{_POOLED_AT_FIRST_S if outbound.is_new else _POOLED_S}s"}
    endpoints = (one for priorities in outbound.endpoints.values() for priority in priorities for one in priority)
    if outbound.is_relayed or any(isinstance(one, DirectEndpoint) for one in endpoints):
        return reuse | defaults.application_reuse({})
    return reuse


def _to_target(compiled: Compiled, target: Json) -> Json:
    identity = ServiceIdentity(compiled.own.trust_domain, target["Datacenter"], target["Service"])
    return tls.to_mesh(compiled.own, target["SNI"], identity.uri)


def _customized(outbound: Outbound, target: Json) -> str:
    """Return a hash prefix that makes the name of the cluster for `target` unique, or "" if none is needed.

    Two upstreams may reach the same target with different settings. And a name such as `a.b` could mean either the
    service `a.b` or the subset `a` of the service `b`.
    """
    mark = outbound.chain.get("CustomizationHash", "")
    settings = some(**outbound.config | {"protocol": outbound.chain["Protocol"] in ("http2", "grpc")})
    if (target["Service"] != outbound.name and settings) or "." in target["Service"]:
        mark = blake2b(repr((mark, settings, target["Service"])).encode(), digest_size=8).hexdigest()
    if outbound.variant:
        mark = blake2b(repr((mark, outbound.variant)).encode(), digest_size=8).hexdigest()
    return f"{mark}~" if mark else ""


def may_dial(compiled: Compiled, targets: Targets, host: str) -> bool:
    """Return whether the `check_targets` setting allows connecting to `host`. If not, add a note to `compiled`.

    If that setting restricts connections to certain networks, every host name but `localhost` is refused, because Envoy
    may resolve a name itself, and the agent cannot see to which address.
    """
    if host == names.LOCALHOST:
        host = (fixed_addresses(targets, host) or names.loopbacks())[0]
    why = targets.refusal(host) if is_address(host) or targets.networks else ""
    compiled.notes += [f"an endpoint is left out: {why}"] if why else []
    return not why


# List other instances as further addresses of each endpoint in a TCP cluster. See `attempts.py` for the purpose.
#
# Envoy tries the next address when a connection or its TLS handshake fails or is slow. It counts the connection for the
# endpoint that it has chosen, whichever address has served.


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
            locality = {"sub_zone": _digest(listed["endpoint"], *listed.get("metadata", {}).values())}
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
