"""Compile config entries for each kind of proxy, and give the resources to a real Envoy in its bootstrap file."""

import json
import re
import subprocess
from collections.abc import Mapping
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from rostra.agent.proxies.snapshots.destinations import endpoints_by_subset, upstreams_by_address
from rostra.agent.proxies.snapshots.sites import Sites
from rostra.agent.proxies.xds import protos
from rostra.agent.proxies.xds.bootstrap import Start, bootstrap
from rostra.agent.proxies.xds.program import find_envoy
from rostra.agent.proxies.xds.resources import Compiler
from rostra.agent.proxies.xds.shapes import CLUSTERS, ENDPOINTS, EXTENSIONS, LISTENERS, ROUTES, SECRETS, Compiled
from rostra.agent.proxies.xds.traffic import Inbound, Linked, Outbound, Setting, Traffic
from rostra.connect_proxy.snapshot import Address, Endpoint, Leaf, ProxySnapshot
from rostra.mesh import gateways, proxy_config
from rostra.mesh.chain import Options, compile_chain, protocol_of
from rostra.mesh.entries import EntryKey
from rostra.mesh.fields import Json
from rostra.mesh.kinds.intentions import intentions_of
from rostra.mesh.kinds.parts import LIMITS, can_be_service
from rostra.mesh.kinds.telemetry import policy_of
from rostra.mesh.merge import merged
from tests.support.site_certs import OURS

Entries = Mapping[EntryKey, Json]
SIDECAR = "connect-proxy"
#: The service of each kind of proxy. The sidecar's is the one that has intentions.
PROXIES = {SIDECAR: "", gateways.API: "edge", gateways.INGRESS: "ingress", gateways.TERMINATING: "exit"}
HOSTS = {kind: f"127.0.{i}.1" for i, kind in enumerate(PROXIES)}
CA = OURS
_PAIR = CA.leaf("api")
LEAF = Leaf(_PAIR.cert_pem, _PAIR.key_pem)
_UNLINKED: Any = SimpleNamespace(rows_if_any=lambda query: {})
_INSTANCES = ((Endpoint("127.0.0.1", 1), Endpoint("127.0.0.1", 2)),)


def compiled_for(kind: str, entries: Entries, port: int = 21000, upstream_port: int = 21001) -> Compiled:
    """Compile a proxy of `PROXIES`. The sidecar is transparent, and its first upstream is its own service."""
    of_sidecar = next(one["Name"] for one in entries.values() if one["Kind"] == "service-intentions")
    service = PROXIES[kind] or of_sidecar
    host = HOSTS[kind]
    at = Address(host, port)
    names = (service, "db") if kind == SIDECAR else ()
    proxy = {"destination_service_name": service, "upstreams": [{"destination_name": name} for name in names]}
    proxy = merged(proxy, entries.get)
    own = _inbound(service, entries)._replace(config=_without_hatches(proxy_config.PROXY, proxy))
    telemetry = policy_of(service, lambda key: entries.get(key, {}))
    setting = Setting(records="/dev/null", flow_log="/dev/null")
    traffic = Traffic(kind, own, binds=(at,), telemetry=telemetry, setting=setting)
    if kind == SIDECAR:
        upstreams = [_outbound(one, entries) for one in proxy["upstreams"]]
        upstreams[0] = upstreams[0]._replace(bind=Address(host, upstream_port))
        upstreams[1] = upstreams[1]._replace(virtual="240.0.0.1")
        destinations = {one["Name"]: one["Destination"] for one in entries.values() if "Destination" in one}
        upstreams += [_outbound(one, entries) for one in upstreams_by_address((), destinations, lambda _: None)]
        exposed = [one for one in proxy.get("expose", {}).get("paths", ()) if {"listener_port", "path"} <= {*one}]
        traffic = traffic._replace(
            outbound=tuple(upstreams), redirected=(Address("127.0.9.1", upstream_port),), exposed=tuple(exposed)
        )
    elif kind == gateways.TERMINATING:
        links = [one for one in own.entry(kind).get("Services", ()) if can_be_service(one["Name"])]
        traffic = traffic._replace(linked=tuple(_linked(one, entries) for one in links))
    else:
        traffic = traffic._replace(outbound=tuple(_behind(own.entry(kind), entries)))
    snapshot = ProxySnapshot(service, service, CA.trust_domain, "dc1", LEAF, (CA.cert_pem,), at, at)
    return Compiler(f"{kind}~").compile(snapshot, traffic)


def static_config(proxies: list[Compiled], entries: Entries) -> Json:
    """Return a bootstrap configuration with the resources of these proxies. Raises ValueError like `protos.encode`."""
    resources = {key: body for one in proxies for key, body in one.resources.items()}
    for (kind, _), body in resources.items():
        protos.encode(kind, body)
    general = merged({}, entries.get)
    start = Start("api", "api", "dc1", "127.0.0.1:1", "127.0.0.1:0", _without_hatches(proxy_config.PROXY, general))
    config = bootstrap(start)
    del config["dynamic_resources"]
    for kind in (SECRETS, CLUSTERS, LISTENERS):
        found = [_inlined(body, resources) for key, body in resources.items() if key[0] == kind]
        config["static_resources"][kind] = [*config["static_resources"].get(kind, ()), *found]
    servers = re.findall(
        r'"GRPC", "grpc_services": \[\{"envoy_grpc": \{"cluster_name": (".+?")\}\}', json.dumps(config)
    )
    clusters = config["static_resources"]["clusters"]  # the operator defines the SDS servers that entries name
    clusters += [clusters[0] | {"name": json.loads(name)} for name in sorted({*servers})]
    return config


def rejection(config: Json, directory: Path) -> str:
    """Return why Envoy rejects a bootstrap configuration, or ""."""
    file = directory / "envoy.json"
    file.write_text(json.dumps(config))
    words = [find_envoy(), "--mode", "validate", "-l", "critical", "-c", file]
    done = subprocess.run(words, capture_output=True, timeout=120, check=False)
    return f"status {done.returncode}: {done.stderr[-1000:].decode(errors='replace')}" if done.returncode else ""


def _without_hatches(table: Any, holder: Json) -> Json:
    config = proxy_config.usable(table, holder.get("config"))
    return {key: value for key, value in config.items() if not proxy_config.is_escape_hatch(key)}


def _inbound(service: str, entries: Entries) -> Inbound:
    entry = entries.get(("service-intentions", service.lower()))
    intentions = tuple(intentions_of(entry)) if entry else ()
    return Inbound(service, {"protocol": protocol_of(service, entries.get)[0]}, intentions, entries)


def _outbound(upstream: Json, entries: Entries) -> Outbound:
    config = _without_hatches(proxy_config.UPSTREAM, upstream)
    options = Options("dc1", CA.trust_domain, protocol=config.get("protocol", ""))
    chain = compile_chain(upstream["destination_name"], entries.get, options).chain
    chain, _ = Sites(_UNLINKED, options, "caller").extended(chain)
    return Outbound(chain, config, dict.fromkeys(chain["Targets"], _INSTANCES), dialed=upstream.get("dialed"))


def _behind(gateway: Json, entries: Entries) -> list[Outbound]:
    routes = [route for key, route in sorted(entries.items()) if key[0] in gateways.ROUTES]
    found = []
    for name, one in {one["Name"].lower(): one for _, one in gateways.behind(gateway, routes)}.items():
        given = gateway.get("Defaults", {}) | one.get("Limits", one)
        limits = {field.name: given[field.name] for field in LIMITS if field.name in given}
        config = {"limits": limits or None, "passive_health_check": given.get("PassiveHealthCheck")}
        if can_be_service(name):
            found.append(_outbound({"destination_name": one["Name"], "config": config}, entries))
    return found


def _linked(link: Json, entries: Entries) -> Linked:
    inbound = _inbound(link["Name"], entries)
    destination = inbound.entry("service-defaults").get("Destination")
    subsets = ("", *inbound.entry("service-resolver").get("Subsets", ()))
    return Linked(
        inbound, LEAF, link, endpoints_by_subset(destination) if destination else dict.fromkeys(subsets, _INSTANCES)
    )


def _inlined(value: Any, resources: Json) -> Any:
    """Replace each reference to a resource that would come by ADS with that resource."""
    if isinstance(value, list | tuple):
        return [_inlined(one, resources) for one in value]
    if not isinstance(value, dict):
        return value
    found = dict(value)
    if "ads" in found.get("sds_config", ()):
        del found["sds_config"]
    if rds := found.pop("rds", None):
        found["route_config"] = resources[ROUTES, rds["route_config_name"]] | {"validate_clusters": False}
    if found.pop("config_discovery", None):
        found["typed_config"] = resources[EXTENSIONS, found["name"]]["typed_config"]
    if found.pop("eds_cluster_config", None):
        found |= {"type": "STATIC", "load_assignment": resources[ENDPOINTS, found["name"]]}
    return {key: _inlined(one, resources) for key, one in found.items()}
