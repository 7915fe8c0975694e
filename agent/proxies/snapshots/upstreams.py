"""Resolve an upstream to the endpoints that its proxy dials: central defaults, discovery chain, subsets, failover.

The built-in proxy only relays TCP, so its discovery chains are compiled without routers and splitters. The agent
performs failover for it, based on catalog health: the proxy gets the first target that has a healthy instance. If a
target is at another site (`sites.py`), the proxy gets all targets instead, and fails over by itself.

An upstream's config entries are written by the owner of the upstream service, not by the caller. An error in them must
therefore never prevent the caller's snapshot from being built.
"""

import dataclasses
from bisect import bisect_right
from collections.abc import Mapping
from itertools import accumulate
from typing import Any, NamedTuple

from msgspec.structs import replace

from rostra.acl.identity import BadIdentity, ServiceIdentity
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.definitions.proxy_kinds import EXEMPT, EXTENSIONS
from rostra.agent.proxies.snapshots.gateway_endpoints import gateway_of
from rostra.agent.proxies.snapshots.sites import EXPORTED_AS, IN_FAILOVER, Sites
from rostra.agent.proxies.snapshots.subsets import Subset
from rostra.agent.proxies.snapshots.switchover import watch_switchover
from rostra.agent.proxies.snapshots.watch_set import WatchSet
from rostra.agent.proxies.xds.traffic import CLOSED, Route, Switchover
from rostra.agent.views.prepared_query import Definitions, by_name
from rostra.connect_proxy.attempts import ATTEMPTS_EACH_MAX, ATTEMPTS_MAX
from rostra.connect_proxy.snapshot import (
    CONNECT_TIMEOUT_MS_MAX,
    DOCUMENT_BYTES_MAX,
    ENDPOINTS_MAX,
    NAME_CHARS_MAX,
    NO_HOST,
    SOCKET_MODE,
    URI_CHARS_MAX,
    Address,
    Balancing,
    Ejection,
    Endpoint,
    Priority,
    Upstream,
    port_server_name,
)
from rostra.mesh.authorizers import exempt_extensions
from rostra.mesh.chain import Options, compile_chain, protocol_of
from rostra.mesh.entries import GLOBAL, EntryKey, Find, key_of
from rostra.mesh.fields import Json
from rostra.mesh.kinds.extensions import extensions_in
from rostra.mesh.kinds.parts import can_be_service
from rostra.mesh.kinds.routing import CLOSE_STALE, HASHING
from rostra.mesh.merge import has_listener, merged
from rostra.mesh.proxy_config import UPSTREAM, relays_tcp, usable
from rostra.runtime.observability import log as _log
from rostra.server.state.discovery.health import ConnectInstances, ServiceInstances
from rostra.server.state.discovery.prepared_query import QueriesToRun, QueryRow
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import ConfigEntryRow, read_row
from rostra.server.state.federation.imported import ImportedChain, ImportedGateways, ImportedInstances
from rostra.server.state.federation.mesh_gateway import MeshGateways
from rostra.server.state.mesh.config_entry import ChainEntries, ConfigEntries
from rostra.server.state.mesh.gateway import GatewayInstances
from rostra.wire.conventions.mesh_rule import DEFAULT_RULE, MeshRule
from rostra.wire.errors import BadRequest
from rostra.wire.values.durations import MILLISECOND, parse_duration

_MODES = ("none", "local", "remote")
#: The part of a snapshot that the endpoints of other sites may take.
REMOTE_BYTES_MAX = DOCUMENT_BYTES_MAX // 2
#: The part that stale instances may take.
STALE_BYTES_MAX = DOCUMENT_BYTES_MAX // 8
#: An endpoint's size besides its address.
_ENDPOINT_BYTES = 48

_limited = _log.RateLimited(_log.get("agent.proxycfg"), 60.0)


class Source(NamedTuple):
    """The inputs of an upstream's discovery chain: the service, its config entries, and any named port or prepared
    query.

    As in Consul, config entries do not apply to a prepared query. If `is_query` is true and `query` is None, the
    prepared query that the upstream names does not exist.
    """

    service: str
    entries: dict[EntryKey, Json]
    port: str = ""
    is_query: bool = False
    query: QueryRow | None = None

    @property
    def is_relayed(self) -> bool:
        """True if the service's sidecars relay TCP, unless their registrations say otherwise."""
        general = self.entries.get(GLOBAL, {}).get("Config", {})
        return relays_tcp(general | {"protocol": protocol_of(self.service, self.entries.get)[0]})

    def chain(self, options: Options) -> Json:
        """Compile the upstream's discovery chain. Raises BadRequest.

        If the upstream has a prepared query or a named port, that is added to each target, so that `instances_of` can
        select the right instances.
        """
        chain = compile_chain(self.service, self.entries.get, options).chain
        gateway = {"Mode": options.mesh_gateway} if options.mesh_gateway else {}  # for the query's failover
        more: Json = {"Query": self.query, "MeshGateway": gateway} if self.is_query else {}
        more |= {EXPORTED_AS: self.service} if options.peer else {}
        more |= {"Port": self.port, "SNI": port_server_name(self.port)} if self.port else {}
        return chain | {"Targets": {key: one | more for key, one in chain["Targets"].items()}} if more else chain


def entries_in(rows: Mapping[Key, Row]) -> dict[EntryKey, Json]:
    """Decode the config entries in a query result, keyed by kind and name."""
    entries = (read_row(ConfigEntryRow, row).entry for row in rows.values())
    return {key_of(entry): entry for entry in entries}


def upstreams_of(proxy: Json) -> list[Json]:
    """Return the upstreams of `proxy`, except those that only carry settings from config entries and have no
    listener.
    """
    return [u for u in proxy.get("upstreams") or () if has_listener(u) or not u.get("centrally_configured")]


def is_query(upstream: Json) -> bool:
    return upstream.get("destination_type") == "prepared_query"


def variant_of(upstream: Json) -> str:
    """Return the suffix that marks an upstream to a prepared query, a peer or a named port, or "" for a plain one."""
    marks = {"peer": upstream.get("destination_peer"), "port": _port_of(upstream)}
    return "?query" * is_query(upstream) + "".join(f"?{name}={value}" for name, value in marks.items() if value)


def options_of(upstream: Json, here: Options) -> Options:
    """Return the options that select an upstream's site and mesh gateway mode."""
    return here._replace(
        datacenter=upstream.get("datacenter") or here.datacenter,
        mesh_gateway=mode if (mode := _value(upstream.get("mesh_gateway"), "mode")) in _MODES else "",
        peer=upstream.get("destination_peer") or "",
    )


def _chain_query(upstream: Json) -> ChainEntries | ImportedChain:
    name = upstream["destination_name"]
    peer = upstream.get("destination_peer")
    return ImportedChain(peer, name) if peer else ChainEntries(name)


def _port_of(upstream: Json) -> str:
    return str(upstream.get("destination_port", "")).lower()


def bind_of(upstream: Json) -> Address | None:
    """Return the local address of an upstream, or None if it is reached only by transparent proxying."""
    if path := upstream.get("local_bind_socket_path"):
        mode = upstream.get("local_bind_socket_mode")
        return Address(NO_HOST, 0, path, int(mode, 8) if mode else SOCKET_MODE)
    port = upstream.get("local_bind_port")
    return Address(upstream.get("local_bind_address") or "127.0.0.1", port) if port else None


def source_of(upstream: Json, watched: WatchSet) -> Source:
    """Return the inputs of an upstream's discovery chain. Call this within `watched.gather`."""
    name = upstream["destination_name"]
    port = _port_of(upstream)
    if not is_query(upstream):
        return Source(name, entries_in(watched.rows_if_any(_chain_query(upstream))), port)
    definitions = Definitions(watched.rows_if_any(QueriesToRun()), watched.index_if_any(QueriesToRun(), by_name))
    try:
        query = definitions.find(name)
    except BadRequest:  # the ID of a template
        query = None
    if query is None or not can_be_service(query.service):
        return Source(name if can_be_service(name) else "unknown", {}, port, True)
    return Source(query.service, {}, port, True, query)


def with_defaults(proxy: Json, watched: WatchSet) -> Json:
    """Return a registration's `proxy` merged with the central defaults. Call this within `watched.gather`."""
    chains = [_chain_query(upstream) for upstream in upstreams_of(proxy) if not is_query(upstream)]
    whole = [ConfigEntries(*GLOBAL), ConfigEntries("service-defaults", proxy["destination_service_name"])]
    entries: dict[EntryKey, Json] = {}
    imported: dict[tuple[str, str], Find] = {}
    queries: list[ChainEntries | ImportedChain | ConfigEntries] = [*chains, *whole]
    for query in queries:
        if isinstance(query, ImportedChain):
            imported[query.site, query.service] = entries_in(watched.rows_if_any(query)).get
        else:
            entries |= entries_in(watched.rows_if_any(query))
    own = "service-defaults", proxy["destination_service_name"].lower()
    extensions = extensions_in(entries.get(key, {}) for key in (GLOBAL, own))
    found = merged(proxy, entries.get, imported)
    if not extensions:
        return found
    exempt = exempt_extensions(own[1], entry_finder(watched))
    return found | {EXTENSIONS: tuple(one for one in extensions if one not in exempt), EXEMPT: exempt}


def entry_finder(watched: WatchSet) -> Find:
    """Return a function that watches a config entry and returns it. Call that within `watched.gather`."""
    return lambda key: entries_in(watched.rows_if_any(ConfigEntries(*key))).get(key)


def resolve(
    given: Json, watched: WatchSet, here: Options, sites: Sites, rule: MeshRule = DEFAULT_RULE
) -> Upstream | None:
    """Resolve an upstream to its snapshot entry, with its healthy endpoints. Call this within `watched.gather`.

    The argument `given` is the upstream's definition, with the central defaults already merged in. Return None if the
    upstream is not a valid mesh service, or has no local address to listen on.
    """
    name = given["destination_name"]
    config = given.get("config") or {}
    if config:  # decoded as for Envoy, but an invalid key in a block does not disable the others
        config = config | usable(UPSTREAM, config)
    options = options_of(given, here)._replace(
        protocol="tcp",
        connect_timeout_ns=whole_in(config, "connect_timeout_ms") * MILLISECOND,
    )
    try:
        chain, problems = sites.extended(source_of(given, watched).chain(options))
        node = chain["Nodes"][chain["StartNode"]]
        resolver = node["Resolver"]
        targets = [chain["Targets"][t] for t in (resolver["Target"], *resolver.get("Failover", {}).get("Targets", ()))]
        routes = node.get("SiteRoutes", ())
        served = rule.choose(lambda rule: [endpoints_of(route, watched, rule) for route in routes])
        local = [one for one in targets if one["Datacenter"] == here.datacenter]
        found = rule.choose(lambda rule: _until_served(local, watched, rule))
        target, instances = (local[len(found) - 1], found[-1]) if any(found) else (targets[0], ())
        identity = ServiceIdentity(here.trust_domain, here.datacenter, target["Service"]).uri
        priorities = tuple(_priority(route, endpoints, watched, rule) for route, endpoints in zip(routes, served))
        switchover = switchover_in(chain, watched, rule)
    except (BadIdentity, BadRequest) as error:
        _limited.warn("upstream is not a valid mesh service", key=name, upstream=name, error=str(error))
        return None
    if (bind := bind_of(given)) is None:
        return None
    return Upstream(
        name=(name + variant_of(given))[:NAME_CHARS_MAX],
        bind_address=bind.host,
        bind_port=bind.port,
        bind_path=bind.path,
        bind_mode=bind.mode,
        datacenter=options.datacenter,
        identity=identity if instances or not priorities else priorities[0].identity,
        endpoints=instances,
        connect_timeout_ms=_timeout_ms(parse_duration(resolver["ConnectTimeout"])),
        server_name=target["SNI"][:NAME_CHARS_MAX],
        balancing=_balancing(node["LoadBalancer"]) if "LoadBalancer" in node else None,
        ejection=_ejection(config["passive_health_check"]) if "passive_health_check" in config else None,
        connections_max=whole_in(config.get("limits"), "max_connections"),
        priorities=priorities,
        stale=switchover.listed if switchover else (),
        problem="; ".join(problems)[:URI_CHARS_MAX],
    )


def within_size_limit(resolved: list[Upstream]) -> list[Upstream]:
    """Cut the longest lists of endpoints at other sites, if all of them together exceed REMOTE_BYTES_MAX.

    A proxy refuses a snapshot that is too large, so another site could otherwise keep new intentions and certificates
    from reaching it. The lists of stale instances are cut likewise.
    """
    if count := sum(bool(upstream.stale) for upstream in resolved):
        resolved = [replace(one, stale=_fitting(one.stale, STALE_BYTES_MAX // count)) for one in resolved]
    remote = [one for upstream in resolved for one in upstream.priorities if one.site and one.endpoints]
    if sum(_size_bytes(endpoint) for one in remote for endpoint in one.endpoints) <= REMOTE_BYTES_MAX:
        return resolved

    def cut(priority: Priority) -> Priority:
        if not priority.site:
            return priority
        return replace(priority, endpoints=_fitting(priority.endpoints, REMOTE_BYTES_MAX // len(remote)))

    def limited(upstream: Upstream) -> Upstream:
        if (priorities := tuple(map(cut, upstream.priorities))) == upstream.priorities:
            return upstream
        problem = f"only some endpoints at other sites are used: all would exceed {REMOTE_BYTES_MAX >> 20} MiB"
        problem = "; ".join(filter(None, (problem, upstream.problem)))[:URI_CHARS_MAX]
        return replace(upstream, priorities=priorities, problem=problem)

    return [limited(upstream) for upstream in resolved]


def _fitting(endpoints: tuple[Endpoint, ...], bytes_max: int) -> tuple[Endpoint, ...]:
    return endpoints[: max(1, bisect_right(list(accumulate(map(_size_bytes, endpoints))), bytes_max))]


def _size_bytes(endpoint: Endpoint) -> int:
    return len(endpoint.address) + _ENDPOINT_BYTES


def switchover_in(chain: Json, watched: WatchSet, rule: MeshRule) -> Switchover | None:
    """Return the stale instances of a chain, or None if none of its resolvers has `CloseStaleConnections`."""
    found = []
    for node in chain["Nodes"].values():
        if CLOSE_STALE in node.get("Resolver", ()):
            routes = (one for one in routes_of(chain, node).values() if one.via != CLOSED)
            found.append(watch_switchover(watched, ((one.site, *_behind(one, watched, rule)) for one in routes)))
    return Switchover.merged(found)


def routes_of(chain: Json, node: Json) -> dict[str, Route]:
    """Return the routes of a resolver node in failover order, by their keys in `Outbound.endpoints`."""
    if "SiteRoutes" in node:
        return {route.id: route for route in node["SiteRoutes"]}
    keys = node["Resolver"]["Target"], *node["Resolver"].get("Failover", {}).get("Targets", ())
    return {key: Route(chain["Targets"][key], "", "", "", "", "", 0) for key in keys}


def _behind(route: Route, watched: WatchSet, rule: MeshRule) -> tuple[Query[object], Subset]:
    """Return the query for the instances at the end of a route, and the subset that filters its rows."""
    if not route.site:
        return instances_of(route.target, watched, rule)
    query = ImportedInstances(route.site, route.target["Service"], connect=True)
    return query, dataclasses.replace(_subset_of(route.target, rule), passes_gateways=True)


def endpoints_of(route: Route, watched: WatchSet, rule: MeshRule = DEFAULT_RULE) -> tuple[Endpoint, ...]:
    """Return the endpoints of a route. Mesh gateways count only while an instance behind them serves."""
    if route.via == CLOSED:
        return ()
    instances = watched.each(*_behind(route, watched, rule))[:ENDPOINTS_MAX]
    if not route.via:
        return instances
    healthy = (one for one in watched.each(ImportedGateways(route.site), gateway_of) if one.is_healthy)
    theirs = tuple(one.wan for one in healthy if route.via == "local" or not one.dials_out)
    ours = watched.each(MeshGateways(), gateway_of) if route.via == "local" else ()
    gateways = tuple(one.lan for one in ours if one.is_healthy) if route.via == "local" else theirs
    return gateways[:ENDPOINTS_MAX] if instances and theirs else ()


def _priority(route: Route, found: tuple[Endpoint, ...], watched: WatchSet, rule: MeshRule) -> Priority:
    name = route.server_name[:NAME_CHARS_MAX]
    timeout_ms = _timeout_ms(route.connect_timeout_ns)
    instances = max(1, len(watched.each(*_behind(route, watched, rule)))) if route.via and found else 0
    gateway_attempts = min(ATTEMPTS_MAX, ATTEMPTS_EACH_MAX * instances)
    return Priority(route.identity, name, found, timeout_ms, route.site[:NAME_CHARS_MAX], gateway_attempts)


def _timeout_ms(timeout_ns: int) -> int:
    return max(1, min(timeout_ns // MILLISECOND, CONNECT_TIMEOUT_MS_MAX))


def instances_of(
    target: Json, watched: WatchSet, rule: MeshRule = DEFAULT_RULE
) -> tuple[ConnectInstances | GatewayInstances, Subset]:
    """Return the query for the instances of a chain's target, and the subset that filters its rows.

    If the service has no instance in the mesh, return the query for its terminating gateways instead. Their rows are
    not filtered, because a gateway applies the service's subsets itself. For failover, gateways do not count if the
    catalog has instances of the service, and none in the target serves. Without any instance they do, because the
    service may have a `Destination`, or the token may not read its nodes.
    """
    own = ConnectInstances(target["Service"])
    outside = GatewayInstances(target["Service"])
    if "Query" not in target and "Port" not in target and watched.is_empty(own) and watched.rows_if_any(outside):
        behind = ServiceInstances(target["Service"])
        if IN_FAILOVER not in target or watched.is_empty(behind) or watched.each(behind, _subset_of(target, rule)):
            return outside, Subset(only_passing="OnlyPassing" in target["Subset"], rule=rule)
    return own, _subset_of(target, rule)


def _subset_of(target: Json, rule: MeshRule) -> Subset:
    port = target.get("Port", "")
    if "Query" in target:
        return Subset.of_query(target["Query"], port, rule)
    subset = Subset.of(target["Subset"], rule) if "ServiceSubset" in target else Subset(rule=rule)
    return dataclasses.replace(subset, port=port)


def whole_in(config: object, key: str, default: int = 0, most: int = 2**32 - 1) -> int:
    """Read a non-negative integer from an unvalidated config map. `most` is the upper limit of the result.

    Return `default` if the value is missing or invalid.
    """
    value = _value(config, key)
    return int(min(value, most)) if type(value) in (int, float) and value >= 0 else default


def _value(config: object, key: str) -> Any:
    return config.get(key) if isinstance(config, dict) else None


def _until_served(targets: list[Json], watched: WatchSet, rule: MeshRule) -> list[tuple[Endpoint, ...]]:
    """Return the instances of each target, up to the first that has any. Later targets need no watch."""
    found = []
    for target in targets:
        found.append(watched.each(*instances_of(target, watched, rule))[:ENDPOINTS_MAX])
        if found[-1]:
            break
    return found


def _balancing(given: Json) -> Balancing:
    policy = given.get("Policy", "least_request")
    if policy in HASHING:  # a TCP connection has only its source IP to hash
        policy = "source_hash" if any("SourceIP" in one for one in given.get("HashPolicies", ())) else "random"
    return Balancing(policy, given.get("LeastRequestConfig", {}).get("ChoiceCount", 2))


def _ejection(given: object) -> Ejection:
    usual = Ejection()
    time = _value(given, "base_ejection_time")
    try:
        ns = parse_duration(time) if isinstance(time, str) else whole_in(given, "base_ejection_time", most=2**63)
    except ValueError:
        ns = 0
    return Ejection(
        failures=whole_in(given, "max_failures") or usual.failures,
        chance_percent=whole_in(given, "enforcing_consecutive_5xx", usual.chance_percent, 100),
        share_percent_max=whole_in(given, "max_ejection_percent", usual.share_percent_max, 100),
        first_ms=max(ns, 0) // MILLISECOND or usual.first_ms,
    )
