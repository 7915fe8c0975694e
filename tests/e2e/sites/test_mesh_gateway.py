"""Calls to a peer through the mesh gateways of both sites: those that the agents run, and Envoy."""

import os
import re
import signal
import socket
import ssl
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from functools import partial
from typing import NamedTuple

import pytest

from rostra.agent.proxies.xds.program import find_envoy
from rostra.wire.conventions.link_routing import LINK_REQUEST_NAME
from tests.support.gateway_sites import connected, export, gateway, peer, web
from tests.support.processes import (
    ROSTRA,
    Agent,
    Api,
    EchoServer,
    Processes,
    command_line,
    eventually,
    free_port,
    freeze,
    new_host,
    send,
)
from tests.support.traffic import At, serve, status, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


class Pair(NamedTuple):
    east: Agent  # exports `api`
    west: Agent
    gateway: At  # of east
    metrics: Api  # of that gateway
    to_api: At
    to_admin: At  # the named port of `api`


@pytest.fixture(scope="module")
def pair(module_processes: Processes) -> Iterator[Pair]:
    grpc = "-hcl=ports { grpc = %d }"  # for Envoy
    east, west = (module_processes.agent(name, "-dev", grpc % free_port("127.0.0.1")) for name in ("east", "west"))
    eventually("both agents are ready", lambda: east.is_registered() and west.is_registered(), 60)
    with closing(EchoServer(east.host, "api")) as api, closing(EchoServer(east.host, "admin")) as admin:
        api.name = "api-1"
        serve(east, "api", api, LocalServicePorts=[{"Name": "admin", "Port": admin.port}])
        metrics = Api(east.host, free_port(east.host))
        at = gateway(east, Proxy={"Config": {"envoy_prometheus_bind_addr": metrics.address}})
        gateway(west)
        peer(east, west)
        export(east, "west", "api")
        upstream = {"DestinationName": "api", "DestinationPeer": "east", "MeshGateway": {"Mode": "local"}}
        yield Pair(east, west, at, metrics, *web(west, upstream, upstream | {"DestinationPort": "admin"}))


def metric(pair: Pair, name: str, label: str) -> int:
    found = re.search(rf"^rostra_gateway_{name}{{.*{label}.*}} (\d+)$", pair.metrics.get("/metrics").text, re.MULTILINE)
    return int(found[1]) if found else 0


def trust_domain(agent: Agent) -> str:
    return agent.api.get("/v1/connect/ca/roots").json()["TrustDomain"]


def handshake(at: At, server_name: str) -> ssl.SSLSocket:
    """Connect without a certificate. In TLS 1.3 the client's handshake completes before a sidecar refuses it."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    with socket.create_connection(at, 30) as connection:
        return context.wrap_socket(connection, server_hostname=server_name)


def test_call_passes_both_gateways(pair: Pair) -> None:
    data = os.urandom(4 << 20)
    with connected(pair.to_api, b"api") as connection, ThreadPoolExecutor() as pool:
        sent = pool.submit(lambda: (connection.sendall(data), connection.shutdown(socket.SHUT_WR)))
        assert connection.makefile("rb").read() == data
        sent.result()
    eventually("the bytes are counted", lambda: metric(pair, "sent_bytes_total", 'site="west"') > len(data))


@pytest.mark.parametrize("name", ["api:v1", "a" * 64])
def test_service_whose_name_is_no_dns_label_is_reached(pair: Pair, name: str, request) -> None:
    with closing(EchoServer(pair.east.host, "odd")) as app:
        app.name = "odd"
        serve(pair.east, name, app)
        request.addfinalizer(lambda: pair.east.api.done("/v1/agent/service/deregister/odd"))
        export(pair.east, "west", "api", name)
        at = pair.west.host, free_port(pair.west.host)
        upstream = {"DestinationName": name, "DestinationPeer": "east", "MeshGateway": {"Mode": "remote"}}
        upstream |= {"LocalBindAddress": at[0], "LocalBindPort": at[1]}
        sidecar = {"Port": free_port(at[0]), "Proxy": {"Upstreams": [upstream]}}
        pair.west.api.done(
            "/v1/agent/service/register", {"ID": "2", "Name": "web", "Connect": {"SidecarService": sidecar}}
        )
        request.addfinalizer(lambda: pair.west.api.done("/v1/agent/service/deregister/2"))
        connected(at, b"odd").close()


def test_named_port_is_reached(pair: Pair) -> None:
    connected(pair.to_admin, b"admin").close()


def test_status_and_federation_states_show_the_gateway(pair: Pair) -> None:
    connected(pair.to_api, b"api").close()
    shown = status(pair.east, "gateway")
    assert shown["Engines"] == ["builtin"]
    assert shown["Problems"] == []
    assert shown["LeafValidBefore"] is None
    assert shown["PublicListener"] == {"Address": pair.gateway[0], "Port": pair.gateway[1]}
    assert status(pair.west, "gateway")["MeshGateway"] == {"Services": 1, "Sites": {"east": 1}}
    [(datacenter, [instance])] = pair.east.api.get("/v1/internal/federation-states/mesh-gateways").json().items()
    # a peer is not listed
    assert datacenter == "dc1"
    assert instance["Service"]["Port"] == pair.gateway[1]
    state = {"Datacenter": "dc1", "MeshGateways": [instance]}
    assert pair.east.api.get("/v1/internal/federation-states").json() == [state]
    assert pair.east.api.get("/v1/internal/federation-state/dc1").json() == {"State": state}
    assert pair.east.api.get("/v1/internal/federation-state/west").status == 404


def test_peer_cannot_use_the_names_of_federated_datacenters(pair: Pair) -> None:
    connected(pair.to_api, b"api").close()
    domain = trust_domain(pair.east)
    handshake(pair.gateway, f"api.default.default.west.external.{domain}").close()
    for name in (f"api.default.dc1.internal.{domain}", f"api.default.default.north.external.{domain}"):
        with pytest.raises(ssl.SSLError, match="UNRECOGNIZED_NAME"):
            handshake(pair.gateway, name)
    eventually("both are counted", lambda: metric(pair, "refused_total", 'reason="unknown_name"') >= 2)


def test_end_of_an_export_closes_connections_at_the_gateway(pair: Pair) -> None:
    # The sidecars would close the connection too, so they are stopped.
    sidecars = [pid for pid in pair.east.proxy_pids() if "-mesh-gateway" not in command_line(pid)]
    with connected(pair.to_api, b"api") as connection:
        try:
            for pid in sidecars:
                freeze(pid)
            export(pair.east, "west", "other")
            with pytest.raises(ConnectionResetError):
                connection.recv(1)
        finally:
            for pid in sidecars:
                send(pid, signal.SIGCONT)
            export(pair.east, "west", "api")


def test_gateway_works_without_its_agent_and_is_restarted_when_killed(pair: Pair) -> None:
    connected(pair.to_api, b"api").close()
    freeze(pair.east.process.pid)
    try:
        connected(pair.to_api, b"api", within_s=0.001).close()
    finally:
        pair.east.process.send(signal.SIGCONT)
    [pid] = [pid for pid in pair.east.proxy_pids() if "-mesh-gateway" in command_line(pid)]
    send(pid, signal.SIGKILL)
    eventually("the process has gone", lambda: pid not in pair.east.proxy_pids())
    connected(pair.to_api, b"api").close()


@pytest.mark.skipif(not find_envoy(), reason="needs Envoy")
def test_terminating_wildcard_is_exported_only_for_a_service_without_a_sidecar(pair: Pair) -> None:
    def register(**service: object) -> None:
        pair.east.api.done("/v1/catalog/register", {"Node": "far", "Address": pair.east.host, "Service": service})

    def imported() -> list[str]:
        return [row["Service"]["Kind"] for row in pair.west.api.get("/v1/health/connect/db?peer=east").json()]

    port = free_port(pair.east.host)
    register(Service="db", Port=port)
    register(Service="exit", Port=port, Kind="terminating-gateway")
    write(pair.east, {"Kind": "terminating-gateway", "Name": "exit", "Services": [{"Name": "*"}]})
    export(pair.east, "west", "api", "db")
    eventually("the gateway represents db", lambda: imported() == ["terminating-gateway"])
    register(Service="db-sidecar-proxy", Port=port, Kind="connect-proxy", Proxy={"DestinationServiceName": "db"})
    eventually("only the sidecar does", lambda: imported() == ["connect-proxy"], 5)
    pair.east.api.done("/v1/catalog/deregister", {"Node": "far"})
    export(pair.east, "west", "api")


def test_default_check_dials_an_address_that_the_gateway_binds(processes: Processes) -> None:
    def binding_elsewhere() -> dict[str, object]:
        host = new_host()
        addresses = {"other": {"address": host, "port": free_port(host)}}
        return {"envoy_gateway_no_default_bind": True, "envoy_gateway_bind_addresses": addresses}

    agent = processes.dev()
    gateway(agent, "own", Proxy={"Config": binding_elsewhere()})
    eventually("it passes with its own setting", partial(agent.api.passing, "own"))
    write(agent, {"Kind": "proxy-defaults", "Name": "global", "Config": binding_elsewhere()})
    gateway(agent, "central")
    eventually("it passes with the central setting", partial(agent.api.passing, "central"))


def test_gateway_that_hangs_fails_its_tcp_check(processes: Processes) -> None:
    agent = processes.dev()
    port = free_port(agent.host)
    gateway(agent, Port=port, Check={"TCP": f"{agent.host}:{port}", "Interval": "200ms", "Timeout": "1s"})
    eventually("it passes", partial(agent.api.passing, "gateway"), 20)
    [pid] = agent.proxy_pids()
    freeze(pid)
    try:
        eventually("it fails", lambda: not agent.api.passing("gateway"))
        assert "its process did not respond within 1s" in agent.api.get("/v1/agent/checks").text
    finally:
        send(pid, signal.SIGCONT)
    eventually("it passes again", partial(agent.api.passing, "gateway"))


def test_envoy_replaces_the_gateways_of_both_sites(pair: Pair, module_processes: Processes) -> None:
    ports = {}
    for agent in (pair.east, pair.west):
        agent.api.done("/v1/agent/service/deregister/gateway")
        at = ports[agent.name] = agent.host, free_port(agent.host)
        address = f"{at[0]}:{at[1]}"
        admin = f"{agent.host}:{free_port(agent.host)}"
        flags = ["-gateway=mesh", "-register", f"-address={address}", f"-wan-address={address}", f"-admin-bind={admin}"]
        command = [*ROSTRA, "connect", "envoy", *flags, "--", "--concurrency", "1"]
        module_processes.start(command, env={"CONSUL_HTTP_ADDR": agent.api.address})
    for agent in (pair.east, pair.west):
        eventually("Envoy passes its check", partial(agent.api.passing, "mesh-gateway"), 60)
        shown = status(agent, "mesh-gateway")
        assert shown["Engines"] == ["envoy (by hand)"]
        assert shown["Problems"] == []
        assert agent.api.get("/v1/agent/connect/envoy/config/mesh-gateway").json()["secrets"] == []
    connected(pair.to_admin, b"admin").close()
    handshake(ports["east"], LINK_REQUEST_NAME).close()  # a server replies
    with connected(pair.to_api, b"api") as connection:
        domain = trust_domain(pair.east)
        with pytest.raises(OSError, match=r"EOF|reset"):
            handshake(ports["east"], f"api.default.dc1.internal.{domain}")
        config = {"local_networks": ["10.0.0.0/8"]}
        write(pair.west, {"Kind": "proxy-defaults", "Name": "global", "Config": config})

        def is_refused() -> bool:
            with suppress(OSError):
                handshake(ports["west"], f"api.default.default.west.external.{domain}").close()
                return False
            return True

        eventually("a client outside the site's networks is refused", is_refused, 30)
        connection.sendall(b"still open")
        assert connection.recv(64) == b"still open"
