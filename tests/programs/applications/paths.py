"""Every path from a client through the mesh to a server, with default settings."""

import asyncio
import socket
import struct
from collections.abc import Collection
from contextlib import closing, suppress
from functools import partial
from typing import Any

from google.protobuf.empty_pb2 import Empty
from grpclib.client import Channel, UnaryUnaryMethod
from grpclib.exceptions import GRPCError, StreamTerminatedError

from tests.programs.applications.servers import Server
from tests.programs.site import WAIT_S
from tests.support import gateway_sites
from tests.support.mesh_entries import entry
from tests.support.processes import Processes, eventually, free_port
from tests.support.traffic import ONE_THREAD, At, ask, caller, serve, write

PATHS = ("sidecars", "builtin", "api", "ingress", "terminating", "mesh")
FLAGS = (ONE_THREAD, '-hcl=proxy { shared = true, tcp_engine = "envoy" }')
#: A request to each TCP server, and the start of its response.
GREETINGS = {"redis": (b"PING\r\n", b"+"), "postgres": (struct.pack("!II", 23, 3 << 16) + b"user\0postgres\0\0", b"R")}


class Paths:
    """`at[path][server]` is the address that a client calls. The path "direct" has no proxy."""

    def __init__(self, processes: Processes, servers: Collection[Server], paths: Collection[str] = PATHS) -> None:
        self.processes = processes
        self.servers = {server.name: server for server in servers}
        self.agent = processes.dev("near", *FLAGS)
        write(self.agent, *(entry("service-defaults", one.name, **one.defaults) for one in servers))
        for name, instance in self._instances():
            serve(self.agent, name, instance)
        self.at = {path: dict(zip(self.servers, getattr(self, f"_{path}")())) for path in ("direct", *paths)}
        for path, addresses in self.at.items():
            for name, at in addresses.items():
                eventually(f"{name} responds on the path {path}", partial(_responds, name, at), WAIT_S, 0.1)

    def _instances(self, suffix: str = "") -> list[tuple[str, Server]]:
        """Return each instance with the name of its service."""
        found = [(name + suffix, server._replace(name=name + suffix)) for name, server in self.servers.items()]
        if server := self.servers.get("half-stopped"):
            found.append((server.name + suffix, server._replace(name="stopped" + suffix, port=free_port(server.host))))
        return found

    def _direct(self) -> list[At]:
        return [(server.host, server.port) for server in self.servers.values()]

    def _sidecars(self) -> list[At]:
        return caller(self.agent, "client", *self.servers)

    def _builtin(self) -> list[At]:
        """Carry every server's traffic as TCP."""
        for name, instance in self._instances("-tcp"):
            serve(self.agent, name, instance, Config={"engine": "builtin"})
        return caller(self.agent, "client-tcp", *(f"{name}-tcp" for name in self.servers), engine="builtin")

    def _api(self) -> list[At]:
        listeners = []
        routes = []
        for name, server in self.servers.items():
            protocol = "tcp" if server.defaults["Protocol"] == "tcp" else "http"
            listeners.append({"Name": name, "Protocol": protocol})
            services = {"Services": [{"Name": name}]}
            target = services if protocol == "tcp" else {"Rules": [services]}
            routes.append(entry(f"{protocol}-route", name, Parents=[{"Name": "api", "SectionName": name}], **target))
        return self._edge("api", listeners, *routes)

    def _ingress(self) -> list[At]:
        listeners = []
        for name, server in self.servers.items():
            protocol = server.defaults["Protocol"]
            hosts = [] if protocol == "tcp" else ["*"]
            listeners.append({"Protocol": protocol, "Services": [{"Name": name, "Hosts": hosts}]})
        return self._edge("ingress", listeners)

    def _edge(self, kind: str, listeners: list[dict[str, Any]], *routes: Any) -> list[At]:
        host = self.agent.host
        listeners = [listener | {"Port": free_port(host)} for listener in listeners]
        write(self.agent, entry(f"{kind}-gateway", kind, Listeners=listeners), *routes)
        gateway_sites.gateway(self.agent, kind, Kind=f"{kind}-gateway", Address=host)
        return [(host, listener["Port"]) for listener in listeners]

    def _terminating(self) -> list[At]:
        external = {f"{name}-external": server for name, server in self.servers.items()}
        gateway = entry("terminating-gateway", "terminating", Services=[{"Name": name} for name in external])
        write(self.agent, gateway, *(entry("service-defaults", name, **one.defaults) for name, one in external.items()))
        for name, instance in self._instances("-external"):
            service = {"ID": instance.name, "Name": name, "Address": instance.host, "Port": instance.port}
            self.agent.api.done("/v1/agent/service/register", service)
        gateway_sites.gateway(self.agent, "terminating", Kind="terminating-gateway")
        return caller(self.agent, "client-external", *external)

    def _mesh(self) -> list[At]:
        """Call from a peer, through the mesh gateways of both sites."""
        far = self.processes.dev("far", "-datacenter=far", *FLAGS)
        gateway_sites.gateway(self.agent)
        gateway_sites.gateway(far)
        gateway_sites.peer(self.agent, far)
        gateway_sites.export(self.agent, "far", *self.servers)
        write(far, *(entry("service-defaults", name, **server.defaults) for name, server in self.servers.items()))
        remote = {"DestinationPeer": "near", "MeshGateway": {"Mode": "local"}}
        return gateway_sites.web(far, *(remote | {"DestinationName": name} for name in self.servers))


def _responds(name: str, at: At) -> bool:
    if name == "grpc":
        return asyncio.run(_grpc_responds(at))
    if name not in GREETINGS:
        return ask(at).status == 200
    request, response = GREETINGS[name]
    with socket.create_connection(at, WAIT_S) as connection:
        connection.sendall(request)
        return connection.recv(1) == response


async def _grpc_responds(at: At) -> bool:
    with suppress(GRPCError, StreamTerminatedError), closing(Channel(*at)) as channel:
        await UnaryUnaryMethod(channel, "/shop.Shop/Echo", Empty, Empty)(Empty(), timeout=WAIT_S)
        return True
    return False
