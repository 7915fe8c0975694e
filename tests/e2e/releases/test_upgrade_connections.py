"""An upgrade of the agent, and the reload of its proxies, close no open connection."""

import signal
import socket
import sys
from contextlib import ExitStack, closing

import pytest

from rostra.agent.proxies.xds.program import find_envoy
from tests.support.mesh_entries import entry
from tests.support.processes import EchoServer, eventually, free_port, new_host
from tests.support.releases import VERSIONS, release
from tests.support.traffic import ONE_THREAD, App, caller, calling, heard, needs_envoy, reaches, serve, write
from tests.support.websockets import count_echoes, open_websockets

pytestmark = [pytest.mark.e2e, pytest.mark.slow, pytest.mark.long, needs_envoy]


def register_services(agent, stack):
    """Return the HTTP and the TCP addresses of sidecars and an API gateway. Some lead to a terminating gateway."""
    app = stack.enter_context(closing(App(agent.host, "app")))
    db = stack.enter_context(closing(EchoServer(agent.host, "db")))
    db.name = "db"
    ports = {protocol: free_port(agent.host) for protocol in ("http", "tcp")}
    listeners = [{"Name": protocol, "Protocol": protocol, "Port": port} for protocol, port in ports.items()]
    write(
        agent,
        *(entry("service-defaults", name, Protocol="http") for name in ("api", "outer-api")),
        entry("api-gateway", "edge", Listeners=listeners),
        entry("http-route", "api", Parents={"Name": "edge"}, Rules=[{"Services": [{"Name": "api"}]}]),
        entry("tcp-route", "db", Parents={"Name": "edge"}, Services={"Name": "db"}),
        entry("terminating-gateway", "egress", Services=[{"Name": "outer-api"}, {"Name": "outer-db"}]),
    )
    for service in (
        {"Name": "edge", "Kind": "api-gateway"},
        {"Name": "egress", "Kind": "terminating-gateway", "Port": free_port(agent.host)},
        {"Name": "outer-api", "Port": app.port},
        {"Name": "outer-db", "Port": db.port},
    ):
        agent.api.done("/v1/agent/service/register", service)
    serve(agent, "api", app)
    serve(agent, "db", db, Config={"engine": "envoy"})
    http = [(agent.host, ports["http"]), *caller(agent, "web", "api", "outer-api")]
    tcp = [
        (agent.host, ports["tcp"]),
        *caller(agent, "builtin", "db"),
        *caller(agent, "envoy", "outer-db", engine="envoy"),
    ]
    return http, tcp


def start_release(processes, version):
    """Start the proxies' unit and an agent of a release. Return both, and a function that upgrades the agent."""
    directory = processes.directory
    old = release(version, directory)
    # The unit starts proxies with the `python` beside its program, which an upgrade replaces.
    (directory / "pyvenv.cfg").touch()
    (directory / "bin").mkdir()
    program = directory / "bin/rostra"
    program.write_text("import sys\nfrom rostra.cli.main import main\nsys.exit(main(sys.argv[1:]))")

    def install(environment):
        python = directory / "bin/python"
        python.write_text(f'#!/bin/sh\nPYTHONPATH="{environment.get("PYTHONPATH", "")}" exec {sys.executable} "$@"\n')
        python.chmod(0o755)

    install(old)
    host = new_host()
    data = directory / "data"
    argv = [sys.executable, program, "connect", "proxies", f"-data-dir={data}", f"-bind={host}"]
    unit = processes.start(argv, env=old | {"ROSTRA_ENVOY": find_envoy()})
    eventually("the unit runs", (data / "proxies.lock").exists)
    agent = processes.agent("s1", "-server", "-bootstrap-expect=1", ONE_THREAD, data_dir=data, host=host, env=old)
    eventually("the server is ready", agent.is_registered, 15)

    def upgrade():
        install(processes.env)
        agent.process.stop()
        processes.restart(agent)

    return unit, agent, upgrade


def serves_all_envoys(agent):
    envoys = [one["Envoy"] for one in agent.api.get("/v1/agent/connect/proxies").json() if "envoy" in one["Engines"]]
    return envoys and all(one and one["Current"] for one in envoys)


@pytest.mark.parametrize("version", VERSIONS)
def test_upgrade_closes_no_connection_and_fails_no_request(processes, version):
    unit, agent, upgrade = start_release(processes, version)
    with ExitStack() as stack:
        http, tcp = register_services(agent, stack)
        for at in http:
            reaches(at, "app")
        eventually("TCP is served", lambda: all(heard(at) == b"db" for at in tcp), 10)
        websockets = [one for at in http for one in open_websockets(stack, at, 1)]
        connections = [stack.enter_context(socket.create_connection(at, 60)) for at in tcp]
        assert [one.recv(2) for one in connections] == [b"db"] * 3
        results = [stack.enter_context(calling(at, 0.05, "POST")) for at in http]

        upgrade()
        eventually("the new agent has configured the Envoys", lambda: serves_all_envoys(agent), 20, 0.2)
        unit.send(signal.SIGHUP)
        eventually("the Envoys are replaced", lambda: unit.log.count("Envoy has taken over") >= 3, 20)
        assert count_echoes(websockets) == 3
        for connection in connections:
            connection.sendall(b"x")
            assert connection.recv(1) == b"x"
    assert [set(result) for result in results] == [{"app"}] * 3
