"""Applications restart without maintenance mode. No health check notices, so the proxies must."""

import http.client
import select
import socket
import ssl
import tempfile
from collections import Counter
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from tests.support.mesh_entries import entry
from tests.support.ports import leave_in_time_wait
from tests.support.processes import ProcessCluster, eventually, free_port
from tests.support.traffic import ONE_THREAD, App, ask, caller, mesh_client, needs_envoy, serve, who, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e, needs_envoy]

ENGINES = ("builtin", "envoy")


@pytest.fixture(scope="module")
def socket_directory():
    with tempfile.TemporaryDirectory() as directory:
        Path(directory).chmod(0o755)  # Envoy has another user
        yield Path(directory)


@pytest.fixture(scope="module")
def agent(module_processes, socket_directory):
    cluster = ProcessCluster(
        module_processes, ["s1"], [], ONE_THREAD, f'-hcl=proxy {{ socket_dirs = ["{socket_directory}"] }}'
    )
    cluster.start()
    cluster.wait_until_healthy()
    return cluster.agents["s1"]


def responders(upstream):
    """Send POSTs on new connections. All stay open, so that a stopped instance is the least loaded one."""
    found = Counter()
    with ExitStack() as stack:
        for _ in range(12):
            connection = stack.enter_context(closing(http.client.HTTPConnection(*upstream, timeout=60)))
            try:
                found[who(ask(connection, method="POST"))] += 1
            except OSError as error:
                found[repr(error)] += 1
    return found


def register(agent, name, destination, apps):
    if destination in ENGINES:
        for app in apps:
            serve(agent, name, app, Config={"engine": destination})
        return
    write(agent, entry("terminating-gateway", f"to-{name}", Services=[{"Name": name}]))
    services = [{"ID": app.name, "Name": name, "Port": app.port} for app in apps]
    services.append({"Name": f"to-{name}", "Kind": "terminating-gateway", "Port": free_port(agent.host)})
    for service in services:
        agent.api.done("/v1/agent/service/register", service | {"Address": agent.host})


@pytest.mark.parametrize(
    ("destination", "protocol"),
    [
        ("builtin", "tcp"),
        ("envoy", "tcp"),
        ("envoy", "http"),
        pytest.param("builtin", "http", marks=pytest.mark.long),
        pytest.param("gateway", "tcp", marks=pytest.mark.long),
        pytest.param("gateway", "http", marks=pytest.mark.long),
    ],
)
def test_rolling_restart_fails_no_new_connection_or_request(agent, destination, protocol):
    name = f"{destination}-{protocol}"
    write(agent, entry("service-defaults", name, Protocol=protocol))
    with closing(App(agent.host, f"{name}-1")) as first, closing(App(agent.host, f"{name}-2")) as second:
        register(agent, name, destination, (first, second))
        upstreams = {engine: caller(agent, f"{engine}-to-{name}", name, engine=engine)[0] for engine in ENGINES}
        both = {first.name, second.name}
        eventually("both respond", lambda: all(set(responders(at)) == both for at in upstreams.values()), 12, 0.3)

        for stopped, running in [(first, second), (second, first)] * 2:
            stopped.close()
            found = {engine: responders(at) for engine, at in upstreams.items()}
            stopped.start()

            assert found == {engine: {running.name: 12} for engine in ENGINES}


@pytest.mark.parametrize("engine", ENGINES)
def test_application_sees_nothing_of_denied_and_unauthenticated_callers(agent, engine):
    name = f"closed-{engine}"
    write(agent, entry("service-intentions", name, Sources=[{"Name": "*", "Action": "deny"}]))
    anonymous = ssl.create_default_context()
    anonymous.check_hostname = False
    anonymous.verify_mode = ssl.CERT_NONE
    with socket.create_server((agent.host, 0)) as listener:
        app = SimpleNamespace(name=name, host=agent.host, port=listener.getsockname()[1])
        sidecar = serve(agent, name, app, Config={"engine": engine})
        eventually("the sidecar listens", lambda: socket.create_connection(sidecar).close() or True, 12)

        for context in [anonymous, mesh_client(agent, "web")] * 10:
            with context.wrap_socket(socket.create_connection(sidecar, 60)) as secured, suppress(OSError):
                secured.recv(1)

        assert select.select([listener], [], [], 0.3)[0] == []


@pytest.mark.long
def test_mesh_check_fails_while_envoy_is_still_trying_to_connect(agent):
    write(agent, entry("service-resolver", "hung", ConnectTimeout="100ms"))
    with socket.create_server((agent.host, 0)) as deaf, closing(App(agent.host, "live")) as app:
        native = {"Name": "hung", "Address": agent.host, "Port": deaf.getsockname()[1], "Connect": {"Native": True}}
        agent.api.done("/v1/agent/service/register", native)
        caller(agent, "checked", "hung", engine="envoy")
        eventually("it fails", lambda: "not reached any instance" in agent.rostra("mesh", "check", "checked").out, 6)

        serve(agent, "hung", app, Config={"engine": "envoy"})
        agent.api.done("/v1/agent/service/deregister/hung")

        eventually("it passes", lambda: "past all connect" in agent.rostra("mesh", "check", "checked").out, 6)


def shakes_hands(context, sidecar):
    with suppress(OSError), context.wrap_socket(socket.create_connection(sidecar, 60)):
        return True
    return False


@pytest.mark.parametrize("engine", ENGINES)
def test_every_handshake_is_refused_once_a_busy_application_stops(agent, engine):
    context = mesh_client(agent, "web")
    with socket.create_server((agent.host, 0)) as listener:
        leave_in_time_wait(listener)
        app = SimpleNamespace(name=f"busy-{engine}", host=agent.host, port=listener.getsockname()[1])
        sidecar = serve(agent, app.name, app, Config={"engine": engine})
        eventually("the sidecar responds", lambda: shakes_hands(context, sidecar), 12)

    assert sum(shakes_hands(context, sidecar) for _ in range(300)) == 0


@pytest.mark.long
@pytest.mark.parametrize("engine", ENGINES)
@pytest.mark.parametrize("family", [socket.AF_INET6, socket.AF_UNIX])
def test_handshake_is_refused_once_an_ipv6_or_unix_application_stops(agent, socket_directory, engine, family):
    context = mesh_client(agent, "web")
    path = socket_directory / engine
    with socket.create_server(str(path) if family == socket.AF_UNIX else ("::1", 0), family=family) as listener:
        if family == socket.AF_UNIX:
            path.chmod(0o666)
            app = SimpleNamespace(name=f"unix-{engine}", host="", port=0)
            sidecar = serve(agent, app.name, app, Config={"engine": engine}, LocalServiceSocketPath=str(path))
        else:
            app = SimpleNamespace(name=f"ipv6-{engine}", host="::1", port=listener.getsockname()[1])
            sidecar = serve(agent, app.name, app, Config={"engine": engine})
        eventually("the sidecar responds", lambda: shakes_hands(context, sidecar), 12)

    assert not shakes_hands(context, sidecar)
