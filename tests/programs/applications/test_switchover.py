"""Pooled clients follow a real Redis switchover with `CloseStaleConnections`. Run with `-s` to see the times."""

import socket
import time
from contextlib import ExitStack, closing, suppress
from typing import Any

import pytest

from tests.programs.applications.paths import FLAGS
from tests.programs.applications.servers import LOOPBACK, PREFIX, needs_servers
from tests.programs.isolation import isolated_network
from tests.programs.site import WAIT_S
from tests.support import gateway_sites
from tests.support.mesh_entries import entry
from tests.support.processes import Agent, Processes, eventually, free_port, processes
from tests.support.traffic import At, caller, needs_envoy, write

pytestmark = [pytest.mark.programs, needs_envoy, needs_servers]

POOL_SIZE = 5
RESOLVER = {
    "DefaultSubset": "primary",
    "Subsets": {role: {"Filter": f"{role} in Service.Tags"} for role in ("primary", "standby")},
    "Failover": {"primary": {"ServiceSubset": "standby"}},
}


class Connection:
    """A pool's connection, which is replaced only when it breaks."""

    def __init__(self, at: At) -> None:
        self._at = at
        self._socket: socket.socket | None = None

    def ask(self, command: str) -> bytes:
        with suppress(OSError):
            self._socket = self._socket or socket.create_connection(self._at, WAIT_S)
            self._socket.sendall(f"{command}\r\n".encode())
            if response := self._socket.recv(4096):
                return response
        self.close()
        return b""

    def close(self) -> None:
        if self._socket is not None:
            self._socket.close()
        self._socket = None


def tell(port: int, command: str) -> None:
    with closing(Connection((LOOPBACK, port))) as connection:
        eventually(command, lambda: connection.ask(command).startswith(b"+OK"), WAIT_S)


def register(agent: Agent, ports: list[int], *, in_catalog: bool = False) -> None:
    """Register the first port as the primary: of `db` in the mesh, and of `external`, which has a host name."""
    for port, role in zip(ports, ("primary", "standby")):
        for name, more in ("db", {"Connect": {"SidecarService": {"Checks": []}}}), ("external", {}):
            service = {"ID": f"{name}-{port}", "Port": port, "Tags": [role], "EnableTagOverride": True}
            service |= {} if more else {"Address": "localhost"}
            if in_catalog:
                row = {"Node": agent.name, "SkipNodeUpdate": True, "Service": service | {"Service": name}}
                agent.api.done("/v1/catalog/register", row)
            else:
                agent.api.done("/v1/agent/service/register", service | more | {"Name": name})


def through_gateways(started: Processes, agent: Agent) -> dict[str, At]:
    paths = {kind: (agent.host, free_port(agent.host)) for kind in ("api", "ingress")}
    services: dict[str, Any] = {"Services": [{"Name": "db"}]}
    write(
        agent,
        entry("api-gateway", "api", Listeners=[{"Name": "db", "Protocol": "tcp", "Port": paths["api"][1]}]),
        entry("tcp-route", "db", Parents=[{"Name": "api"}], **services),
        entry("ingress-gateway", "ingress", Listeners=[services | {"Protocol": "tcp", "Port": paths["ingress"][1]}]),
        entry("terminating-gateway", "terminating", Services=[{"Name": "external"}]),
        entry("service-resolver", "external", **RESOLVER, CloseStaleConnections=True),
    )
    (paths["terminating"],) = caller(agent, "client", "external")
    for kind in paths:
        gateway_sites.gateway(agent, kind, Kind=f"{kind}-gateway", Address=agent.host)
    far = started.dev("far", "-datacenter=far")
    gateway_sites.gateway(agent)
    gateway_sites.peer(agent, far)
    gateway_sites.export(agent, "far", "db")
    upstream = {"DestinationName": "db", "DestinationPeer": "near", "MeshGateway": {"Mode": "remote"}}
    (paths["mesh"],) = gateway_sites.web(far, upstream)
    return paths


def wait_for_writes(pools: dict[str, list[Connection]]) -> dict[str, float]:
    """Return when all connections of each pool could write."""
    done: dict[str, float] = {}

    def look() -> bool:
        for path in pools.keys() - done.keys():
            if {one.ask("SET key 1") for one in pools[path]} == {b"+OK\r\n"}:
                done[path] = time.monotonic()
        assert done.keys() == pools.keys()
        return True

    eventually("every pool can write", look, WAIT_S, 0.05)
    return done


@pytest.mark.parametrize("has_gateways", [False, pytest.param(True, marks=pytest.mark.long)])
def test_pools_follow_a_redis_switchover(has_gateways):
    with isolated_network(), processes() as started, ExitStack() as stack:
        ports = [free_port(LOOPBACK) for _ in range(2)]
        for port in ports:
            argv = [PREFIX / "bin/redis-server", "--bind", LOOPBACK, "--port", str(port), "--dbfilename", f"{port}.rdb"]
            started.start(argv, cwd=started.directory)
        tell(ports[1], f"REPLICAOF {LOOPBACK} {ports[0]}")
        agent = started.dev("near", *FLAGS)
        write(agent, entry("service-resolver", "db", **RESOLVER))
        register(agent, ports)
        paths = {engine: caller(agent, engine, "db", engine=engine)[0] for engine in ("builtin", "envoy")}
        paths |= through_gateways(started, agent) if has_gateways else {}
        pools = {
            path: [stack.enter_context(closing(Connection(at))) for _ in range(POOL_SIZE)] for path, at in paths.items()
        }
        for pool in pools.values():
            for one in pool:  # while the proxies start, a connection can fail over to the standby
                eventually("a first write", lambda one=one: one.ask("SET key 1") == b"+OK\r\n" or one.close(), WAIT_S)
        write(agent, entry("service-resolver", "db", **RESOLVER, CloseStaleConnections=True))

        for in_catalog in (True, False):
            ports.reverse()
            began = time.monotonic()
            tell(ports[0], "REPLICAOF NO ONE")
            tell(ports[1], f"REPLICAOF {LOOPBACK} {ports[0]}")
            register(agent, ports, in_catalog=in_catalog)
            print(", ".join(f"{path} {at - began:.2f} s" for path, at in wait_for_writes(pools).items()))
