"""An error in a sidecar's probe of its application fails no connection, and is reported."""

import socket
from contextlib import closing, suppress
from pathlib import Path

import pytest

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
