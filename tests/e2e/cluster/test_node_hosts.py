"""A node is one host at one address: clones are refused, and a changed address is advertised.

Each host is a network namespace, so the default bind address and the default ports can be used.
"""

import base64
import os
import shutil
import signal
from collections.abc import Iterator, Sequence
from contextlib import closing

import pytest

from tests.support.isolation import inside, own_network
from tests.support.network import NETWORK, Network
from tests.support.processes import ROSTRA, Api, Process, Processes, dig_short, eventually, run

pytestmark = [pytest.mark.slow, pytest.mark.e2e, pytest.mark.netns]

SECRET = base64.b64encode(os.urandom(32)).decode()
TEMPLATE = '-bind={{ GetInterfaceIP "eth0" }}'
NAT_ADDRESS = f"{NETWORK}250"


class Host:
    process: Process

    def __init__(self, processes: Processes, namespace: str, address: str) -> None:
        self.processes = processes
        self.namespace = namespace
        self.address = address
        self.directory = processes.directory / namespace

    @property
    def api(self) -> Api:
        return Api(self.address, 8500)

    def start(self, name: str, *flags: str, command: Sequence[str] = (*ROSTRA, "agent")) -> None:
        self.name = name
        self.flags = flags
        common = ["-client=0.0.0.0", f"-encrypt={SECRET}", "-retry-interval=1s", f"-retry-join={NETWORK}11"]
        own = [f"-node={name}", f"-data-dir={self.directory}", *flags]
        self.process = self.processes.start([*inside(self.namespace), *command, *common, *own])

    def copy_data(self, original: Host) -> None:
        shutil.copytree(original.directory, self.directory, ignore=shutil.ignore_patterns("*.sock", "socket"))

    def register(self, service: str, **more: object) -> None:
        body = {"Name": service, "Port": 80, **more}
        eventually("the registration", lambda: self.api.put("/v1/agent/service/register", body).status == 200)

    def ip(self, verb: str, address: str) -> None:
        assert run(["ip", "-n", self.namespace, "address", verb, f"{address}/24", "dev", "eth0"]).status == 0

    def move(self) -> None:
        self.ip("del", self.address)
        self.address = self.address.replace(NETWORK, f"{NETWORK}1")
        self.ip("add", self.address)

    def lookup(self, service: str) -> list[str]:
        return dig_short(self.address, 8600, f"{service}.service.consul")

    def resolves(self, service: str, *addresses: str) -> None:
        eventually(f"{service} at {addresses}", lambda: self.lookup(service) == sorted(addresses), 15, 0.1)

    def logs(self, *words: str) -> None:
        eventually(f"a line with {words}", lambda: any(all(w in line for w in words) for line in self.process.lines))


@pytest.fixture
def hosts(processes: Processes) -> Iterator[list[Host]]:
    if os.geteuid() or not all(map(shutil.which, ("ip", "nft"))) or run(["unshare", "-n", "true"]).status:
        pytest.skip("needs root, network namespaces and nft")
    with own_network(), closing(Network(f"n{os.getpid()}h{n}" for n in range(6))) as network:
        run(["ip", "address", "add", f"{NETWORK}1/24", "dev", "br0"])
        yield [Host(processes, *host) for host in network.addresses.items()]


def start_servers(*servers: Host) -> None:
    for number, server in enumerate(servers):
        server.start(f"s{number}", "-server", f"-bootstrap-expect={len(servers)}")
    servers[0].resolves("consul", *(server.address for server in servers))


@pytest.mark.parametrize("advertised", ["", pytest.param(NAT_ADDRESS, marks=pytest.mark.long)])
def test_clone_is_refused_until_it_has_its_own_identity(hosts: list[Host], advertised: str) -> None:
    server, original, clone, *_ = hosts
    start_servers(server)
    original.start("c1", f"-advertise={advertised}")
    original.register("db")
    server.resolves("db", advertised or original.address)
    before = server.api.get("/v1/catalog/node/c1").json()

    clone.copy_data(original)
    clone.start("c1", *original.flags)
    clone.register("other")
    for host in (server, clone) if advertised else (server, clone, original):
        host.logs("clone", original.address, clone.address)
    clone.process.stop(signal.SIGINT)
    assert server.api.get("/v1/catalog/node/c1").json() == before

    shutil.rmtree(clone.directory)
    clone.start("c2")
    clone.register("other")
    server.resolves("other", clone.address)


@pytest.mark.long
def test_cloned_server_does_not_displace_the_original(hosts: list[Host]) -> None:
    servers = hosts[:3]
    clone = hosts[3]
    start_servers(*servers)
    original = max(servers, key=lambda host: (host.directory / "node-id").read_text())  # it dials the others

    clone.copy_data(original)
    clone.start(original.name, *original.flags)
    for host in (*servers, clone):
        host.logs("clone", original.address, clone.address)

    original.process.stop()
    original.start(original.name, *original.flags)
    eventually("a write", lambda: original.api.write_key("a", "b"))
    original.resolves("consul", *(server.address for server in servers))


@pytest.mark.long
def test_changed_address_is_advertised_or_fails_the_node(hosts: list[Host]) -> None:
    server, default, template, literal, nat, _ = hosts
    start_servers(server)
    default.start("default")
    template.start("template", TEMPLATE)
    literal.start("literal", f"-advertise={literal.address}")
    nat.start("nat", f"-advertise={NAT_ADDRESS}")
    template.register("web", Connect={"SidecarService": {}})
    clients = (default, template, literal, nat)
    for host in clients:
        host.register("db")
    lost = literal.address
    server.resolves("db", default.address, template.address, lost, NAT_ADDRESS)

    for host in clients:
        host.move()

    server.resolves("db", default.address, template.address, NAT_ADDRESS)
    tagged = server.api.get("/v1/catalog/node/default").json()["Node"]["TaggedAddresses"]
    assert set(tagged.values()) == {default.address}
    eventually("the sidecar's check", lambda: f"{template.address}:21000" in template.api.get("/v1/agent/checks").text)
    server.resolves("web-sidecar-proxy", template.address)
    literal.logs(lost, "no longer")
    literal.ip("add", lost)
    server.resolves("db", default.address, template.address, lost, NAT_ADDRESS)


@pytest.mark.long
def test_servers_advertise_their_changed_addresses(hosts: list[Host]) -> None:
    first, child, separate = servers = hosts[:3]
    first.start("s0", "-server", "-bootstrap-expect=3")
    child.start("s1", *first.flags)
    separate.start("s2", *first.flags, TEMPLATE, command=(*ROSTRA, "server"))
    eventually("the server process", (separate.directory / "server" / "socket").exists)
    separate.start("s2", *separate.flags)
    first.resolves("consul", *(server.address for server in servers))

    for host in (child, separate):
        host.move()
        eventually("the new peer", lambda host=host: f"{host.address}:" in first.api.get("/v1/status/peers").text)
        first.resolves("consul", *(server.address for server in servers))
        eventually("a write", lambda host=host: host.api.write_key("a", "b"))
    assert separate.process.tree() == [separate.process.pid]
