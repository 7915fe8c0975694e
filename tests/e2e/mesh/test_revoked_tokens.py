"""A deny takes effect at the built-in proxy and at Envoy, whatever has happened to the proxy's token."""

import asyncio
import base64
import http.client
import json
import os
import signal
import socket
import ssl
import uuid
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from typing import Any

import pytest

from rostra.agent.proxies.xds.program import find_envoy
from rostra.connect import Service
from tests.support.acl.grants import Grant, _numbers, acl_flag, rules
from tests.support.mesh.connections import echoes_over_tls
from tests.support.mesh_entries import entry, intentions
from tests.support.processes import ROSTRA, Agent, Ports, Processes, eventually, free_port, new_host
from tests.support.traffic import ONE_THREAD, App, At, ask, caller, mesh_client, needs_envoy, over_tls, status, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]

#: The built-in proxy serves the first, Envoy the second.
PROTOCOLS = ("tcp", "http")


@dataclass
class Callee:
    """A service with a sidecar that `web` may call. Calls go straight to the sidecar, so that it alone decides."""

    agent: Agent
    name: str
    app: App
    port: int
    web: Any
    server_name: str = "sidecar"

    @classmethod
    def of(cls, agent: Agent, app: App, protocol: str) -> Callee:
        name = f"{protocol}-{next(_numbers)}"
        write(agent, entry("service-defaults", name, Protocol=protocol), intentions(name, web="allow"))
        return cls(agent, name, app, free_port(agent.host), mesh_client(agent, "web"))

    def register(self, secret: str = "", upstreams: Sequence[Any] = (), **config: Any) -> None:
        proxy = {"LocalServiceAddress": self.app.host, "Upstreams": upstreams, "Config": config}
        sidecar = {"Port": self.port, "Checks": [], "Proxy": proxy}
        service = {"Name": self.name, "Port": self.app.port, "Connect": {"SidecarService": sidecar}}
        self.agent.api.done(f"/v1/agent/service/register?token={secret}", service)

    def connect(self) -> http.client.HTTPConnection:
        return over_tls((self.agent.host, self.port), self.web, self.server_name)

    def answers(self, connection: http.client.HTTPConnection | None = None) -> bool:
        """On that connection, or on a new one."""
        try:
            with ExitStack() as stack:
                return ask(connection or stack.enter_context(closing(self.connect()))).status == 200
        except OSError, http.client.HTTPException:
            return False

    def opens(self) -> None:
        eventually(f"{self.name} answers", self.answers, 20, 0.1)

    def is_listed(self) -> bool:
        return bool(self.agent.api.get(f"/v1/health/connect/{self.name}?passing").json())


@contextmanager
def closes(*callees: Callee, within_s: float = 5.0) -> Iterator[None]:
    """After the block and a deny, no call passes: neither on a new connection, nor on one from before the block."""
    with ExitStack() as stack:
        for one in callees:
            one.opens()
        kept = [[stack.enter_context(closing(one.connect())) for _ in range(2)] for one in callees]
        assert all(one.answers(connection) for one, pair in zip(callees, kept) for connection in pair)
        yield
        write(callees[0].agent, *(intentions(one.name, web="deny") for one in callees))
        for one, (used, idle) in zip(callees, kept):
            eventually(f"{one.name} refuses new connections", lambda one=one: not one.answers(), within_s)
            eventually(f"{one.name} refuses the open one", lambda one=one, c=used: not one.answers(c), within_s)
            assert not one.answers(idle)  # a listener that only drains would answer once more
    write(callees[0].agent, *(intentions(one.name, web="allow") for one in callees))


@dataclass
class Host:
    agent: Agent
    app: App
    grpc: At
    bystander: Callee  # shares Envoy with the others, and keeps its token


@pytest.fixture(scope="module")
def running(module_processes: Processes) -> Iterator[Host]:
    address = new_host()
    grpc = free_port(address)
    flags = acl_flag(str(uuid.uuid4())), ONE_THREAD, f"-hcl=ports {{ grpc = {grpc} }}"
    agent = module_processes.dev("n1", *flags, host=address)
    with closing(App(address, "app")) as app:
        bystander = Callee.of(agent, app, "http")
        bystander.register()
        yield Host(agent, app, (address, grpc), bystander)


@pytest.fixture
def host(running: Host) -> Iterator[Host]:
    running.bystander.opens()
    with closing(running.bystander.connect()) as connection:
        yield running
        assert running.bystander.answers(connection)
    for name, service in running.agent.api.get("/v1/agent/services").json().items():
        if service.get("Kind") != "connect-proxy" and name != running.bystander.name:
            running.agent.api.done(f"/v1/agent/service/deregister/{name}")


def both(agent: Agent, app: App, **token: Any) -> tuple[list[Callee], Grant]:
    callees = [Callee.of(agent, app, protocol) for protocol in PROTOCOLS]
    grant = Grant.of(agent, *(one.name for one in callees), **token)
    for one in callees:
        one.register(grant.secret)
    return callees, grant


def test_a_deleted_token_closes_its_proxies_until_they_are_registered_with_a_new_one(host: Host) -> None:
    agent = host.agent
    callees, grant = both(agent, host.app)
    with closes(*callees):
        assert [status(agent, one.name)["Engines"] for one in callees] == [["builtin"], ["envoy"]]
        grant.delete()
    for one in callees:
        eventually("callers no longer find it", lambda one=one: not one.is_listed())
    for command in (("proxy", "status", callees[0].name), ("mesh", "check", callees[1].name), ("doctor",)):
        done = agent.rostra(*command)
        assert done.status > 0
        assert grant.token["AccessorID"] in done.out
        assert grant.secret not in done.out
        assert "register the service again with a token that has service:write" in done.out
    new = Grant.of(agent, *(one.name for one in callees))
    for one in callees:
        one.register(new.secret)
    for one in callees:
        one.opens()
        eventually("callers find it", one.is_listed)
        assert status(agent, one.name)["TokenProblem"] is None


def test_a_narrowed_token_closes_its_proxies_until_it_has_the_permission_again(host: Host) -> None:
    callees, grant = both(host.agent, host.app)
    names = [one.name for one in callees]
    for narrowed, lacking in (('policy = "read"', "service:write"), ('policy = "write", intentions = "deny"', "read")):
        with closes(*callees):
            grant.set_rules(rules(*names, each=narrowed))
        assert lacking in status(host.agent, names[0])["TokenProblem"]["Reason"]
        eventually("callers no longer find them", lambda: not any(one.is_listed() for one in callees))
        grant.set_rules(rules(*names))
        eventually("callers find them", lambda: all(one.is_listed() for one in callees))
    with closes(*callees):
        grant.delete("role")


def test_an_expired_token_closes_its_proxies(host: Host) -> None:
    callees, grant = both(host.agent, host.app, ExpirationTTL="1m")
    with closes(*callees):
        expired = lambda: host.agent.api.get(f"/v1/acl/token/self?token={grant.secret}").status == 403  # noqa: E731
        eventually("the token has expired", expired, 70, 0.2)


def test_a_proxy_closes_although_it_cannot_resolve_the_address_of_an_upstream(host: Host) -> None:
    """Such a proxy polls without the hash of its snapshot. The resolver rejects this name without a DNS query."""
    agent = host.agent
    callee = Callee.of(host.agent, host.app, "tcp")
    sidecar = {"Kind": "connect-proxy", "Service": "far-proxy", "Port": 1, "Proxy": {"DestinationServiceName": "far"}}
    agent.api.done("/v1/catalog/register", {"Node": "far", "Address": "far..invalid", "Service": sidecar})
    grant = Grant.of(agent, callee.name)
    upstream = {"DestinationName": "far", "LocalBindAddress": agent.host, "LocalBindPort": free_port(agent.host)}
    callee.register(grant.secret, [upstream])
    with closes(callee):
        eventually("it has tried", lambda: "host name cannot be resolved" in agent.process.log)
        grant.delete()


def test_replacing_a_token_before_it_is_deleted_ends_no_connection(host: Host) -> None:
    callees, old = both(host.agent, host.app)
    new = Grant.of(host.agent, *(one.name for one in callees))
    with ExitStack() as stack:
        for one in callees:
            one.opens()
        kept = [stack.enter_context(closing(one.connect())) for one in callees]
        for one in callees:
            one.register(new.secret)
        old.delete()
        write(host.agent, *(intentions(one.name, web="allow", job="allow") for one in callees))
        for one, connection in zip(callees, kept):
            one.web = mesh_client(host.agent, "job")
            one.opens()  # so it follows intentions with the new token
            assert one.answers(connection)


def by_hand(host: Host, processes: Processes, kind: str, callee: Callee, secret: str) -> None:
    agent = host.agent
    flags = [f"-http-addr={agent.api.address}", f"-token={secret}"]
    if kind == "proxy":
        processes.start([*ROSTRA, "connect", "proxy", *flags, f"-sidecar-for={callee.name}"])
    elif kind == "unregistered":
        flags += [f"-listen={agent.host}:{callee.port}", f"-service-addr={host.app.host}:{host.app.port}"]
        processes.start([*ROSTRA, "connect", "proxy", *flags, f"-service={callee.name}"])
    else:
        start_envoy(host, processes, f"-sidecar-for={callee.name}", secret, is_delta=kind == "delta")


def start_envoy(host: Host, processes: Processes, proxy_flag: str, secret: str, *, is_delta: bool = True) -> None:
    agent = host.agent
    flags = [f"-admin-bind={agent.host}:{free_port(agent.host)}", "-grpc-addr={}:{}".format(*host.grpc)]
    bootstrap = agent.said("connect", "envoy", "-bootstrap", f"-token={secret}", proxy_flag, *flags)
    text = json.dumps(json.loads(bootstrap if is_delta else bootstrap.replace("DELTA_GRPC", "GRPC")))
    processes.start([find_envoy(), "--config-yaml", text, "--disable-hot-restart", "--concurrency", "1"])


def behind_gateway(callees: list[Callee], port: int) -> None:
    """Register them without sidecars, and send their calls to the terminating gateway on that port."""
    for one in callees:
        domain = one.agent.api.get("/v1/connect/ca/roots").json()["TrustDomain"]
        one.agent.api.done("/v1/agent/service/register", {"Name": one.name, "Port": one.app.port})
        one.port = port
        one.server_name = f"{one.name}.default.dc1.internal.{domain}"


def test_proxies_that_were_started_by_hand_close_when_their_own_token_is_refused(
    host: Host, processes: Processes
) -> None:
    kinds = {"proxy": "tcp", "unregistered": "tcp", "delta": "http", "sotw": "http"}
    callees = {kind: Callee.of(host.agent, host.app, protocol) for kind, protocol in kinds.items()}
    names = [one.name for one in callees.values()]
    grant = Grant.of(host.agent, *names)
    for kind, one in callees.items():
        if kind != "unregistered":
            one.register(supervise=False)
        by_hand(host, processes, kind, one, grant.secret)
    with closes(*callees.values()):
        grant.set_rules(rules())
    for kind in ("proxy", "delta"):
        assert grant.token["AccessorID"] in status(host.agent, callees[kind].name)["TokenProblem"]["Reason"]
    grant.set_rules(rules(*names))
    with closes(*callees.values()):
        assert status(host.agent, callees["proxy"].name)["TokenProblem"] is None
        grant.delete()


def test_gateways_close_what_their_token_may_no_longer_serve(host: Host) -> None:
    agent = host.agent
    port = free_port(host.agent.host)
    edge = (host.agent.host, free_port(host.agent.host))
    outside = [Callee.of(agent, host.app, "http") for _ in range(2)]
    names = [one.name for one in outside]
    grant = Grant.of(agent, "exit", "edge", *names)
    listener = {"Port": edge[1], "Protocol": "http", "Services": [{"Name": host.bystander.name, "Hosts": ["*"]}]}
    write(
        agent,
        entry("terminating-gateway", "exit", Services=[{"Name": name} for name in names]),
        entry("ingress-gateway", "edge", Listeners=[listener]),
        intentions(host.bystander.name, web="allow", edge="allow"),
    )
    for gateway in ({"Name": "exit", "Kind": "terminating-gateway", "Port": port}, {"Name": "edge"}):
        agent.api.done(f"/v1/agent/service/register?token={grant.secret}", {"Kind": "ingress-gateway"} | gateway)
    behind_gateway(outside, port)
    outside[1].opens()
    with closes(outside[0]):
        grant.set_rules(rules("exit", "edge", names[1]))
    assert outside[1].answers()
    assert f"{names[0]} is closed" in "".join(status(agent, "exit")["Problems"])
    eventually("the ingress gateway answers", lambda: ask(edge).status == 200, 20, 0.1)
    with closing(http.client.HTTPConnection(*edge, timeout=60)) as kept:
        assert ask(kept).status == 200
        with closes(outside[1]):
            grant.delete()
        eventually("the ingress gateway has closed", lambda: not outside[1].answers(kept), 5)


def test_a_terminating_gateway_closes_only_the_services_that_the_token_of_its_process_lacks(
    host: Host, processes: Processes
) -> None:
    agent = host.agent
    port = free_port(host.agent.host)
    kept, added = outside = [Callee.of(agent, host.app, "http") for _ in range(2)]
    gateway = {"Name": "egress", "Kind": "terminating-gateway", "Port": port, "Proxy": {"Config": {"supervise": False}}}
    agent.api.done("/v1/agent/service/register", gateway)
    behind_gateway(outside, port)
    grant = Grant.of(agent, "egress", kept.name)
    write(agent, entry("terminating-gateway", "egress", Services=[{"Name": kept.name}]))
    start_envoy(host, processes, "-proxy-id=egress", grant.secret)
    kept.opens()
    with closing(kept.connect()) as connection:
        assert kept.answers(connection)
        write(agent, entry("terminating-gateway", "egress", Services=[{"Name": one.name} for one in outside]))
        reason = f"'{grant.token['AccessorID']}' lacks service:write on {added.name}"
        eventually("the status names the token", lambda: reason in "".join(status(agent, "egress")["Problems"]), 5)
        assert kept.answers() is True
        assert added.answers() is False
        grant.set_rules(rules("egress", kept.name, added.name))
        with closes(added):
            grant.set_rules(rules("egress", kept.name))
        assert kept.answers(connection)


def test_a_native_service_closes_open_connections_after_a_deny_and_when_its_token_is_refused(host: Host) -> None:
    agent = host.agent

    async def echo(reader: asyncio.StreamReader, writer: asyncio.StreamWriter, source: str) -> None:
        while data := await reader.read(1):
            writer.write(data)

    def call(at: At, source: str) -> Any:
        return mesh_client(agent, source).wrap_socket(socket.create_connection(at, 60))

    def with_streams(at: At) -> None:
        with call(at, "web") as web, call(at, "job") as job:
            assert echoes_over_tls(web) is True
            assert echoes_over_tls(job) is True
            write(agent, intentions("vault", web="deny", job="allow"))
            eventually("the denied connection is closed", lambda: not echoes_over_tls(web), 5, 0.1)
            assert echoes_over_tls(job)

    async def serve() -> None:
        async with await vault.start_server(echo, agent.host, 0) as server:
            await asyncio.to_thread(with_streams, server.sockets[0].getsockname())

    grant = Grant.of(agent, "vault")
    write(agent, intentions("vault", web="allow", job="allow"))
    with Service("vault", http_addr=agent.api.address, token=grant.secret) as vault:
        asyncio.run(serve())
        with socket.create_server((agent.host, 0)) as listener, ThreadPoolExecutor() as pool:
            accepted = pool.submit(lambda: vault.accept(listener.accept()[0])[0])
            with call(listener.getsockname(), "job") as job, accepted.result():
                grant.delete()
                with suppress(ssl.SSLError, ConnectionError):  # a timeout fails the test
                    assert job.recv(1) == b""


def test_blocking_query_ends_when_its_token_loses_the_permission(host: Host) -> None:
    api = host.agent.api
    callee = Callee.of(host.agent, host.app, "tcp")
    callee.register(supervise=False)
    for lose in (Grant.delete, lambda grant: grant.set_rules("")):
        grant = Grant.of(host.agent, callee.name)
        parked = []
        for route in ("connect/ca/leaf/{}", "connect/proxy/{}-sidecar-proxy", "service/{}"):
            path = f"/v1/agent/{route.format(callee.name)}?token={grant.secret}"
            seen = api.get(path).headers
            known = f"hash={seen['X-Consul-ContentHash']}" if "leaf" not in route else f"index={seen['X-Consul-Index']}"
            parked.append(f"{path}&{known}")
        with ExitStack() as stack:
            connections = [stack.enter_context(closing(http.client.HTTPConnection(api.address))) for _ in parked]
            for connection, path in zip(connections, parked):
                connection.timeout = 30
                connection.request("GET", f"{path}&wait=5m")
            with ThreadPoolExecutor() as pool:  # those sent earlier are parked once these have waited
                assert {one.status for one in pool.map(api.get, (f"{path}&wait=200ms" for path in parked))} == {200}
            lose(grant)
            assert [connection.getresponse().status for connection in connections] == [403] * 3


@pytest.mark.long
def test_neither_the_leaf_nor_the_proxy_of_a_deleted_token_holds_up_a_rotation(processes: Processes) -> None:
    """On an agent of its own: any other leaf would be renewed at a random time within 30 seconds."""
    agent = processes.dev("n2", acl_flag(str(uuid.uuid4())), ONE_THREAD)
    api = agent.api
    grant = Grant.of(agent, "job", *PROTOCOLS)
    for name in PROTOCOLS:
        write(agent, entry("service-defaults", name, Protocol=name))
        service = {"Name": name, "Port": 1, "Connect": {"SidecarService": {"Port": free_port(agent.host)}}}
        api.done(f"/v1/agent/service/register?token={grant.secret}", service)
    eventually("both proxies have a leaf", lambda: all(status(agent, one)["LeafValidBefore"] for one in PROTOCOLS), 20)
    for _ in range(2):  # only a leaf that is requested again is renewed
        assert api.get(f"/v1/agent/connect/ca/leaf/job?token={grant.secret}").status == 200
    grant.delete()
    agent.said("connect", "ca", "rotate", "-detach")
    eventually("the rotation finishes", lambda: agent.rostra("connect", "ca", "rotate", "-finish").status == 0, 30, 1)
    gauges = api.get("/v1/agent/metrics").json()["Gauges"]
    assert [one["Value"] for one in gauges if "leaf-certs.failing" in one["Name"]] == [0]


def test_proxies_outlive_an_outage_but_not_a_token_deleted_while_the_agent_was_away(
    processes: Processes,
) -> None:
    addresses = new_host(), new_host()
    ports = Ports.free(addresses[0])
    data = processes.directory / "client"
    flags = [acl_flag(str(uuid.uuid4())), f"-encrypt={base64.b64encode(os.urandom(32)).decode()}", ONE_THREAD]
    flags.append('-hcl=acl { down_policy = "deny" }')  # then the agent answers 403 during the outage, too
    processes.start([*ROSTRA, "connect", "proxies", f"-data-dir={data}", f"-bind={addresses[1]}"])
    server = processes.agent(
        "s1", "-server", "-bootstrap", *flags, host=addresses[0], ports=ports, data_dir=processes.directory / "s1"
    )
    eventually("the unit runs", (data / "proxies.lock").exists)
    flags += [f"-retry-join={server.host}", "-retry-interval=1s", "-hcl=proxy { shared = true }"]
    grpc = addresses[1], free_port(addresses[1])
    flags.append(f"-hcl=ports {{ grpc = {grpc[1]} }}")
    client = processes.agent("c1", *flags, host=addresses[1], ports=ports, data_dir=data)
    eventually("it has joined", client.is_registered, 25)
    with closing(App(client.host, "app")) as app:
        callees, grant = both(client, app)
        bystander = Callee.of(client, app, "http")
        grant.agent = server
        bystander.register()
        own = Callee.of(client, app, "http")  # an Envoy that is started by hand, with a token of its own
        own.register(supervise=False)
        of_envoy = Grant.of(server, own.name)
        by_hand(Host(client, app, grpc, bystander), processes, "delta", own, of_envoy.secret)
        callees.append(own)
        upstreams = caller(client, "web", *(one.name for one in callees))
        for at in upstreams:
            eventually("web reaches it", lambda at=at: ask(at).status == 200, 20, 0.1)

        server_pid = server.server_pid()
        os.kill(server_pid, signal.SIGSTOP)
        try:
            client.process.stop()  # the proxies have to ask again, and no server can vouch for their token
            processes.restart(client)
            refused = lambda: client.process.log.count("/v1/agent/connect/proxy/") >= 4  # noqa: E731
            eventually("the agent has refused the proxies repeatedly", refused, 30, 0.2)
            assert [ask(at).status for at in upstreams] == [200] * 3
        finally:
            os.kill(server_pid, signal.SIGCONT)
        eventually("it has joined again", client.is_registered, 25)

        with closes(*callees, within_s=40):  # Envoy waits up to 30 s before it reconnects
            client.process.stop()
            grant.delete()
            of_envoy.delete()
            processes.restart(client)
            eventually("it has joined again", client.is_registered, 25)
        assert bystander.answers()
