"""Build a mesh of real agents and proxies for one combination of features.

The agent `back` hosts `api` (HTTP, in two versions) and `db` (TCP). The agent `front`, at the same site, hosts the
callers. A second site has one agent, `far`, with callers of the same names. Use this inside a private network
namespace, because transparent mode installs nftables rules.
"""

import base64
import ctypes
import os
import socket
from contextlib import ExitStack, closing
from http.client import HTTPConnection
from itertools import combinations, product
from types import SimpleNamespace
from typing import Any, NamedTuple

from rostra.agent.proxies.xds.program import user_ids
from rostra.mesh.virtual import virtual_address
from tests.support import gateway_sites
from tests.support.mesh_entries import entry
from tests.support.processes import Agent, Answer, EchoServer, Processes, eventually, free_port
from tests.support.releases import PREVIOUS_LEVEL_VERSION, release
from tests.support.traffic import ONE_THREAD, App, At, ask, serve, write

SERVICES = ("api", "db")
_libc = ctypes.CDLL(None)


class Selection(NamedTuple):
    """One value of each dimension."""

    sites: str
    tcp_engine: str
    process: str
    upstreams: str
    path: str  # the gateway is a terminating gateway at one site, and a pair of mesh gateways between two
    versions: str  # which agent runs the release of the previous feature level

    def __str__(self) -> str:
        return "-".join(self)


DIMENSIONS = (
    ("single", "linked", "peered"),
    ("builtin", "envoy"),
    ("own", "shared"),
    ("explicit", "transparent"),
    ("direct", "gateway"),
    ("current", "old_caller", "old_destination"),
)


def pairwise(first: list[Selection]) -> list[Selection]:
    """Extend `first` until every two values of different dimensions occur together in some selection."""
    pairs = {Selection(*values): set(combinations(values, 2)) for values in product(*DIMENSIONS)}
    chosen = list(first)
    while missing := set().union(*pairs.values()).difference(*(pairs[one] for one in chosen)):
        chosen.append(max(pairs, key=lambda one: len(pairs[one] & missing)))
    return chosen


class Caller(NamedTuple):
    """An application that calls `api` and `db` through its sidecar."""

    agent: Agent
    name: str
    site: str  # as the destination names it; "" for its own
    addresses: dict[str, At]
    user_id: int = 0

    @property
    def source(self) -> str:
        """Return the name under which the destination's site reports this caller."""
        return f"peer:{self.site}/{self.name}" if self.site else self.name

    def connect(self, service: str) -> socket.socket:
        # nftables matches the file system user of the thread that created the socket.
        previous = _libc.setfsuid(self.user_id)
        try:
            return socket.create_connection(self.addresses[service], 20)
        finally:
            _libc.setfsuid(previous)

    def request(self, path: str = "/", **headers: str) -> Answer:
        with closing(HTTPConnection("api")) as connection:
            connection.sock = self.connect("api")
            return ask(connection, path, **headers)


class Mesh:
    """The running agents, services and gateways of a selection."""

    def __init__(self, selection: Selection, processes: Processes, stack: ExitStack) -> None:
        self.selection = selection
        self._processes = processes
        self._start_agents()
        self.apps = [stack.enter_context(closing(App(self.back.host, version))) for version in ("v1", "v2")]
        self.db = stack.enter_context(closing(EchoServer(self.back.host, "db")))
        self._register_services()
        if self.far:
            self._connect_sites(self.far)

    @property
    def has_terminating_gateway(self) -> bool:
        return self.selection.path == "gateway" and not self.far

    def callers(self, name: str) -> list[Caller]:
        """Register a caller of this name at each site. The local one comes first."""
        found = [self._caller(self.front, name, "")]
        if self.far:
            found.append(self._caller(self.far, name, "far"))
        return found

    def intend(self, service: str, **rules: dict[str, Any]) -> None:
        """Give each named caller its rule, at whichever site it is, and deny all others."""
        sources = [{"Name": name, **rule} for name, rule in (rules | {"*": {"Action": "deny"}}).items()]
        if self.selection.sites == "peered":
            sources += [source | {"Peer": "far"} for source in sources]
        write(self.server, entry("service-intentions", service, Sources=sources))

    def start_agent(self, name: str, *flags: str, env: dict[str, str] | None = None) -> Agent:
        shared = str(self.selection.process == "shared").lower()
        settings = f'-hcl=proxy {{ shared = {shared}, tcp_engine = "{self.selection.tcp_engine}" }}'
        data = self._processes.directory / name
        agent = self._processes.agent(name, settings, self._secret, ONE_THREAD, *flags, data_dir=data, env=env)
        self.agents[name] = agent
        return agent

    def _start_agents(self) -> None:
        sites = self.selection.sites
        calling = "front" if sites == "single" else "far"
        old = {"old_caller": calling, "old_destination": "back"}.get(self.selection.versions)
        self._secret = f"-encrypt={base64.b64encode(os.urandom(32)).decode()}"
        self.agents: dict[str, Agent] = {}

        def start(name: str, *flags: str) -> Agent:
            env = release(PREVIOUS_LEVEL_VERSION, self._processes.directory) if name == old else None
            return self.start_agent(name, *flags, env=env)

        # Servers are upgraded first, so an old agent at the destination's site is a client.
        self.server = start("front" if old == "back" else "back", "-server", "-bootstrap")
        address = f"{self.server.host}:{self.server.ports.server}"
        start(
            "back" if old == "back" else "front",
            f"-retry-join={self.server.host}:{self.server.ports.serf}",
            "-retry-interval=1s",
        )
        if sites != "single":
            link = [f"-retry-join-wan={address}", "-retry-interval-wan=1s"] if sites == "linked" else []
            start("far", "-server", "-bootstrap", "-datacenter=far", *link)
        for name, agent in self.agents.items():
            eventually(f"{name} is ready", agent.is_registered, 20, 0.1)
        self.back = self.agents["back"]
        self.front = self.agents["front"]
        self.far = self.agents.get("far")

    def _register_services(self) -> None:
        subsets = {app.name: {"Filter": f"Service.Meta.version == {app.name}"} for app in self.apps}
        resolver = entry("service-resolver", "api", DefaultSubset="v1", Subsets=subsets)
        write(self.server, entry("service-defaults", "api", Protocol="http"), resolver)
        database = SimpleNamespace(name="db", host=self.db.host, port=self.db.port)
        for name, app in (("api", self.apps[0]), ("api", self.apps[1]), ("db", database)):
            if self.has_terminating_gateway:
                service = {"ID": app.name, "Name": name, "Port": app.port, "Meta": {"version": app.name}}
                self.back.api.done("/v1/agent/service/register", service)
            else:
                serve(self.back, name, app, app.name)
        if self.has_terminating_gateway:
            write(self.server, entry("terminating-gateway", "gateway", Services=[{"Name": name} for name in SERVICES]))
            gateway_sites.gateway(self.back, Kind="terminating-gateway")

    def _connect_sites(self, far: Agent) -> None:
        if self.selection.sites == "peered":
            gateway_sites.peer(self.server, far)
            exports = [{"Name": name, "Consumers": [{"Peer": "far"}]} for name in SERVICES]
            write(self.server, entry("exported-services", "default", Services=exports))
            target = {"Peer": self.server.name}
            self._remote_upstream = {"DestinationPeer": self.server.name}
        else:
            eventually("the sites are linked", lambda: far.api.get("/v1/catalog/nodes?dc=dc1").json(), 20, 0.1)
            target = self._remote_upstream = {"Datacenter": "dc1"}
        mode = "local" if self.selection.path == "gateway" else "none"
        write(far, entry("proxy-defaults", "global", MeshGateway={"Mode": mode}))
        write(far, entry("service-defaults", "api", Protocol="http"))
        if self.selection.path == "gateway":
            gateway_sites.gateway(self.back)
            gateway_sites.gateway(far)
        if self.selection.upstreams == "transparent":  # a virtual IP stands for a local name
            write(far, *(entry("service-resolver", name, Redirect={"Service": name} | target) for name in SERVICES))

    def _caller(self, agent: Agent, name: str, site: str) -> Caller:
        addresses = {service: (agent.host, free_port(agent.host)) for service in SERVICES}
        upstreams = [
            {"DestinationName": service, "LocalBindAddress": host, "LocalBindPort": port}
            for service, (host, port) in addresses.items()
        ]

        def register(**proxy: Any) -> None:
            # `mesh check` needs a running application, so the echo server stands in for it.
            sidecar = {
                "Port": free_port(agent.host),
                "Checks": [],
                "Proxy": proxy | {"LocalServiceAddress": self.db.host},
            }
            service = {"Name": name, "Port": self.db.port, "Connect": {"SidecarService": sidecar}}
            agent.api.done("/v1/agent/service/register", service)

        if self.selection.upstreams == "explicit":
            register(Upstreams=[upstream | (self._remote_upstream if site else {}) for upstream in upstreams])
            return Caller(agent, name, site, addresses)
        # Listed upstreams let a denied caller reach the destination, which must then refuse it.
        port = user_id = free_port("127.0.0.1")
        listed = upstreams if site or name != "web" else []
        register(Mode="transparent", TransparentProxy={"OutboundListenerPort": port}, Upstreams=listed)
        flags = f"-proxy-id={name}-sidecar-proxy", f"-proxy-uid={user_ids()[0]}", f"-uid={user_id}", "-undo-after=10m"
        agent.said("connect", "redirect-traffic", *flags)
        return Caller(agent, name, site, {service: (virtual_address(service), 80) for service in SERVICES}, user_id)
