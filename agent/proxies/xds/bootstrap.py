"""Build Envoy's bootstrap configuration: its node, the address of its agent, and its stats tags.

The tags have Consul's names, so that dashboards made for Consul work.
"""

from collections.abc import Iterator
from typing import NamedTuple
from urllib.parse import urlsplit

from rostra.agent.proxies.xds import defaults, tls
from rostra.agent.proxies.xds.runtime_flags import RESET_FLAGS, RUNTIME_FLAGS
from rostra.agent.proxies.xds.shapes import BY_ADS, LISTENERS, Compiled, address, duration, extension, some
from rostra.agent.proxies.xds.upstreams import repeats, routes
from rostra.mesh.fields import Json
from rostra.mesh.proxy_config import PAGE
from rostra.wire.values.address import is_address

_STATS = {"exclusion_list": {"patterns": [{"contains": part} for part in repeats.STATS]}}
#: A node metadata key of every Envoy that the agent runs. Only 0.7.0 reads it, after a rollback.
SHARES_PORTS = "rostra_shares_ports"
#: A node metadata key: the Envoy is no ingress or API gateway, and does not limit cancelled streams.
MESH_ONLY = "rostra_mesh_only"
#: A node metadata key: the Envoy has `RUNTIME_FLAGS`. One that lacks it is reported as outdated.
DELIVERS_BYTES = "rostra_delivers_bytes"
#: Node metadata keys: the capacity of an Envoy that the agent runs.
CONNECTIONS_MAX = "rostra_connections_max"
MEMORY_BYTES = "rostra_memory_bytes"
_LABEL = r"[^.~]+"
#: The parts of a cluster name, in order. Each stats tag extracts one part from the stat name.
_OF_CLUSTER = {
    "custom_hash": "(?:<[^.]+>~)?",
    "service_subset": rf"(?:<{_LABEL}>\.)?",
    "service": rf"<{_LABEL}>\.",
    "namespace": r"<default>\.",
    "datacenter": rf"<{_LABEL}>\.",
    "routing_type": r"<internal>\.",
    "trust_domain": rf"<{_LABEL}>\.consul\.",
}
_OF_UPSTREAM = dict.fromkeys(("service", "namespace", "partition", "datacenter"), rf"<{_LABEL}>\.")


class Start(NamedTuple):
    """The inputs of Envoy's bootstrap configuration. Addresses are `host:port` or `unix://PATH`.

    `service` is "" for an Envoy that several sidecars share.
    """

    proxy_id: str
    service: str
    datacenter: str
    agent: str
    admin: str
    config: Json = {}
    token: str = ""
    agent_roots: str = ""  # PEM; if set, Envoy connects to the agent over TLS
    agent_name: str = ""  # the name in the agent's certificate
    ready: str = ""
    scrape_path: str = "/metrics"
    features: tuple[str, ...] = RESET_FLAGS  # those of `RUNTIME_FLAGS` that this Envoy binary has
    shares_ports: bool = False
    files_max: int = 0  # the limits of the process, or 0 if they are unknown
    memory_bytes: int = 0
    is_mesh_only: bool = False


def bootstrap(start: Start) -> Json:
    """Return the bootstrap configuration, which contains the token. Raises ValueError for an invalid address."""
    config = start.config
    agent = _cluster("local_agent", start.agent) | defaults.pool("http2", {})
    agent |= tls.to_outside({"inline_string": start.agent_roots}, start.agent_name) if start.agent_roots else {}
    again = {"retry_back_off": {"base_interval": "0.100s", "max_interval": "1s"}}
    service: Json = {"envoy_grpc": {"cluster_name": "local_agent", "retry_policy": again}}
    service |= some(initial_metadata=start.token and [{"key": "x-consul-token", "value": start.token}])
    # No fetch timeout: a hot restart successor must not take over without listeners while the agent is down.
    patient = BY_ADS | {"initial_fetch_timeout": "0s"}
    ads = {"api_type": "DELTA_GRPC", "transport_api_version": "V3", "set_node_on_first_message_only": True}
    pages = _pages(config, start.scrape_path, start.ready)
    sinks = [*_sinks(config), *config.get("envoy_extra_stats_sinks_json", ())]
    static = [agent, _cluster("self_admin", start.admin)]
    runtime = {"re2.max_program_size.error_level": 1 << 20} | {flag: RUNTIME_FLAGS[flag] for flag in start.features}
    flush = "envoy_stats_flush_interval" in config and duration(config["envoy_stats_flush_interval"])
    metadata: Json = {"namespace": "default", DELIVERS_BYTES: True} | some(**{SHARES_PORTS: start.shares_ports})
    if start.is_mesh_only:
        runtime |= defaults.NO_PREMATURE_RESET_LIMIT
        metadata[MESH_ONLY] = True
    adjustable = []
    if start.files_max:  # for `agent/proxies/envoy/monitoring/limit_stats.py`
        metadata |= {CONNECTIONS_MAX: defaults.connections_max(start.files_max), MEMORY_BYTES: start.memory_bytes}
        adjustable = [{"name": "admin", "admin_layer": {}}]
    return some(
        admin={"address": _address(start.admin), "ignore_global_conn_limit": True},
        node={"id": start.proxy_id, "cluster": start.service or "rostra", "metadata": metadata},
        layered_runtime={"layers": [{"name": "base", "static_layer": runtime}, *adjustable]},
        static_resources=some(
            clusters=[*static, *config.get("envoy_extra_static_clusters_json", ())],
            listeners=[*pages, *config.get("envoy_extra_static_listeners_json", ())],
        ),
        dynamic_resources={
            "lds_config": patient,
            "cds_config": patient,
            "ads_config": ads | {"grpc_services": [service]},
        },
        stats_config=config.get("envoy_stats_config_json", ({"stats_tags": _tags(start), "stats_matcher": _STATS},))[0],
        overload_manager=defaults.overload_manager(start.files_max, start.memory_bytes),
        stats_sinks=sinks,
        stats_flush_interval=flush,
        stats_flush_on_admin=not sinks and not flush,
        tracing=config.get("envoy_tracing_json", (None,))[0],
    )


def add_pages(compiled: Compiled, config: Json) -> None:
    """Add the listeners that serve the stats of an Envoy that the agent runs.

    These listeners are sent by xDS, because a bootstrap listener whose port is in use would keep Envoy from starting.
    Their names have no per-proxy prefix, because all proxies of one Envoy share them. The Prometheus listener is
    omitted: the agent serves that address itself.
    """
    pages = _pages(config | {PAGE: ""})
    compiled.resources |= {(LISTENERS, page["name"]): page | {"enable_reuse_port": False} for page in pages}


def _address(text: str) -> Json:
    if text.startswith("unix://"):
        return {"pipe": {"path": text.removeprefix("unix://")}}
    url = urlsplit(text if "://" in text else f"//{text}")
    if url.port is None:
        raise ValueError(f'"{text}" is neither host:port nor unix://PATH')
    return address(url.hostname or "0.0.0.0", url.port)


def _cluster(name: str, at: str) -> Json:
    where = _address(at)
    is_static = "pipe" in where or is_address(where["socket_address"]["address"])
    only = {"cluster_name": name, "endpoints": [{"lb_endpoints": [{"endpoint": {"address": where}}]}]}
    return {
        "name": name,
        "type": "STATIC" if is_static else "LOGICAL_DNS",  # which tries all addresses of the name
        **some(dns_lookup_family=not is_static and "ALL"),
        "connect_timeout": "5s",
        "load_assignment": only,
    }


def _pages(config: Json, scrape_path: str = "/metrics", ready: str = "") -> Iterator[Json]:
    """Yield the configured listeners that each expose a single page of Envoy's admin API."""
    for name, at, path, page in (
        (
            "envoy_prometheus_metrics",
            config.get(PAGE),
            scrape_path,
            "/stats/prometheus",
        ),
        ("envoy_metrics", config.get("envoy_stats_bind_addr"), "/stats", "/stats"),
        ("envoy_ready", ready, "/ready", "/ready"),
    ):
        route = {"match": {"path": path}, "route": {"cluster": "self_admin", "prefix_rewrite": page}}
        only = extension(
            "filters.network.http_connection_manager.v3.HttpConnectionManager",
            stat_prefix=name,
            route_config={"virtual_hosts": [routes.host("self_admin", [route])]},
            http_filters=[extension("filters.http.router.v3.Router")],
        )
        if at:
            yield {"name": f"{name}_listener", "address": _address(at), "filter_chains": [{"filters": [only]}]}


def _sinks(config: Json) -> Iterator[Json]:
    for key, name, message in (("statsd", "statsd", "StatsdSink"), ("dogstatsd", "dog_statsd", "DogStatsdSink")):
        if url := config.get(f"envoy_{key}_url"):
            sink = {"@type": f"type.googleapis.com/envoy.config.metrics.v3.{message}", "address": _address(url)}
            yield {"name": f"envoy.stat_sinks.{name}", "typed_config": sink}


def _tags(start: Start) -> list[Json]:
    found = {f"consul.destination.{name}": rf"^cluster\.({_taking(_OF_CLUSTER, name)})" for name in _OF_CLUSTER}
    parts = [_taking({"": part}, "none") for part in _OF_CLUSTER.values()]
    for name, end in (("target", 5), ("full_target", 7)):
        taken = "".join(parts[:end]).removesuffix(r"\.").removesuffix(r"\.consul")
        found[f"consul.destination.{name}"] = rf"^cluster\.(({taken}){''.join(parts).removeprefix(taken)})"
    for name in _OF_UPSTREAM:
        found[f"consul.upstream.{name}"] = rf"^(?:tcp|http)\.upstream\.({_taking(_OF_UPSTREAM, name)})"
    fixed = {"consul.source.namespace": "default", "consul.source.datacenter": start.datacenter}
    for name in ("local_cluster", "consul.source.service"):
        (fixed if start.service else found)[name] = start.service or r"\.(source~([^.]+)\.)"
    for name, _, value in (tag.partition("=") for tag in start.config.get("envoy_stats_tags", ())):
        fixed[name.lower()] = value or "1"
    tags = [{"tag_name": name, "regex": pattern} for name, pattern in found.items() if name not in fixed]
    return tags + [{"tag_name": name, "fixed_value": value} for name, value in fixed.items() if name]


def _taking(parts: dict[str, str], wanted: str) -> str:
    """Join the patterns in `parts` into one regular expression, which captures only the part named `wanted`."""
    return "".join(
        part.replace("<", "(" * (name == wanted)).replace(">", ")" * (name == wanted)) for name, part in parts.items()
    )
