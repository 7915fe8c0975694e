"""From an upstream to the endpoints that its proxy dials: central defaults, the chain, subsets, failover.

The built-in proxy relays TCP, so its chains are compiled without routers and splitters. The agent fails over, by the
health in the catalog: the proxy gets the first target that has an instance. Entries of an upstream are written by its
owner, so nothing in them may keep a snapshot from being made.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, NamedTuple

import orjson

from rostra.acl.identity import BadIdentity, ServiceIdentity
from rostra.agent.cluster.servers_port import Key, Row
from rostra.agent.http.shapes import INSTANCE_FIELDS, instance_json
from rostra.agent.mesh.watched import Watched
from rostra.connect_proxy.snapshot import (
    CONNECT_TIMEOUT_MS_MAX,
    ENDPOINTS_MAX,
    NAME_CHARS_MAX,
    WEIGHT_MAX,
    Balancing,
    Ejection,
    Endpoint,
    SnapshotError,
    Upstream,
    write,
)
from rostra.mesh.chain import Options, compile_chain
from rostra.mesh.entries import GLOBAL, EntryKey, key_of
from rostra.mesh.fields import Json
from rostra.mesh.kinds.routing import HASHING
from rostra.mesh.merge import has_listener, merged
from rostra.runtime import log as _log
from rostra.runtime.filter import compiled
from rostra.server.state.config_entry import ChainEntries, ConfigEntries
from rostra.server.state.gateway import GatewayInstances
from rostra.server.state.health import ConnectInstances
from rostra.server.state.rows import CheckRow, ConfigEntryRow, NodeRow, ServiceRow, read_row
from rostra.wire.durations import MILLISECOND, parse_duration
from rostra.wire.errors import BadRequest

# By position: a thousand instances have thousands of rows.
_STATUS = CheckRow._fields.index("status")
_PORT = ServiceRow._fields.index("port")
_WEIGHT = ServiceRow._fields.index("weight_passing")
_WARNING_WEIGHT = ServiceRow._fields.index("weight_warning")
_SERVICE_ADDRESS = ServiceRow._fields.index("address")
_NODE_ADDRESS = NodeRow._fields.index("address")

_limited = _log.RateLimited(_log.get("agent.proxycfg"), 60.0)


class Instance(NamedTuple):
    """An endpoint, and its JSON: there are many, and after a change most of them are as they were."""

    endpoint: Endpoint
    encoded: orjson.Fragment


@dataclass(frozen=True, slots=True)
class Subset:
    """Makes an instance of each row that belongs to it."""

    filter: str = ""
    only_passing: bool = True

    @classmethod
    def of(cls, given: Json) -> Subset:
        """One of a resolver's `Subsets`."""
        return cls(given.get("Filter", ""), "OnlyPassing" in given)

    def __call__(self, row: Row) -> Instance | None:
        found = endpoint_of(row, self.only_passing)
        return Instance(found, orjson.Fragment(orjson.dumps(write(found)))) if found and self.selects(row) else None

    def selects(self, row: Row) -> bool:
        try:
            return not self.filter or compiled(self.filter, INSTANCE_FIELDS)(instance_json(row))
        except Exception as error:  # a hostile agent can register a row of any shape
            _limited.warn("the filter of a subset selects nothing", key="filter", filter=self.filter, why=repr(error))
            return False


def endpoint_of(row: Row, only_passing: bool = True) -> Endpoint | None:
    """Where an instance of an upstream listens; None while its checks speak against it."""
    node, service, checks = row
    weight = service[_WEIGHT]
    for check in checks:
        if check[_STATUS] != "passing":
            if only_passing or check[_STATUS] != "warning":
                return None
            weight = service[_WARNING_WEIGHT]
    try:
        return Endpoint(service[_SERVICE_ADDRESS] or node[_NODE_ADDRESS], service[_PORT], min(weight, WEIGHT_MAX))
    except SnapshotError:
        return None  # nobody could dial it


def entries_in(rows: Mapping[Key, Row]) -> dict[EntryKey, Json]:
    """Those of an answer."""
    entries = (read_row(ConfigEntryRow, row).entry for row in rows.values())
    return {key_of(entry): entry for entry in entries}


def upstreams_of(proxy: Json) -> list[Json]:
    """The upstreams that name a service; prepared queries cannot be followed yet."""
    given = [u for u in proxy.get("upstreams") or () if has_listener(u) or not u.get("centrally_configured")]
    return [u for u in given if u.get("destination_type", "service") == "service"]


def with_defaults(proxy: Json, watched: Watched) -> Json:
    """The `proxy` of a registration, merged with the entries. For functions that `watched.gather` calls."""
    chains = [ChainEntries(upstream["destination_name"]) for upstream in upstreams_of(proxy)]
    whole = [ConfigEntries(*GLOBAL), ConfigEntries("service-defaults", proxy["destination_service_name"])]
    entries: dict[EntryKey, Json] = {}
    for query in (*chains, *whole):
        entries |= entries_in(watched.rows_if_any(query))
    return merged(proxy, entries.get)


def resolve(given: Json, watched: Watched, here: Options) -> tuple[Upstream, tuple[Instance, ...]] | None:
    """One merged upstream as its proxy gets it; None where it cannot be dialled. For what `watched.gather` calls."""
    name, config = given["destination_name"], given.get("config") or {}
    options = here._replace(
        datacenter=given.get("datacenter") or here.datacenter,
        protocol="tcp",
        connect_timeout_ns=whole_in(config, "connect_timeout_ms") * MILLISECOND,
    )
    try:
        chain = compile_chain(name, entries_in(watched.rows_if_any(ChainEntries(name))).get, options).chain
        node = chain["Nodes"][chain["StartNode"]]
        resolver = node["Resolver"]
        targets = [chain["Targets"][t] for t in (resolver["Target"], *resolver.get("Failover", {}).get("Targets", ()))]
        healthy = ((t, found) for t in targets if t["Datacenter"] == here.datacenter if (found := _of(t, watched)))
        target, instances = next(healthy, (targets[0], ()))
        identity = ServiceIdentity(here.trust_domain, target["Datacenter"], target["Service"]).uri
    except (BadIdentity, BadRequest) as error:
        _limited.warn("an upstream cannot be a service of the mesh", key=name, upstream=name, error=str(error))
        return None
    timeout_ms = parse_duration(resolver["ConnectTimeout"]) // MILLISECOND
    upstream = Upstream(
        name=name,
        bind_address=given.get("local_bind_address") or "127.0.0.1",
        bind_port=given["local_bind_port"],
        datacenter=options.datacenter,
        identity=identity,
        endpoints=tuple(instance.endpoint for instance in instances),
        connect_timeout_ms=max(1, min(timeout_ms, CONNECT_TIMEOUT_MS_MAX)),
        server_name=target["SNI"][:NAME_CHARS_MAX],
        balancing=_balancing(node["LoadBalancer"]) if "LoadBalancer" in node else None,
        ejection=_ejection(config["passive_health_check"]) if "passive_health_check" in config else None,
        connections_max=whole_in(config.get("limits"), "max_connections"),
    )
    return upstream, instances


def instances_of(target: Json, watched: Watched) -> tuple[Any, Subset]:
    """The query for a target of a chain, and which of its rows count.

    Terminating gateways stand for a service of which the mesh has no instance. They apply its subsets themselves.
    """
    own, outside = ConnectInstances(target["Service"]), GatewayInstances(target["Service"])
    if watched.is_empty(own) and watched.rows_if_any(outside):
        return outside, Subset()
    return own, Subset.of(target["Subset"]) if "ServiceSubset" in target else Subset()


def whole_in(config: Any, key: str, default: int = 0, most: int = 2**32 - 1) -> int:
    """A number of an opaque configuration, in which anything may stand."""
    value = _value(config, key)
    return int(min(value, most)) if type(value) in (int, float) and value >= 0 else default


def _value(config: Any, key: str) -> Any:
    return config.get(key) if isinstance(config, dict) else None


def _of(target: Json, watched: Watched) -> tuple[Instance, ...]:
    return watched.each(*instances_of(target, watched))[:ENDPOINTS_MAX]


def _balancing(given: Json) -> Balancing:
    policy = given.get("Policy", "least_request")
    if policy in HASHING:  # a connection has nothing else that could be hashed
        policy = "source_hash" if any("SourceIP" in one for one in given.get("HashPolicies", ())) else "random"
    return Balancing(policy, given.get("LeastRequestConfig", {}).get("ChoiceCount", 2))


def _ejection(given: Any) -> Ejection:
    usual, time = Ejection(), _value(given, "base_ejection_time")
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
