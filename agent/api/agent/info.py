"""`/v1/agent/self`, `/v1/agent/version` and `/v1/agent/host`: information about this agent and its host.

Clients read the datacenter, addresses and limits here, so the field names and layout are Consul's. No secrets are
included.
"""

import asyncio
import os
import platform
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from functools import partial

from rostra import __version__
from rostra.agent.api import no_dc_route
from rostra.agent.api.agent.members import member_json
from rostra.agent.api.coordinate import coordinate_json
from rostra.agent.cluster.interface import Key, Row
from rostra.agent.config import Config
from rostra.agent.context import Agent
from rostra.agent.http.admission.permissions import agent_read, anybody, operator_read
from rostra.agent.http.routing import Request, Response, json_response, remote_address
from rostra.agent.proxies.xds.program import VERSIONS
from rostra.agent.telemetry.gauges import ASK_SERVERS_S, ask_servers, server_stats
from rostra.agent.views.api_json import Json
from rostra.agent.views.wan import remote_servers
from rostra.runtime.concurrency.slices import each_in_slices
from rostra.runtime.consul_version import ANNOUNCED, node_meta
from rostra.runtime.process import build
from rostra.server.state.discovery.coordinate import Coordinates
from rostra.server.state.engine.protocols import Query
from rostra.server.state.engine.rows import MemberRow, read_row
from rostra.server.state.federation.primary import Primary, PrimaryRow
from rostra.server.state.membership.cluster import Members
from rostra.wire.errors import RostraError
from rostra.wire.methods.status import STATUS_LEADER
from rostra.wire.values.address import host_port
from rostra.wire.values.durations import SECOND, format_duration

#: The coordinate of a node before its first measurement.
_INITIAL_COORDINATE = {"Vec": [0, 0, 0, 0, 0, 0, 0, 0], "Error": 1.5, "Adjustment": 0, "Height": 1e-05}
#: Go's zero time.
_NO_DATE = "0001-01-01T00:00:00Z"
#: Consul's names for fields of /proc/meminfo, in its order. Those in `_MEMORY_TOO` are only lower-cased.
_MEMORY = {
    "free": "MemFree",
    "buffers": "Buffers",
    "cached": "Cached",
    "shared": "Shmem",
    "committedas": "Committed_AS",
}
_MEMORY_TOO = """
    Active Inactive Writeback Dirty WritebackTmp Slab SReclaimable SUnreclaim PageTables SwapCached CommitLimit
    SwapTotal SwapFree Mapped VmallocTotal VmallocUsed VmallocChunk
    """.split()  # noqa: SIM905
_PROCESSOR = {
    "vendorId": "vendor_id",
    "family": "cpu family",
    "model": "model",
    "modelName": "model name",
    "physicalId": "physical id",
    "coreId": "core id",
    "microcode": "microcode",
}


async def self_(request: Request, agent: Agent) -> Response:
    """Returns this agent's configuration and member information."""
    config = agent.config
    is_server = config.server or config.dev
    known, places, leader, server_process, primary = await asyncio.gather(
        _rows(agent, Members()),
        _rows(agent, Coordinates(only=(agent.node_name.lower(),))),
        ask_servers(agent, STATUS_LEADER, ""),
        server_stats(agent),
        _primary(agent),
    )
    members = {str(name): read_row(MemberRow, row) async for name, row in each_in_slices(dict(known).items())}
    place = places.get(agent.node_name.lower())
    role = "server" if is_server else "client"
    row = members.get(agent.node_name) or MemberRow(agent.node_name, agent.node_id, role, _own_address(config), "")
    return json_response(
        {
            "Config": {
                "Datacenter": agent.datacenter,
                "PrimaryDatacenter": primary,
                "NodeName": agent.node_name,
                "NodeID": agent.node_id,
                "Revision": "",
                "Server": is_server,
                "Version": _announced(agent),
                "BuildDate": _NO_DATE,
                "SessionTTLMin": int(config.session_ttl_min_s * SECOND),
            },
            "DebugConfig": _debug_config(agent, is_server),
            "Coord": coordinate_json(place)["Coord"] if place is not None else _INITIAL_COORDINATE,
            "Member": member_json(row, agent),
            "Stats": await _stats(agent, is_server, members.values(), leader, server_process.get("raft") or {}),
            "Meta": node_meta(config.consul_api, config.node_meta),
            **_xds(config),
        }
    )


async def version(request: Request, agent: Agent) -> Response:
    """Returns the Consul version that the agent announces, and Rostra's version."""
    shown: dict[str, object] = {"SHA": "", "BuildDate": _NO_DATE, "HumanVersion": _announced(agent)}
    shown["Rostra"] = __version__
    if not remote_address(request.remote):  # for `rostra doctor`, which may have no token
        shown |= {"RostraBuild": build.BUILD} if build.BUILD else {}
        shown["HTTPFastPath"] = {"DisabledBy": agent.fast_path.disabled_by, "Problem": ""}  # never set, but released
        shown["ConsulAPI"] = {"Setting": agent.config.consul_api, "Differences": agent.api_differences.as_json()}
    return json_response(shown)


async def host(request: Request, agent: Agent) -> Response:
    """Returns information about the host: memory, disk and kernel."""
    return json_response(await asyncio.to_thread(_describe_host, agent.config.data_dir or "/"))


async def _rows(agent: Agent, query: Query[object]) -> Mapping[Key, Row]:
    """Return the rows of a query, or an empty result if no server responds."""
    live = agent.results.live(query, token=agent.tokens.agent)
    with suppress(RostraError):
        if await live.ready(ASK_SERVERS_S):
            return live.rows
    return {}


async def _primary(agent: Agent) -> str:
    """Return the primary datacenter. After a promotion, the replicated one differs from the configured one."""
    configured = agent.config.primary_datacenter or agent.datacenter
    if configured == agent.datacenter and not agent.datacenters.links():
        return configured
    row = (await _rows(agent, Primary())).get("")
    return configured if row is None else read_row(PrimaryRow, row).datacenter


def _announced(agent: Agent) -> str:
    return ANNOUNCED[agent.config.consul_api]


def _xds(config: Config) -> Json:
    """Return the `xDS` section of `/v1/agent/self`, or {} if no gRPC port is enabled.

    Nomad reads the supported Envoy versions from this section, and `consul connect envoy` reads the gRPC port.
    """
    ports = {"Plaintext": config.grpc_port, "TLS": config.grpc_tls_port}
    port = config.grpc_tls_port if config.grpc_tls_port > 0 else config.grpc_port
    return {"xDS": {"SupportedProxies": {"envoy": VERSIONS}, "Port": port, "Ports": ports}} if port > 0 else {}


def _own_address(config: Config) -> str:
    return config.advertise_addr or config.bind_addr


# -- stats -------------------------------------------------------------------------------------------------------------


async def _stats(agent: Agent, is_server: bool, members: Collection[MemberRow], leader: str, raft: Json) -> Json:
    """Return the `Stats` section. All values are strings, as in Consul."""
    local = agent.local
    types = [c.row.type for c in local.checks.values()] if local is not None else []
    servers = [member async for member in each_in_slices(members) if member.role == "server"]
    stats: Json = {
        "agent": {
            "check_monitors": str(types.count("script")),
            "check_ttls": str(types.count("ttl")),
            "checks": str(len(types)),
            "connected_to": str(agent.servers.server_hello.get("name", "")) if agent.servers.connected else "",
            "services": str(len(local.services)) if local is not None else "0",
        },
        "build": {"prerelease": "", "revision": build.BUILD, "version": _announced(agent), "rostra": __version__},
        "consul": {
            "acl": "enabled" if agent.config.acl_enabled else "disabled",
            "bootstrap": _text(agent.config.bootstrap and not agent.config.dev),
            "server": _text(is_server),
            "known_datacenters": str(1 + len(agent.datacenters.names())),
            "known_servers": str(len(servers)),
            "leader_addr": leader,
            "leader": _text(bool(raft.get("is_leader"))),
        },
        "runtime": {
            "arch": platform.machine(),
            "cpu_count": str(os.cpu_count() or 1),
            "os": platform.system().lower(),
            "version": f"python{platform.python_version()}",
        },
        "serf_lan": await _pool(members),
    }
    if is_server:
        stats["serf_wan"] = await _pool([*servers, *(member for _, member in remote_servers(agent.datacenters))])
    server_process = agent.server_process
    if server_process is not None:
        stats["core"] = {"state": "up" if server_process.is_running else "away", "pid": str(server_process.pid)}
    if raft:
        stats["raft"] = {k: _text(v) for k, v in raft.items() if isinstance(v, str | int | float)} | _as_consul(raft)
    return stats


async def _pool(members: Iterable[MemberRow]) -> Json:
    statuses = [member.status async for member in each_in_slices(members)]
    counts = {"members": len(statuses), "failed": statuses.count("failed"), "left": statuses.count("left")}
    return {name: str(count) for name, count in counts.items()} | {"encrypted": "true"}


def _as_consul(raft: Json) -> Json:
    """Return the stats under Consul's names, which scripts that read `consul info` expect."""
    is_leader = bool(raft.get("is_leader"))
    return {
        "state": "Leader" if is_leader else "Follower",
        "num_peers": str(max(0, int(raft.get("members", 1)) - 1)),
        "last_log_index": str(raft.get("last_index", 0)),
        "last_contact": "0" if is_leader else format_duration(int(float(raft.get("last_heard_age_s", 0)) * SECOND)),
        "fsm_pending": str(raft.get("pending", 0)),
        "last_snapshot_index": str(raft.get("snapshot_index", 0)),
        "protocol_version": "3",
    }


def _text(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


# -- settings ----------------------------------------------------------------------------------------------------------


def _debug_config(agent: Agent, is_server: bool) -> Json:
    config = agent.config
    return {
        **{name: show(config) for name, show in _SETTINGS.items()},
        "NodeID": agent.node_id,
        "NodeName": agent.node_name,
        "Datacenter": agent.datacenter,
        "PrimaryDatacenter": config.primary_datacenter or agent.datacenter,
        "ServerMode": is_server,
        "TaggedAddresses": config.node_addresses,
        "Version": _announced(agent),
        "VersionPrerelease": "",
        "RostraVersion": __version__,
    }


def _duration(seconds: float) -> str:
    return format_duration(int(seconds * SECOND))


def _addresses(hosts: Iterable[str], port: int, *schemes: str) -> list[str]:
    return [
        each if each.startswith("unix://") else f"{scheme}://{host_port(each, port)}"
        for each in hosts
        for scheme in schemes
        if port >= 0
    ]


#: Settings under Consul's names. Those not listed do not apply to Rostra, or exist only in Rostra.
_SETTINGS: dict[str, Callable[[Config], object]] = {
    "ACLsEnabled": lambda c: c.acl_enabled,
    "ACLDefaultPolicy": lambda c: c.acl_default_policy,
    "AdvertiseAddrLAN": lambda c: c.advertise_addr,
    "AdvertiseAddrWAN": lambda c: c.advertise_wan or c.advertise_addr,
    "AllowWriteHTTPFrom": lambda c: c.allow_write_http_from,
    "BindAddr": lambda c: c.bind_addr,
    "Bootstrap": lambda c: c.bootstrap,
    "BootstrapExpect": lambda c: c.bootstrap_expect,
    "CheckOutputMaxSize": lambda c: c.check_output_bytes_max,
    "CheckUpdateInterval": lambda c: _duration(c.check_update_interval_s),
    "ClientAddrs": lambda c: c.client_addrs,
    "ConnectEnabled": lambda c: True,
    "ConnectSidecarMaxPort": lambda c: c.sidecar_max_port,
    "ConnectSidecarMinPort": lambda c: c.sidecar_min_port,
    "DNSAddrs": lambda c: _addresses(c.dns_addrs, c.dns_port, "tcp", "udp"),
    "DNSDomain": lambda c: f"{c.domain}.",
    "DNSAltDomain": lambda c: f"{c.alt_domain}." if c.alt_domain else "",
    "DNSNodeTTL": lambda c: _duration(c.dns_node_ttl_s),
    "DNSOnlyPassing": lambda c: c.dns_only_passing,
    "DNSPort": lambda c: c.dns_port,
    "DNSRecursors": lambda c: c.recursors,
    "DNSServiceTTL": lambda c: {name: _duration(ttl_s) for name, ttl_s in c.dns_service_ttl_s.items()},
    "DataDir": lambda c: c.data_dir,
    "DefaultQueryTime": lambda c: _duration(c.default_query_time_s),
    "DevMode": lambda c: c.dev,
    "DiscardCheckOutput": lambda c: c.discard_check_output,
    "EnableLocalScriptChecks": lambda c: c.enable_script_checks or c.enable_local_script_checks,
    "EnableRemoteScriptChecks": lambda c: c.enable_script_checks,
    "GRPCAddrs": lambda c: _addresses(c.grpc_addrs, c.grpc_port, "tcp"),
    "GRPCPort": lambda c: c.grpc_port,
    "GRPCTLSAddrs": lambda c: _addresses(c.grpc_tls_addrs, c.grpc_tls_port, "tcp"),
    "GRPCTLSPort": lambda c: c.grpc_tls_port,
    "HTTPAddrs": lambda c: _addresses(c.http_addrs, c.http_port, "tcp"),
    "HTTPBlockEndpoints": lambda c: c.http_block_endpoints,
    "HTTPMaxConnsPerClient": lambda c: c.http_max_conns_per_client,
    "HTTPPort": lambda c: c.http_port,
    "HTTPSAddrs": lambda c: _addresses(c.https_addrs, c.https_port, "tcp"),
    "HTTPSPort": lambda c: c.https_port,
    "KVMaxValueSize": lambda c: c.kv_max_value_bytes,
    "Logging": lambda c: {"LogLevel": c.log_level.upper(), "LogJSON": c.log_json},
    "MaxQueryTime": lambda c: _duration(c.max_query_time_s),
    "NodeMeta": lambda c: c.node_meta,
    "NonVotingServer": lambda c: c.non_voting_server,
    "PidFile": lambda c: c.pid_file,
    "RPCAdvertiseAddr": lambda c: f"tcp://{host_port(_own_address(c), c.server_port)}",
    "RPCBindAddr": lambda c: f"tcp://{host_port(c.bind_addr, c.server_port)}",
    "RetryJoinLAN": lambda c: (*c.retry_join, *(source.label for source in c.join_sources)),
    "RetryJoinWAN": lambda c: (*c.retry_join_wan, *(source.label for source in c.join_wan_sources)),
    "SerfAdvertiseAddrLAN": lambda c: f"tcp://{host_port(_own_address(c), c.join_port)}",
    "SerfBindAddrLAN": lambda c: f"tcp://{host_port(c.bind_addr, c.join_port)}",
    "SerfPortLAN": lambda c: c.join_port,
    "ServerPort": lambda c: c.server_port,
    "SessionTTLMin": lambda c: _duration(c.session_ttl_min_s),
    "StartJoinAddrsLAN": lambda c: c.start_join,
    "StartJoinAddrsWAN": lambda c: c.start_join_wan,
    "TranslateWANAddrs": lambda c: c.translate_wan_addrs,
}


# -- the host ----------------------------------------------------------------------------------------------------------


def _describe_host(data_dir: str) -> dict[str, object]:
    """Read the host's information from /proc, omitting anything unreadable. Reading the disk usage may block."""
    errors: list[str] = []
    found: dict[str, object] = {}
    for name, read in (("Memory", _memory), ("CPU", _processors), ("Host", _host), ("Disk", partial(_disk, data_dir))):
        try:
            found[name] = read()
        except (OSError, ValueError, LookupError) as error:
            errors.append(f"{name}: {error}")
            found[name] = [] if name == "CPU" else {}
    return {**found, "CollectionTime": time.time_ns(), "Errors": errors or None}


def _memory() -> dict[str, object]:
    with open("/proc/meminfo", encoding="ascii") as lines:
        bytes_of = {name: int(v.split()[0]) * 1024 for name, v in (line.split(":") for line in lines)}
    total = bytes_of["MemTotal"]
    available = bytes_of["MemAvailable"]
    return {
        "total": total,
        "available": available,
        "used": total - available,
        "usedPercent": 100 * (total - available) / total,
        **{name: bytes_of.get(key, 0) for name, key in _MEMORY.items()},
        **{name.lower(): bytes_of.get(name, 0) for name in _MEMORY_TOO},
    }


def _processors() -> list[dict[str, object]]:
    with open("/proc/cpuinfo", encoding="utf-8", errors="replace") as file:
        blocks = file.read().strip().split("\n\n")
    processors = []
    for i, block in enumerate(blocks):
        said = {name.strip(): value.strip() for name, _, value in (line.partition(":") for line in block.splitlines())}
        texts = {name: said.get(key, "") for name, key in _PROCESSOR.items()}
        mhz = float(said.get("cpu MHz") or 0)
        processors.append({"cpu": i, **texts, "cores": 1, "mhz": mhz, "flags": said.get("flags", "").split()})
    return processors


def _host() -> dict[str, object]:
    uptime = int(time.clock_gettime(time.CLOCK_BOOTTIME))
    try:
        release = platform.freedesktop_os_release()
    except OSError:
        release = {}
    return {
        "hostname": platform.node(),
        "uptime": uptime,
        "bootTime": int(time.time()) - uptime,
        "procs": sum(name.isdigit() for name in os.listdir("/proc")),
        "os": platform.system().lower(),
        "platform": release.get("ID", ""),
        "platformFamily": release.get("ID_LIKE") or release.get("ID", ""),
        "platformVersion": release.get("VERSION_ID", ""),
        "kernelVersion": platform.release(),
        "kernelArch": platform.machine(),
    }


def _disk(path: str) -> dict[str, object]:
    at = os.statvfs(path)
    total, free, used = (n * at.f_frsize for n in (at.f_blocks, at.f_bavail, at.f_blocks - at.f_bfree))
    inodes_used = at.f_files - at.f_ffree
    return {
        "path": path,
        "total": total,
        "free": free,
        "used": used,
        "usedPercent": 100 * used / max(1, used + free),
        "inodesTotal": at.f_files,
        "inodesUsed": inodes_used,
        "inodesFree": at.f_ffree,
        "inodesUsedPercent": 100 * inodes_used / max(1, at.f_files),
    }


ROUTES = (
    no_dc_route("GET", "/v1/agent/self", self_, agent_read),
    no_dc_route("GET", "/v1/agent/version", version, anybody),
    no_dc_route("GET", "/v1/agent/host", host, operator_read),
)
