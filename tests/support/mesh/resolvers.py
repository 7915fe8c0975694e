"""Generate the resolvers and limits with which a TCP caller reaches an application, and set them up."""

import select
import socket
import threading
from contextlib import ExitStack, suppress
from random import Random
from typing import Any, NamedTuple

from tests.support.mesh.tcp_paths import MODES, TcpPaths, Way
from tests.support.mesh_entries import entry
from tests.support.processes import free_port
from tests.support.traffic import write

#: "site" is failover between this site and another one.
KINDS = ("plain", "subset", "service", "subsets", "site")
_SUBSETS = {name: {"Filter": f"Service.Meta.version == {name}"} for name in ("v1", "v2")}
_HANG_S = 60


class Resolver(NamedTuple):
    """`kind` says how the resolver names its targets. Unless `has_failed_over`, the first target has the instance."""

    kind: str
    caller: str
    destination: str
    has_failed_over: bool = False
    between: str = "site"
    limit: int = 0
    has_passive_check: bool = False


def generate(seed: int, kind: str, caller: str) -> Resolver:
    random = Random(f"{seed} {kind} {caller}")
    has_failed_over = kind not in ("plain", "subset") and random.random() < 0.5
    between = random.choice(("site", "gateways")) if kind == "site" else "site"
    has_passive_check = caller in ("builtin", "envoy") and random.random() < 0.25
    destination = random.choice(("builtin", "envoy"))
    return Resolver(kind, caller, destination, has_failed_over, between, random.randint(3, 6), has_passive_check)


def open_resolved(paths: TcpPaths, resolver: Resolver, application: Any, gate: Gate | None = None) -> Way:
    """Set up a resolver that leads to `application`, through `gate` if there is one.

    A later target that must never be chosen has an instance that does not respond.
    """
    service = paths.new_name("service")
    spare = paths.new_name("spare")
    far = paths.peer(resolver.between) if resolver.kind == "site" else paths.home
    remote = {"Targets": [{"Peer": far.name, "Service": spare}]}
    fields: dict[str, Any] = {
        "plain": {},
        "subset": {"Subsets": _SUBSETS, "DefaultSubset": "v1"},
        "service": {"Failover": {"*": {"Service": spare}}},
        "subsets": {"Subsets": _SUBSETS, "DefaultSubset": "v1", "Failover": {"v1": {"ServiceSubset": "v2"}}},
        "site": {"Failover": {"*": remote}},
    }[resolver.kind]
    write(paths.home, entry("service-resolver", service, ConnectTimeout=f"{_HANG_S}s", **fields))
    later = service if "Subsets" in fields else spare
    site, name, version = (far, later, "v2") if resolver.has_failed_over else (paths.home, service, "v1")
    paths.add_instances(site, name, resolver.destination, [application], version=version)
    if gate:
        gate.sidecar = paths.sidecars[application]
        paths.fail_check(application)
        paths.add_instances(site, name, "native", [gate.address], version=version)
    if not (resolver.has_failed_over or resolver.has_passive_check or resolver.kind == "site"):
        paths.add_instances(paths.home, later, "native", [paths.listener("native").getsockname()], version="v2")
    upstream: dict[str, Any] = {"MeshGateway": {"Mode": MODES[resolver.between]}}
    if resolver.has_passive_check:
        upstream["Config"] = {"passive_health_check": {"max_failures": 3}}
    caller = paths.new_name("caller")
    return Way(paths.add_caller(caller, resolver.caller, service, upstream, resolver.limit), name, site, caller)


class Gate(ExitStack):
    """Stands for the network in front of `sidecar`. By its `mode`, it relays, holds or refuses new connections."""

    def __init__(self, host: str) -> None:
        super().__init__()
        self.address = host, free_port(host)
        self.sidecar = "", 0
        self.mode = "relay"
        self.accepted = 0
        self.held: list[socket.socket] = []
        self._listener = self.enter_context(socket.create_server(self.address))
        self.callback(self._listener.shutdown, socket.SHUT_RDWR)
        threading.Thread(target=self._accept, daemon=True).start()

    def release(self, connection: socket.socket) -> None:
        threading.Thread(target=self._relay, args=(connection,), daemon=True).start()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                connection = self._listener.accept()[0]
                self.accepted += 1
                if self.mode == "hold":
                    self.held.append(self.enter_context(connection))
                elif self.mode == "refuse":
                    connection.close()
                else:
                    self.release(connection)

    def _relay(self, connection: socket.socket) -> None:
        with suppress(OSError, ValueError), connection, socket.create_connection(self.sidecar, _HANG_S) as sidecar:
            others = {connection: sidecar, sidecar: connection}
            while others:
                for source in select.select([*others], [], [])[0]:
                    if data := source.recv(1 << 16):
                        others[source].sendall(data)
                    else:
                        others.pop(source).shutdown(socket.SHUT_WR)
