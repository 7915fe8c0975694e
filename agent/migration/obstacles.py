"""Finds the reasons why this agent cannot stand in for the host's Consul agent."""

import ipaddress
from collections.abc import Iterable

from rostra.agent.context import Agent
from rostra.agent.definitions.definition import SIDECAR_SUFFIX
from rostra.agent.migration.attachment import Attachment
from rostra.agent.migration.consul import ConsulAgent
from rostra.agent.proxies.snapshots.upstreams import upstreams_of
from rostra.agent.settings.table import Config
from rostra.mesh.fields import Json
from rostra.runtime import fast_json
from rostra.runtime.migration import front_obstacles
from rostra.runtime.migration.front import Port, is_consul, is_grpc_moved, listeners_of
from rostra.server.state.engine.rows import RootRow, read_row
from rostra.server.state.mesh.ca import Roots
from rostra.wire.caller import Caller
from rostra.wire.errors import Conflict, Denied, NotFound
from rostra.wire.methods.acl import ACL_TOKEN

DIFFERENT_ROOTS = "the clusters have different mesh roots: run `rostra migrate share-root` first"


async def obstacles(agent: Agent, consul: ConsulAgent, attachment: Attachment) -> list[str]:
    """For an attachment without ports, return only what prevents following Consul's services. Raises RostraError."""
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
        f"set {name} to {fast_json.dumps(of_consul).decode()}, as in Consul's agent"
        for name, (of_consul, own) in equal.items()
        if of_consul != own
    ]
    if not attachment.ports:
        return found + (list(front_obstacles.of_relay(settings)) if settings["ACLsEnabled"] else [])
    found += front_obstacles.of_settings(settings)
    found += _of_ports(settings, config, attachment.ports) + _uncopied(about, config)
    found += await _of_mesh(agent, consul, attachment, settings)
    if config.acl_enabled and (token := config.token_dns.reveal()) and token == agent.tokens.dns:
        try:
            await agent.servers.call(ACL_TOKEN, {}, caller=Caller(token))
        except Denied:
            found.append("acl.tokens.dns no longer exists: copy the new one with `rostra migrate attach` and -out")
    return found


async def _of_mesh(agent: Agent, consul: ConsulAgent, attachment: Attachment, settings: Json) -> list[str]:
    found = []
    policy = settings.get("DefaultIntentionPolicy")
    if policy and (policy == "allow") != await agent.intentions_default_allow():
        found.append(f'set default_intention_policy to "{policy}" on all nodes, as in Consul')
    if (
        _needs_auto_encrypt(settings, agent.config)
        and not attachment.is_fronted
        and not await has_shared_root(agent, consul)
    ):
        found.append(DIFFERENT_ROOTS)
    if not is_grpc_moved(attachment.ports):
        moved = {one + SIDECAR_SUFFIX for one in attachment.sidecars}
        services = await consul.read("/v1/agent/services")
        found += front_obstacles.of_proxies({one: services[one] for one in services.keys() - moved})
    return found


def _needs_auto_encrypt(settings: Json, config: Config) -> bool:
    return bool(settings["HTTPSAddrs"] and settings.get("AutoEncryptTLS") and not config.https_cert_file)


async def check_sidecar(agent: Agent, consul: ConsulAgent, attachment: Attachment, service_id: str) -> None:
    """Raise Conflict if calls would fail once Rostra's proxy serves this service."""
    sidecar = agent.local.services.get(service_id + SIDECAR_SUFFIX)
    if sidecar is None:
        raise NotFound(f"this agent has no sidecar of {service_id!r}: see `rostra migrate host`")
    if not attachment.is_fronted:
        services = await consul.read("/v1/agent/services")
        if found := list(front_obstacles.of_proxies({sidecar.row.id: services.get(sidecar.row.id, {})})):
            raise Conflict(found[0])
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
    return any(root["Active"] and pem in root["RootCert"] for root in of_consul["Roots"] or () for pem in own)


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
    is_automatic = _needs_auto_encrypt(settings, config) and not of_https.get("CertFile")
    is_missing = {
        "cert_file and key_file": has_https and not (config.https_cert_file or is_automatic),
        "auto_encrypt.tls": is_automatic and not config.auto_encrypt,
        "auto_encrypt.dns_san": is_automatic
        and {*(settings.get("AutoEncryptDNSSAN") or ())} - {*config.auto_encrypt_dns_san},
        "auto_encrypt.ip_san": is_automatic
        and _ips(settings.get("AutoEncryptIPSAN") or ()) - _ips(config.auto_encrypt_ip_san),
        "verify_incoming": has_https and verifies and not config.https_verify,
    }
    found = [f"set {name} as in Consul's agent" for name, missing in is_missing.items() if missing]
    if has_dns and config.dns_port < 0:
        found.append("this agent must answer DNS in Consul's place: set ports.dns to a free port")
    if set(listeners_of(settings)) - {(*port[:2], number) for port in ports for number in (port.of_consul, port.moved)}:
        found.append("Consul listens on ports that are not redirected: run `rostra migrate front` again")
    return found


def _ips(given: Iterable[str | list[int]]) -> set[str]:
    """Normalize IP addresses. Consul reports each as a list of 16 bytes."""
    addresses = (ipaddress.ip_address(one if isinstance(one, str) else bytes(one)) for one in given)
    return {str(getattr(one, "ipv4_mapped", None) or one) for one in addresses}
