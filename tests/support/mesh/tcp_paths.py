"""Real proxies and gateways for each way that a TCP connection can take through the mesh.

A path is written as its hops: the caller's proxy or gateway, any mesh gateway, and the destination's proxy or gateway.
The suffix `-unix` means that the application at that end uses a Unix socket.
"""

import select
import socket
import tempfile
import threading
from collections import Counter
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import pytest

from rostra.agent.proxies.xds.program import VERSIONS, find_envoy
from rostra.agent.proxies.xds.shapes import some
from rostra.runtime.network.listeners import tcp_listeners
from tests.support import gateway_sites
from tests.support.mesh_entries import entry
from tests.support.processes import REPO, ROSTRA, Agent, Processes, eventually, free_port
from tests.support.traffic import ONE_THREAD, write

ENGINES = ("builtin", "envoy")
#: `.ci/install` puts the oldest supported Envoy here for the release tier. The installed one is the newest.
OLDEST_ENVOY = REPO / ".peers/oldest-envoy/envoy/_bin/envoy"


def envoy_of(age: str) -> str:
    """Return the program of the "oldest" or "newest" supported Envoy, or skip the test."""
    if age == "oldest" and not OLDEST_ENVOY.exists():
        pytest.skip(f"needs Envoy {VERSIONS[-1]}, which `make test-all` installs")
    return str(OLDEST_ENVOY) if age == "oldest" else find_envoy()


class Way(NamedTuple):
    """An established path. `site` is the agent of the destination, and `caller` the service that calls."""

    address: Any
    service: str
    site: Agent
    caller: str

    def connect(self) -> socket.socket:
        return connect_to(self.address)

    def establish(self, listener: socket.socket) -> tuple[socket.socket, socket.socket]:
        """Return both ends of a connection to the application at `listener`, as soon as the path works."""

        def attempt() -> tuple[socket.socket, socket.socket] | None:
            with ExitStack() as stack:
                client = stack.enter_context(self.connect())
                client.sendall(b"?")
                if listener not in select.select([listener, client], [], [], 30)[0]:
                    return None
                server = stack.enter_context(listener.accept()[0])
                assert server.recv(1) == b"?"
                stack.pop_all()
                return client, server

        return eventually("the path is established", attempt, 30, 0.1)


class Greeter:
    """An application that sends its name and closes. It can be stopped, and started again on the same port."""

    def __init__(self, host: str, name: str) -> None:
        self.name = name
        self.address = host, free_port(host)
        self.accepted = 0
        self.start()

    def start(self) -> None:
        self._listener = socket.create_server(self.address, backlog=256)
        self._thread = threading.Thread(target=self._serve, daemon=True)
        self._thread.start()

    def close(self) -> None:
        with suppress(OSError):
            self._listener.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        self._listener.close()

    def _serve(self) -> None:
        with suppress(OSError):
            while True:
                with self._listener.accept()[0] as connection, suppress(ConnectionError):
                    self.accepted += 1
                    connection.sendall(self.name.encode())


def greeting(way: Way) -> str:
    """Return what the server of a new connection sends first, or "" if the connection fails."""
    with suppress(ConnectionResetError), way.connect() as client:
        return client.recv(64).decode()
    return ""


def greetings(way: Way, count: int, at_once: int = 1) -> Counter[str]:
    with ThreadPoolExecutor(at_once) as pool:
        return Counter(pool.map(lambda _: greeting(way), range(count)))


def connect_to(address: Any) -> socket.socket:
    """Connect to a TCP address or to a Unix socket. For both, wait while the accept queue is full."""
    if not isinstance(address, str):
        return socket.create_connection(address, 60)
    sock = socket.socket(socket.AF_UNIX)
    try:
        sock.connect(address)
    except OSError:
        sock.close()
        raise
    return sock


class TcpPaths(ExitStack):
    """Sets up paths on demand. Callers are at the site `home`, and each kind of mesh gateway has a peer of its own."""

    def __init__(self, processes: Processes, envoy: str = "") -> None:
        super().__init__()
        self.processes = processes
        self.has_other_envoy = envoy not in ("", find_envoy())
        self._environment = {"ROSTRA_ENVOY": envoy} if self.has_other_envoy else {}
        self._sockets = Path(self.enter_context(tempfile.TemporaryDirectory()))
        self._sockets.chmod(0o777)  # Envoy has another user
        self._numbers = count()
        self._peers: dict[str, Agent] = {}
        self._registered: list[tuple[Agent, str]] = []
        self._instances: dict[Any, tuple[Agent, str]] = {}
        #: By the address of its application: where a sidecar listens.
        self.sidecars: dict[Any, tuple[str, int]] = {}
        self.home = self._agent("home")

    def listener(self, path: str, backlog: int = 128) -> socket.socket:
        """Return a listener of the family that the path's destination needs."""
        if not path.endswith("-unix"):
            return self.enter_context(
                socket.create_server((self.home.host, free_port(self.home.host)), backlog=backlog)
            )
        file = self._sockets / f"{next(self._numbers)}.sock"
        listener = self.enter_context(socket.create_server(str(file), family=socket.AF_UNIX, backlog=backlog))
        file.chmod(0o666)
        return listener

    def open(self, path: str, applications: Sequence[Any], *, resolver: Any = None, **upstream: Any) -> Way:
        """Register a service with applications at these addresses, and a caller. `upstream` adds to its upstream."""
        caller, *between, destination = path.split()
        service = self.new_name("service")
        site = self.peer(between[0]) if between else self.home
        self.add_instances(site, service, destination, applications)
        if destination == "terminating":
            self.add_terminating_gateway(site, service)
        if between:
            upstream |= {"DestinationPeer": site.name, "MeshGateway": {"Mode": MODES[between[0]]}}
        if resolver is not None:
            write(site, entry("service-resolver", service, **resolver))
        name = self.new_name("caller")
        return Way(self.add_caller(name, caller, service, upstream), service, site, name)

    def new_name(self, prefix: str) -> str:
        return f"{prefix}-{next(self._numbers)}"

    def add_terminating_gateway(self, site: Agent, *services: str) -> None:
        name = f"to-{services[0]}"
        write(site, entry("terminating-gateway", name, Services=[{"Name": one} for one in services]))
        self._register(site, Name=name, Kind="terminating-gateway", Port=free_port(site.host))

    def add_instances(
        self, site: Agent, service: str, hop: str, applications: Sequence[Any], weight: int = 1, version: str = "v1"
    ) -> None:
        """Register an instance for each address. The hop "native" has no sidecar, so its callers dial that address."""
        sidecars = []
        for address in applications:
            name = f"{service}-{next(self._numbers)}"
            check = {"CheckID": name, "Name": "up", "TTL": "1h", "Status": "passing", "DisableFlapDamping": True}
            health = {"Checks": [check], "Weights": {"Passing": weight, "Warning": 1}}
            fields: dict[str, Any] = {} if isinstance(address, str) else {"Address": address[0], "Port": address[1]}
            if hop in ("terminating", "native"):
                fields |= health | {"Connect": {"Native": hop == "native"}}
            else:
                proxy = {"LocalServiceAddress": address[0]} if fields else {"LocalServiceSocketPath": address}
                proxy["Config"] = {"engine": hop.removesuffix("-unix")}
                sidecar = {"Address": site.host, "Port": free_port(site.host), "Proxy": proxy, **health}
                fields["Connect"] = {"SidecarService": sidecar}
                sidecars.append((site.host, sidecar["Port"]))
            self._register(site, ID=name, Name=service, Meta={"version": version}, **fields)
            self._instances[address] = site, name
        for at in sidecars:  # a caller would otherwise avoid them for a while
            eventually("the sidecar listens", partial(_listens, *at), 30, 0.05)
        self.sidecars |= dict(zip(applications, sidecars))

    def fail_check(self, application: Any) -> None:
        """Make an instance critical. Its application and its sidecar keep running."""
        site, name = self._instances[application]
        site.api.done(f"/v1/agent/check/fail/{name}")

    def pass_check(self, application: Any) -> None:
        site, name = self._instances[application]
        site.api.done(f"/v1/agent/check/pass/{name}")

    def clear(self) -> None:
        """Deregister all services, so that their processes end."""
        while self._registered:
            agent, service_id = self._registered.pop()
            agent.api.put(f"/v1/agent/service/deregister/{service_id}")

    def _agent(self, name: str) -> Agent:
        flags = [ONE_THREAD, f'-hcl=proxy {{ socket_dirs = ["{self._sockets}"], drain_timeout = "0s" }}']
        flags.append(f"-hcl=ports {{ grpc = {free_port('127.0.0.1')} }}")
        agent = self.processes.agent(name, "-dev", *flags, env=self._environment)
        eventually(f"{name} is ready", agent.is_registered, 20)
        return agent

    def peer(self, hop: str) -> Agent:
        """Return the site behind this kind of mesh gateway."""
        if hop not in self._peers:
            site = self._peers[hop] = self._agent(hop)
            if hop == "envoy-gateway":
                gateway_sites.gateway(site, Proxy={"Config": {"supervise": False}})
                environment = self._environment | {"CONSUL_HTTP_ADDR": site.api.address}
                words = ["connect", "envoy", "-gateway=mesh", f"-admin-bind={site.host}:{free_port(site.host)}"]
                self.processes.start([*ROSTRA, *words, "--", "--concurrency", "1", "-l", "warn"], env=environment)
            elif hop != "site":
                for _ in range(2):
                    gateway_sites.gateway(site, ID=f"gateway-{next(self._numbers)}")
                if hop == "gateways":
                    gateway_sites.gateway(self.home)
            gateway_sites.peer(site, self.home)
            exports = [{"Name": "*", "Consumers": [{"Peer": "home"}]}]
            allowed = [{"Name": "*", "Peer": "home", "Action": "allow"}]
            intentions = entry("service-intentions", "*", Sources=allowed)
            write(site, entry("exported-services", "default", Services=exports), intentions)
        return self._peers[hop]

    def add_caller(self, name: str, hop: str, service: str, upstream: dict[str, Any], limit: int = 0) -> Any:
        """Register a sidecar or gateway, and return where it listens. `limit` is its `MaxConnections`."""
        home = self.home
        target = {"Name": service}
        limits = {"MaxConnections": limit} if limit else {}
        address: Any = home.host, free_port(home.host)
        listener = {"Port": address[1], "Protocol": "tcp"}
        if hop == "ingress":
            write(home, entry("ingress-gateway", name, Listeners=[listener | {"Services": [target | limits]}]))
            self._register(home, Name=name, Kind="ingress-gateway")
        elif hop == "api":
            route = entry("tcp-route", name, Parents=[{"Name": name}], Services=[target | some(Limits=limits)])
            write(home, entry("api-gateway", name, Listeners=[listener | {"Name": "only"}]), route)
            self._register(home, Name=name, Kind="api-gateway")
        else:
            if limit:
                write(home, entry("service-defaults", name, UpstreamConfig={"Defaults": {"Limits": limits}}))
            bind = {"LocalBindAddress": address[0], "LocalBindPort": address[1]}
            if hop.endswith("-unix"):
                address = str(self._sockets / f"{name}.sock")
                bind = {"LocalBindSocketPath": address}
            upstreams = [{"DestinationName": service, **bind, **upstream}]
            proxy = {"Upstreams": upstreams, "Config": {"engine": hop.removesuffix("-unix")}}
            sidecar = {"Port": free_port(home.host), "Checks": [], "Proxy": proxy}
            self._register(home, Name=name, Connect={"SidecarService": sidecar})
        return address

    def _register(self, agent: Agent, **fields: Any) -> None:
        agent.api.done(_REGISTER, {"Address": agent.host, **fields})
        self._registered.append((agent, fields.get("ID", fields["Name"])))


def _listens(host: str, port: int) -> bool:
    """Do not connect to find out, because the oldest Envoy would dial its application."""
    return (socket.inet_aton(host), port) in {
        (address, number) for address, number, _ in tcp_listeners(stops_early=True)
    }


_REGISTER = "/v1/agent/service/register"
#: The hops between two sites, with their mesh gateway modes. `gateways` has built-in gateways at both sites.
#: `fallback` has them at the destination's site only, where callers use them if they cannot connect directly.
MODES = {"site": "none", "gateways": "local", "envoy-gateway": "remote", "fallback": ""}
