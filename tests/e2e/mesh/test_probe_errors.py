"""A sidecar's probe of its application when ports are scarce. An error fails no connection, and is reported."""

import json
import socket
from contextlib import closing, suppress
from pathlib import Path

import pytest

from rostra.agent.proxies.xds.chain_matchers import selecting
from rostra.agent.proxies.xds.filters.application_probe import refusal
from rostra.agent.proxies.xds.program import find_envoy
from rostra.agent.proxies.xds.shapes import Own, address, extension
from rostra.connect_proxy.snapshot import Address
from tests.programs.isolation import isolated_network
from tests.support.mesh.tcp_paths import ENGINES, Greeter, TcpPaths, greeting
from tests.support.processes import eventually
from tests.support.traffic import needs_envoy, status

pytestmark = [pytest.mark.slow, pytest.mark.e2e, pytest.mark.netns, needs_envoy]

PORTS = range(40_000, 40_200)


def use_up_ports_for_bind(stack):
    """Leave no port for `bind`. `connect` can still share the ports of other connections."""
    Path("/proc/sys/net/ipv4/ip_local_port_range").write_text(f"{PORTS[0]} {PORTS[-1]}")
    listener = stack.enter_context(socket.create_server(("127.0.0.1", PORTS[0] - 1), backlog=len(PORTS)))
    with suppress(OSError):
        for _ in PORTS:
            stack.enter_context(socket.create_connection(listener.getsockname()))


@pytest.mark.parametrize("engine", ENGINES)
def test_probe_that_cannot_bind_is_reported(processes, engine):
    with isolated_network(), TcpPaths(processes) as paths, closing(Greeter(paths.home.host, "app")) as app:
        way = paths.open(f"builtin {engine}", [app.address])
        eventually("it is served", lambda: greeting(way), 30, 0.1)
        assert "cannot probe" not in paths.home.process.log

        use_up_ports_for_bind(paths)

        assert greeting(way) == "app"
        eventually("it is logged", lambda: "cannot probe the application" in paths.home.process.log)
        if engine == "envoy":
            eventually("it is a problem", lambda: "probe" in status(paths.home, way.service)["Problems"][0], 10, 0.5)


def start_probing_envoy(processes, at, application):
    """Start an Envoy that sends "up" on a connection, unless its probe finds that the application is down."""
    says_up = extension("filters.network.direct_response.v3.Config", response={"inline_string": "up"})
    is_down = refusal(Own("web", "a.consul", "dc1", True, {}, (), ""), Address(*application), "tcp")
    chains, matcher = selecting([{"filters": [says_up]}], {"*": is_down}, needs_name=False)
    listener = {"address": address(*at), "filter_chains": chains, "filter_chain_matcher": matcher}
    config = json.dumps({"static_resources": {"listeners": [listener]}})
    return processes.start([find_envoy(), "--disable-hot-restart", "--concurrency", "1", "--config-yaml", config])


def test_envoys_probe_that_gets_the_applications_port_does_not_take_itself_for_the_application(processes):
    at = ("127.0.0.1", 1000)
    application = ("127.0.0.1", PORTS[1])
    client_ports = iter(range(2000, PORTS[0]))

    def received():
        with socket.create_connection(at, 60, ("127.0.0.1", next(client_ports))) as client, suppress(ConnectionError):
            return client.recv(2)
        return b""

    with isolated_network():
        # Of two ports, `bind` prefers the second.
        Path("/proc/sys/net/ipv4/ip_local_port_range").write_text(f"{PORTS[0]} {PORTS[1]}")
        with socket.create_server(application):
            envoy = start_probing_envoy(processes, at, application)
            eventually("it serves", lambda: received() == b"up", 30, 0.1)

        assert [received() for _ in range(20)] == [b""] * 20
        assert "cannot probe" not in envoy.log
