"""Finds the reasons why this agent cannot stand in for the host's Consul agent."""

from __future__ import annotations

import orjson

from rostra.agent.context import Agent
from rostra.agent.definitions.definition import SIDECAR_SUFFIX
from rostra.agent.front.consul import ConsulAgent
from rostra.agent.proxycfg.upstreams import upstreams_of
from rostra.agent.settings.table import Config
from rostra.mesh.fields import Json
from rostra.server.state.ca import Roots
from rostra.server.state.rows import RootRow, read_row
from rostra.wire.errors import Conflict, NotFound
from rostra.wire.front import Port, is_consul, listeners_of

DIFFERENT_ROOTS = "the clusters have different mesh roots: run `rostra migrate share-root` first"


async def obstacles(agent: Agent, consul: ConsulAgent, ports: list[Port]) -> list[str]:
    """Without `ports`, return only what prevents following Consul's services. Raises RostraError."""
    about = await consul.read("/v1/agent/self")
    settings = about.get("DebugConfig") or {}
    config = agent.config
    if not is_consul(settings):
        return [f"{consul.address} is not Consul's agent: correct -from"]
    equal = {
        "node_name": (settings["NodeName"], config.node_name),
        "datacenter": (settings["Datacenter"], config.datacenter),
        "advertise_addr": (settings["AdvertiseAddrLAN"], config.advertise_addr or config.bind_addr),
        "acl.enabled": (settings["ACLsEnabled"], config.acl_enabled),
    }
    found = [
        f"set {name} to {orjson.dumps(of_consul).decode()}, as in Consul's agent"
        for name, (of_consul, own) in equal.items()
        if of_consul != own
    ]
    return found + (_of_ports(settings, config, ports) + _uncopied(about, config) if ports else [])


async def check_sidecar(agent: Agent, consul: ConsulAgent, service_id: str) -> None:
    """Raise Conflict if calls would fail once Rostra's proxy serves this service."""
    sidecar = agent.local.services.get(service_id + SIDECAR_SUFFIX)
    if sidecar is None:
        raise NotFound(f"this agent has no sidecar of {service_id!r}: see `rostra migrate host`")
    for upstream in upstreams_of(sidecar.row.proxy or {}):
        site = upstream.get("destination_peer") or upstream.get("datacenter")
        if site and site != agent.datacenter and site not in agent.datacenters.names():
            raise Conflict(
                f"{service_id} calls {upstream['destination_name']} at {site}, which Rostra's proxy cannot reach"
                " through Consul's gateways: keep Consul's proxy until Rostra is linked to that site"
            )
    if not await has_shared_root(agent, consul):
        raise Conflict(DIFFERENT_ROOTS)


async def has_shared_root(agent: Agent, consul: ConsulAgent) -> bool:
    """Return whether Rostra trusts Consul's active mesh root. Raises RostraError."""
    of_consul = await consul.read("/v1/agent/connect/ca/roots")
    roots = (await agent.results.fetch(Roots())).rows
    own = {read_row(RootRow, row).cert_pem.strip() for key, row in roots.items() if key}
    return any(root["Active"] and root["RootCert"].strip() in own for root in of_consul["Roots"] or ())


def _uncopied(about: Json, config: Config) -> list[str]:
    """Name the settings that `attach -out` copies, and whose absence clients would notice at once."""
    settings = about["DebugConfig"]
    is_missing = {
        "node_meta": {name for name in about.get("Meta") or () if not name.startswith("consul-")} - {*config.node_meta},
        "http_config.allow_write_http_from": settings["AllowWriteHTTPFrom"] and not config.allow_write_http_from,
        "http_config.block_endpoints": set(settings["HTTPBlockEndpoints"]) - set(config.http_block_endpoints),
        "dns_config.only_passing": settings["DNSOnlyPassing"] != config.dns_only_passing,
        "dns_config.service_ttl": settings["DNSServiceTTL"] and not config.dns_service_ttl_s,
        "recursors": settings["DNSRecursors"] and not config.recursors,
        "domain": settings["DNSDomain"].strip(".").lower() != config.domain.strip(".").lower(),
        "alt_domain": settings.get("DNSAltDomain") and not config.alt_domain,
    }
    names = ", ".join(name for name, missing in is_missing.items() if missing)
    return [f"this agent lacks Consul's {names}: run `rostra migrate attach` with -out"] if names else []


def _of_ports(settings: Json, config: Config, ports: list[Port]) -> list[str]:
    has_https = bool(settings["HTTPSAddrs"])
    has_dns = bool(settings["DNSAddrs"])
    of_https = (settings.get("TLS") or {}).get("HTTPS") or settings
    verifies = of_https.get("VerifyIncoming") or of_https.get("VerifyIncomingHTTPS")
    is_missing = {
        "cert_file and key_file": has_https and not config.https_cert_file,
        "verify_incoming": has_https and verifies and not config.https_verify,
    }
    found = [f"set {name} as in Consul's agent" for name, missing in is_missing.items() if missing]
    if has_dns and config.dns_port < 0:
        found.append("this agent must answer DNS in Consul's place: set ports.dns to a free port")
    found += [
        f"Consul listens on {address}, which cannot be redirected: move its clients to TCP, and remove it"
        for address in settings["HTTPAddrs"] + settings["HTTPSAddrs"]
        if address.startswith("unix:")
    ]
    if set(listeners_of(settings)) - {port[:3] for port in ports}:
        found.append("Consul listens on ports that are not redirected: run `rostra migrate front` again")
    return found
