"""`CloseStaleConnections` closes the connections to a failed instance, and no others."""

import socket
from contextlib import ExitStack, closing, suppress
from functools import partial

import pytest

from tests.support.mesh_entries import entry
from tests.support.processes import ROSTRA, eventually, new_host, processes
from tests.support.traffic import ONE_THREAD, App, At, caller, needs_envoy, reaches, serve, write

pytestmark = [pytest.mark.e2e, pytest.mark.long, needs_envoy]

#: WebSocket text frames: a masked "a", and the application's response.
SENT = b"\x81\x81\0\0\0\0a"
ECHOED = b"\x81\x01A"


def websocket(at: At) -> socket.socket:
    connection = socket.create_connection(at, 60)
    headers = (
        f"Connection: upgrade\r\nUpgrade: websocket\r\nSec-WebSocket-Version: 13\r\nSec-WebSocket-Key: {'A' * 22}=="
    )
    connection.sendall(f"GET /ws HTTP/1.1\r\nHost: db\r\n{headers}\r\n\r\n".encode())
    assert connection.recv(4096).startswith(b"HTTP/1.1 101")
    return connection


def is_open(connection: socket.socket) -> bool:
    with suppress(ConnectionError):
        connection.sendall(SENT)
        return connection.recv(3) == ECHOED
    return False


def test_only_a_failure_closes_connections():
    with processes() as started, ExitStack() as stack:
        data = started.directory / "data"
        host = new_host()
        started.start([*ROSTRA, "connect", "proxies", f"-data-dir={data}", f"-bind={host}"])
        eventually("the unit runs", (data / "proxies.lock").exists)
        flags = ONE_THREAD, '-hcl=proxy { shared = true, drain_timeout = "1h" }'
        agent = started.server("s1", *flags, data_dir=data, host=host)
        names = ("healthy", "warned", "deregistered", "default", "failed", "failed-later")
        resolver = partial(entry, "service-resolver", CloseStaleConnections=True)
        write(agent, *(resolver(name) for name in names if name != "default"))
        write(agent, *(entry("service-defaults", name, Protocol="http") for name in names[::2]))
        for name in names:
            serve(agent, name, stack.enter_context(closing(App(host, name))))
        held: dict[str, list[socket.socket]] = {name: [] for name in names}
        for engine in ("builtin", "envoy"):
            for name, at in zip(names, caller(agent, engine, *names, engine=engine)):
                reaches(at, name)
                held[name].append(stack.enter_context(websocket(at)))

        write(agent, resolver("healthy", ConnectTimeout="9s"))
        agent.process.stop()  # it is also the only server
        eventually("the agent is back", started.restart(agent).is_registered, 60)
        assert all(is_open(one) for those in held.values() for one in those)
        for route in ("check/warn/warned", "service/deregister/deregistered", "check/fail/default"):
            agent.api.done(f"/v1/agent/{route}")
        for name in names[-2:]:
            agent.api.done(f"/v1/agent/check/fail/{name}")
            those = held.pop(name)
            eventually(f"connections to {name} are closed", lambda those=those: not any(map(is_open, those)), 10)
        assert [name for name, those in held.items() if not all(map(is_open, those))] == []
