"""Wildcard listen addresses on a host with IPv4 and IPv6. Each test has its own network namespace."""

import contextlib
import shutil
import socket
from pathlib import Path
from types import SimpleNamespace

import pytest

from rostra.runtime.tls.secret import generate_secret
from tests.support.isolation import own_network
from tests.support.network import run
from tests.support.processes import Api, Ports, dig_short, eventually, free_port
from tests.support.traffic import ONE_THREAD, caller, needs_envoy, serve, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

IPV4 = "192.0.2.1"
IPV6 = "2001:db8::1"
LOCAL = "127.0.0.1"


@pytest.fixture(autouse=True)
def network():
    if not shutil.which("ip"):
        pytest.skip("needs `ip`")
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(own_network())
        except OSError as error:
            pytest.skip(str(error))
        run("ip", "link", "set", "lo", "up")
        for address in (IPV4, IPV6):
            run("ip", "address", "add", address, "dev", "lo")
        yield


def accepts(host, port):
    with contextlib.suppress(OSError), socket.create_connection((host, port), 10):
        return True
    return False


def register(agent, name, kind, **proxy):
    port = free_port(LOCAL)
    agent.api.done("/v1/agent/service/register", {"Name": name, "Kind": kind, "Port": port, "Proxy": proxy})
    return port


@needs_envoy
@pytest.mark.parametrize(("bind", "advertised"), [("::", IPV4), ("0.0.0.0", IPV6)])
@pytest.mark.long
def test_wildcard_bind_address_covers_the_advertised_address(processes, bind, advertised):
    Path("/proc/sys/net/ipv6/bindv6only").write_text("1")  # of this namespace
    settings = f'-hcl=bind_addr = "{bind}" advertise_addr = "{advertised}" encrypt = "{generate_secret()}"'
    agent = processes.server("s1", settings, ONE_THREAD, host=LOCAL)
    ports = {"server": agent.ports.server, "join": agent.ports.serf, "ingress": free_port(LOCAL)}
    for kind in ("mesh-gateway", "terminating-gateway"):
        ports[kind] = register(agent, kind, kind)
    register(agent, "ingress", "ingress-gateway")
    listener = {"Port": ports["ingress"], "Services": [{"Name": "web"}]}
    write(agent, {"Kind": "ingress-gateway", "Name": "ingress", "Listeners": [listener]})
    for name, port in ports.items():
        eventually(f"{name} accepts", lambda port=port: accepts(advertised, port), 30)
    engines = ("builtin", "envoy")
    for engine, upstream in zip(engines, caller(agent, "client", *engines)):
        app = SimpleNamespace(name=engine, host=LOCAL, port=agent.ports.http)
        serve(agent, engine, app, Config={"engine": engine})
        eventually(f"a call through {engine}", lambda at=upstream: Api(*at).get("/v1/status/leader").json(), 30)


@needs_envoy
@pytest.mark.long
def test_gateway_can_list_both_wildcards(processes):
    agent = processes.dev("n1", ONE_THREAD, host=LOCAL)
    for kind in ("mesh-gateway", "terminating-gateway"):
        port = free_port(LOCAL)
        binds = {"a": {"address": "::", "port": port}, "b": {"address": "0.0.0.0", "port": port}}
        register(agent, kind, kind, Config={"envoy_gateway_bind_addresses": binds})
        eventually(kind, lambda port=port: len(run("ss", "-Hltn", f"sport = :{port}").splitlines()) == 2, 30)


@pytest.mark.parametrize(("addresses", "version"), [("::", "1.22"), ("0.0.0.0 ::", "1.8")])
def test_api_and_dns_serve_both_ip_versions(processes, addresses, version):
    writers = 'http_config { allow_write_http_from = ["127.0.0.0/8"] }'
    agent = processes.dev("n1", f'-hcl=client_addr = "{addresses}" consul_api = "{version}" {writers}', host=LOCAL)
    for source, host in ((LOCAL, IPV4), ("::1", IPV6)):
        assert dig_short(host, agent.ports.dns, "-b", source, "n1.node.consul") == [LOCAL]
        assert Api(host, agent.ports.http).put("/v1/kv/a").status == 403
    assert agent.api.put("/v1/kv/a").status == 200


def test_ipv6_wildcard_does_not_expose_the_api_on_ipv4_by_default(processes):
    agent = processes.agent("n1", "-dev", '-hcl=client_addr = "::"', host=LOCAL, wait=False)
    eventually("DNS answers", lambda: dig_short(IPV6, agent.ports.dns, "n1.node.consul") == [LOCAL], 15)
    assert not accepts(IPV4, agent.ports.http)
    assert not accepts(IPV4, agent.ports.dns)
    assert "serves only IPv6" in agent.process.log


@pytest.mark.long
def test_agent_starts_if_the_implied_ipv4_port_is_taken(processes):
    ports = Ports.free(LOCAL)
    with socket.create_server((IPV4, ports.dns)):
        agent = processes.dev("n1", '-hcl=client_addr = "::" consul_api = "1.22"', host=LOCAL, ports=ports)
        eventually("it is reported", lambda: "addresses.dns on IPv4" in agent.process.log)
        assert dig_short(IPV6, ports.dns, "n1.node.consul") == [LOCAL]
