"""With `proxy.tcp_engine = "envoy"`, a real Envoy serves TCP, and a deny closes only the denied connections."""

import asyncio
import ctypes
import errno
import signal
import socket
import struct
import uuid
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from types import SimpleNamespace

import pytest

from rostra.agent.proxies.envoy.admin import ask_admin
from tests.support.acl.grants import Grant, acl_flag
from tests.support.mesh.connections import gets_closed
from tests.support.mesh_entries import entry
from tests.support.processes import ROSTRA, Agent, EchoServer, Processes, eventually, free_port, new_host
from tests.support.traffic import ONE_THREAD, At, caller, flow, heard, mesh_client, needs_envoy, serve, status, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]

TCP_ENGINE = '-hcl=proxy { tcp_engine = "envoy" }'


@dataclass
class Site:
    """An agent, and an application `db` that greets and then echoes."""

    agent: Agent
    db: EchoServer
    stack: ExitStack

    def serve(self) -> None:
        serve(self.agent, "db", SimpleNamespace(name="db", host=self.db.host, port=self.db.port))

    def connect(self, at: At) -> socket.socket:
        eventually("db greets", lambda: heard(at) == b"db", 30)
        connection = self.stack.enter_context(socket.create_connection(at, 20))
        assert connection.recv(2) == b"db"
        return connection

    def intend(self, **denied: str) -> None:
        """Allow everyone except `denied`, whose values are their `OpenConnections`."""
        sources = [{"Name": name, "Action": "deny", "OpenConnections": what} for name, what in denied.items()]
        write(self.agent, entry("service-intentions", "db", Sources=[*sources, {"Name": "*", "Action": "allow"}]))

    def draining(self) -> int:
        """Return the number of filter chains that Envoy drains."""
        assert self.agent.data_dir
        name = self.agent.data_dir / "envoy" / status(self.agent, "db")["Envoy"]["Name"]
        page = asyncio.run(ask_admin(name, "stats", filter="total_(filter_chains|listeners)_draining"))
        first, second = (int(line.split()[1]) for line in page.splitlines())
        return first + second


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as found:
        yield found


def site_of(agent: Agent, stack: ExitStack) -> Site:
    eventually("the agent is ready", agent.is_registered, 30)
    return Site(agent, stack.enter_context(closing(EchoServer(agent.host, "db"))), stack)


def echoes(connection: socket.socket) -> bool:
    connection.sendall(b"?")
    return connection.recv(1) == b"?"


def test_deny_closes_only_the_denied_connections_also_after_a_restart(processes: Processes, stack: ExitStack) -> None:
    data = processes.directory / "data"
    host = new_host()
    processes.start([*ROSTRA, "connect", "proxies", f"-data-dir={data}", f"-bind={host}"])
    eventually("the unit runs", (data / "proxies.lock").exists)
    site = site_of(processes.server("s1", TCP_ENGINE, ONE_THREAD, data_dir=data, host=host), stack)
    agent = site.agent
    site.serve()
    at = {name: caller(agent, name, "db")[0] for name in ("web", "batch", "slow", "kept")}
    at["old"] = caller(agent, "old", "db", engine="builtin")[0]
    web, batch, slow, kept, old = map(site.connect, at.values())
    assert [status(agent, name)["Engines"] for name in ("db", "web", "old")] == [["envoy"], ["envoy"], ["builtin"]]
    flow(agent, "destination=db", Source="web")

    site.intend(batch="close", slow="1h", kept="keep")
    assert gets_closed(batch)
    eventually("new connections are denied", lambda: not any(heard(at[name]) for name in ("batch", "slow", "kept")))
    assert all(map(echoes, (web, slow, kept, old)))
    eventually("the agent logs it", lambda: "connections of Envoy closed" in agent.process.log)

    agent.process.stop(signal.SIGKILL)
    eventually("the agent is back", processes.restart(agent).is_registered, 30)
    site.intend(old="close", slow="1s", kept="keep")
    assert gets_closed(old)
    assert gets_closed(slow)
    assert all(map(echoes, (web, kept, site.connect(at["batch"]))))
    assert site.draining() == 0
    assert status(agent, "db")["Problems"] == []


def test_refused_token_closes_inbound_and_outbound_connections(processes: Processes, stack: ExitStack) -> None:
    site = site_of(processes.dev("acl", TCP_ENGINE, ONE_THREAD, acl_flag(str(uuid.uuid4()))), stack)
    agent = site.agent
    port = free_port(site.agent.host)
    upstream = {"DestinationName": "db", "LocalBindAddress": agent.host, "LocalBindPort": port}
    grants = {name: Grant.of(agent, name) for name in ("db", "batch")}
    for name, proxy in (("db", {"LocalServiceAddress": agent.host}), ("batch", {"Upstreams": [upstream]})):
        sidecar = {"Port": free_port(agent.host), "Checks": [], "Proxy": proxy}
        service = {"Name": name, "Port": site.db.port, "Connect": {"SidecarService": sidecar}}
        agent.api.done(f"/v1/agent/service/register?token={grants[name].secret}", service)
    site.intend()
    web = site.connect(*caller(agent, "web", "db"))
    batch = site.connect((agent.host, port))

    grants["batch"].delete()
    assert gets_closed(batch)
    assert echoes(web)
    grants["db"].delete()
    assert gets_closed(web)


@pytest.mark.long
def test_connection_reaches_the_application_from_its_handshake_until_the_deregistration(processes, stack) -> None:
    site = site_of(processes.dev("slow", TCP_ENGINE, ONE_THREAD, '-hcl=proxy { drain_timeout = "1s" }'), stack)
    agent = site.agent
    at = serve(agent, "db", SimpleNamespace(name="db", host=site.db.host, port=site.db.port))
    (of_batch,) = caller(agent, "batch", "db")
    batch = site.connect(of_batch)
    accepted = site.db.accepted
    slow = stack.enter_context(socket.create_connection(at, 20))
    site.intend(batch="2s")
    assert gets_closed(batch)  # so Envoy has reported the slow connection too, without a caller
    assert site.db.accepted == accepted
    web = stack.enter_context(mesh_client(agent, "web").wrap_socket(slow))
    assert web.recv(2) == b"db"
    agent.api.done("/v1/agent/service/deregister/db")
    assert gets_closed(web)


def forbid_pidfd_getfd() -> None:
    """Make the system call fail with EPERM in this process and its children, as systemd's SystemCallFilter does."""
    load_number = 0x20
    skip_unless = 0x15
    finish = 0x06
    steps = [(load_number, 0, 0, 0), (skip_unless, 0, 1, 438), (finish, 0, 0, 0x50000 | errno.EPERM)]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *s) for s in [*steps, (finish, 0, 0, 0x7FFF0000)]))
    libc = ctypes.CDLL(None)
    no_new_privileges = 38
    set_seccomp = 22
    assert libc.prctl(no_new_privileges, 1, 0, 0, 0) == 0
    assert libc.prctl(set_seccomp, 2, struct.pack("HP", 4, ctypes.addressof(code)), 0, 0) == 0


def test_without_permission_to_reset_a_deny_drains_the_listener(processes: Processes, stack: ExitStack) -> None:
    flags = ("-server", "-bootstrap", TCP_ENGINE, ONE_THREAD)
    data = processes.directory / "data"
    site = site_of(processes.agent("s1", *flags, data_dir=data, preexec_fn=forbid_pidfd_getfd), stack)
    site.serve()
    (at,) = caller(site.agent, "batch", "db")
    site.connect(at)
    (problem,) = status(site.agent, "db")["Problems"]
    assert "Operation not permitted" in problem
    assert "SystemCallFilter=pidfd_getfd" in problem
    assert site.draining() == 0
    site.intend(batch="close")
    eventually("Envoy drains the open connection", site.draining)
    eventually("new connections are denied", lambda: not heard(at))


@pytest.mark.long
def test_without_envoy_the_builtin_proxy_serves_and_the_status_says_so(processes: Processes, stack: ExitStack) -> None:
    processes.env["ROSTRA_ENVOY"] = str(processes.directory / "missing")
    site = site_of(processes.dev("bare", TCP_ENGINE), stack)
    site.serve()
    batch = site.connect(*caller(site.agent, "batch", "db"))
    found = status(site.agent, "db")
    assert found["Engines"] == ["builtin"]
    assert all(text in found["Problems"][0] for text in ("Envoy is not installed", "proxy.tcp_engine has no effect"))
    site.intend(batch="close")
    assert gets_closed(batch)
