"""A real Envoy loses the streams that are no longer allowed, and no others."""

import signal
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from dataclasses import dataclass
from http.client import HTTPConnection
from typing import Any

import pytest

from rostra.connect_proxy.hot_restart import DRAIN_S
from tests.support.identity_provider import running_provider
from tests.support.mesh.connections import UPGRADE, echoes, gets_closed
from tests.support.mesh_entries import entry
from tests.support.processes import ROSTRA, Agent, Processes, command_line, eventually, free_port, new_host
from tests.support.traffic import (
    ONE_THREAD,
    App,
    At,
    ask,
    caller,
    envoys_below,
    mesh_client,
    needs_envoy,
    over_tls,
    reaches,
    serve,
    status,
    write,
)

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]


@dataclass
class Site:
    """An agent with its proxies unit, and an HTTP application."""

    agent: Agent
    unit: Any
    app: App
    stack: ExitStack

    def websocket(self, at: At, headers: bytes = b"") -> socket.socket:
        def opened() -> socket.socket:
            connection = self.stack.enter_context(socket.create_connection(at, 20))
            connection.sendall(UPGRADE + headers + b"\r\n")
            assert connection.recv(4096).startswith(b"HTTP/1.1 101")
            return connection

        return eventually("a WebSocket opens", opened, 10, 0.2)

    def intend(self, **rules: Any) -> None:
        sources = [{"Name": name, **rule} for name, rule in rules.items()]
        write(self.agent, entry("service-intentions", "api", Sources=sources))


@pytest.fixture
def site(processes: Processes) -> Iterator[Site]:
    data = processes.directory / "data"
    host = new_host()
    unit = processes.start([*ROSTRA, "connect", "proxies", f"-data-dir={data}", f"-bind={host}"])
    eventually("the unit runs", (data / "proxies.lock").exists)
    agent = processes.server("s1", ONE_THREAD, data_dir=data, host=host)
    eventually("the agent is ready", agent.is_registered, 30)
    write(agent, entry("proxy-defaults", "global", Config={"protocol": "http"}))
    with ExitStack() as stack:
        yield Site(agent, unit, stack.enter_context(closing(App(host, "api"))), stack)


def denying(path: str) -> Any:
    return {"Permissions": [{"Action": "deny", "HTTP": {"PathPrefix": path}}]}


def test_only_denied_streams_are_closed_also_in_a_draining_process(site: Site) -> None:
    agent = site.agent
    serve(agent, "api", site.app)
    at = [caller(agent, name, "api")[0] for name in ("web", "batch", "path", "kept")]
    web, batch, path, kept = map(site.websocket, at)
    write(agent, entry("service-defaults", "api", MaxInboundConnections=9000))
    site.unit.send(signal.SIGHUP)
    eventually("a new Envoy serves", lambda: "Envoy has taken over" in site.unit.log, 10)
    assert all("--drain-time-s 86400" in command_line(pid) for pid in envoys_below(site.unit.pid))

    deny = {"Action": "deny"}
    site.intend(web=denying("/admin"), batch=deny, path=denying("/ws"), kept=deny | {"OpenConnections": "keep"})
    assert gets_closed(batch)
    assert gets_closed(path)
    assert echoes(kept)

    killed = agent.api.request("DELETE", "/v1/connect/connections?source=kept").json()
    assert {row["Direction"] for row in killed["Connections"]} == {"inbound", "outbound"}
    assert killed["OfEnvoy"] == []
    assert gets_closed(kept)
    assert echoes(web)
    assert status(agent, "api")["Notes"] == []

    server = {"HttpService": {"Target": {"URI": f"127.0.0.1:{free_port('127.0.0.1')}"}}}
    extension = {"Name": "builtin/ext-authz", "Arguments": {"Config": server}}
    write(agent, entry("service-defaults", "api", EnvoyExtensions=[extension]))
    assert gets_closed(web)


def test_idle_connections_are_listed_and_killed_by_their_caller(site: Site) -> None:
    agent = site.agent
    public = serve(agent, "api", site.app)
    (upstream,) = caller(agent, "web", "api")
    reaches(upstream, "api")
    idle = {name: over_tls(public, mesh_client(agent, name), "api") for name in ("intruder", "other")}
    idle["web"] = HTTPConnection(*upstream, timeout=20)
    for connection in idle.values():
        assert ask(site.stack.enter_context(closing(connection))).status == 200

    def asked(method: str, source: str) -> Any:
        response = agent.api.request(method, f"/v1/connect/connections?source={source}", timeout_s=60).json()
        return {(row["Direction"], row["Source"], row["Destination"]) for row in response["Connections"]}

    eventually("it is listed", lambda: asked("GET", "intruder") == {("inbound", "intruder", "api")}, 20)
    assert agent.said("connections", "kill", "-source=intruder") == "Connections ended: 1\n"
    assert gets_closed(idle["intruder"].sock)
    assert asked("DELETE", "web") == {("inbound", "web", "api"), ("outbound", "web", "api")}
    assert gets_closed(idle["web"].sock)
    assert ask(idle["other"]).status == 200

    with closing(over_tls(public, mesh_client(agent, "intruder"), "api")) as unused:
        done = agent.rostra("connections", "kill", "-source=intruder")
        assert done.status == 2
        assert "api-sidecar-proxy" in done.err
        agent.said("connections", "kill", "-destination=api")
        assert gets_closed(unused.sock)


def test_terminating_gateway_closes_the_streams_of_a_denied_ingress_gateway(site: Site) -> None:
    agent = site.agent
    port = free_port(agent.host)
    listener = {"Port": port, "Protocol": "http", "Services": [{"Name": "api"}]}
    write(agent, entry("ingress-gateway", "edge", Listeners=[listener]))
    write(agent, entry("terminating-gateway", "exit", Services=[{"Name": "api"}]))
    for service in (
        {"Name": "api", "Port": site.app.port},
        {"Name": "edge", "Kind": "ingress-gateway"},
        {"Name": "exit", "Kind": "terminating-gateway", "Port": free_port(agent.host)},
    ):
        agent.api.done("/v1/agent/service/register", service | {"Address": agent.host})
    web = site.websocket(*caller(agent, "web", "api"))
    edge = site.websocket((agent.host, port))

    def killed() -> Any:
        return agent.api.request("DELETE", "/v1/connect/connections?source=edge&destination=api").json()["Connections"]

    assert {row["Proxy"] for row in eventually("the gateways close a stream", killed)} <= {"edge", "exit"}
    assert gets_closed(edge)
    assert echoes(web)
    edge = site.websocket((agent.host, port))

    site.intend(edge={"Action": "deny"})
    assert gets_closed(edge)
    assert echoes(web)
    write(agent, entry("terminating-gateway", "exit", Services=[{"Name": "other"}]))
    assert gets_closed(web)


@pytest.mark.long
def test_stream_is_judged_by_its_token_and_by_the_service_that_it_reached(site: Site) -> None:
    agent = site.agent
    issuer = site.stack.enter_context(running_provider())
    keys = {"Remote": {"URI": f"{issuer.url}/login"}}
    write(agent, entry("jwt-provider", "Login", Issuer="login", JSONWebKeySet=keys))

    def require(**fields: Any) -> None:
        jwt = {"Providers": [{"Name": "Login", **fields}]}
        write(agent, entry("service-intentions", "api", JWT=jwt, Sources=[{"Name": "*", "Action": "allow"}]))

    def opened(**claims: str) -> socket.socket:
        return site.websocket(at, f"Authorization: Bearer {issuer.signed(iss='login', **claims)}\r\n".encode())

    serve(agent, "api", site.app)
    (at,) = caller(agent, "web", "api")
    anonymous = site.websocket(at)
    require()
    assert gets_closed(anonymous)
    admin = opened(role="admin")
    large = opened(role="admin", padding="é" * 5000)
    guest = opened(role="guest")
    require(VerifyClaims=[{"Path": ["role"], "Value": "admin"}])
    assert gets_closed(guest)
    assert agent.api.get("/v1/connect/connections").json()["Open"] == 4
    assert echoes(admin)
    assert echoes(large)

    serve(agent, "cache", site.app)  # under the same ID
    assert gets_closed(admin)
    assert gets_closed(large)


@pytest.mark.long
def test_handover_keeps_the_streams_and_idle_connections_that_envoy_still_has(site: Site) -> None:
    agent = site.agent
    serve(agent, "api", site.app)
    web = site.websocket(*caller(agent, "web", "api"))
    (at,) = caller(agent, "batch", "api")
    stream = site.websocket(at)
    idle = site.stack.enter_context(closing(HTTPConnection(*at, timeout=2 * DRAIN_S)))
    assert ask(idle).status == 200
    write(agent, entry("service-defaults", "api", MaxInboundConnections=9000))

    upstream = {"DestinationName": "api", "LocalBindAddress": at[0], "LocalBindPort": at[1]}
    proxy = {"Upstreams": [upstream], "Config": {"engine": "builtin"}}
    sidecar = {"Port": status(agent, "batch")["PublicListener"]["Port"], "Checks": [], "Proxy": proxy}
    agent.api.done("/v1/agent/service/register", {"Name": "batch", "Connect": {"SidecarService": sidecar}})
    idle.sock.settimeout(DRAIN_S + 15)
    with pytest.raises(TimeoutError):
        idle.sock.recv(1)
    assert ask(idle).status == 200
    assert echoes(stream)
    assert echoes(web)
    assert ask(at).status == 200
