"""Allowed connections stay open when their sidecar moves to another proxy, and all others still close."""

import signal
import socket
from contextlib import ExitStack, closing, suppress

import pytest

from rostra.agent.proxies.envoy.supervision.succession import DRAINING_MAX
from tests.support.mesh_entries import entry, intentions
from tests.support.processes import ROSTRA, eventually, free_port, new_host
from tests.support.traffic import (
    ONE_THREAD,
    App,
    ask,
    caller,
    envoys_below,
    mesh_client,
    needs_envoy,
    over_tls,
    serve,
    status,
    write,
)

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]

SCRIPT = 'function envoy_on_response(handle) handle:headers():add("x-script", "1") end'


def script(listener="inbound", **fields):
    return [{"Name": "builtin/lua", "Arguments": {"Listener": listener, "Script": SCRIPT}, **fields}]


class Host:
    """An agent and its proxies unit. Callers dial the sidecar of `api` directly, unless they have an upstream."""

    def __init__(self, processes, stack):
        self._processes = processes
        self.stack = stack
        data = processes.directory / "data"
        host = new_host()
        self.unit = processes.start([*ROSTRA, "connect", "proxies", f"-data-dir={data}", f"-bind={host}"])
        eventually("the unit runs", (data / "proxies.lock").exists, 10)
        self.file = processes.directory / "agent.hcl"
        self.file.write_text("proxy { escape_hatches = true }")
        self.agent = processes.server("s1", ONE_THREAD, f"-config-file={self.file}", data_dir=data, host=host)
        self.app = stack.enter_context(closing(App(host, "api")))

    def serve(self, **proxy):
        self.sidecar = serve(self.agent, "api", self.app, **proxy)
        eventually("api serves", self.call, 20, 0.1)

    def edit(self, protocol="http", **fields):
        write(self.agent, entry("service-defaults", "api", Protocol=protocol, **fields))

    def configure(self, **config):
        write(self.agent, entry("proxy-defaults", "global", Config=config))

    def connect(self, source):
        return self.stack.enter_context(closing(over_tls(self.sidecar, mesh_client(self.agent, source), "api")))

    def call(self):
        with closing(self.connect("web")) as connection:
            return ask(connection)

    def hold(self, source="web"):
        return as_websocket(self.connect(source).sock)

    def wait_for(self, event, times=1):
        eventually(event, lambda: self.agent.process.log.count(event) >= times, 30)

    def wait_until_current(self):
        eventually("Envoy is current", lambda: (status(self.agent, "api")["Envoy"] or {}).get("Current"), 20, 0.1)

    def restart_agent(self):
        self.agent.process.stop(signal.SIGKILL)
        self._processes.restart(self.agent)
        self.wait_until_current()

    def wait_until_settled(self, envoys):
        eventually("nothing drains", lambda: status(self.agent, "api")["Handovers"] == [], 40, 0.2)
        eventually("emptied Envoys end", lambda: len(envoys_below(self.unit.pid)) == envoys, 10, 0.2)


@pytest.fixture
def host(processes):
    with ExitStack() as stack:
        yield Host(processes, stack)


def as_websocket(sock):
    sock.sendall(
        b"GET /ws HTTP/1.1\r\nHost: api\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n"
        b"Sec-WebSocket-Version: 13\r\nSec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\r\n"
    )
    assert sock.recv(4096).startswith(b"HTTP/1.1 101")
    return sock


def echoes(sock):
    with suppress(OSError):
        sock.sendall(b"\x81\x81\0\0\0\0a")
        return bool(sock.recv(64))
    return False


def wait_until_closed(*socks):
    eventually("the connections close", lambda: not any(map(echoes, socks)), 10, 0.1)


def test_previous_proxies_keep_allowed_connections_and_obey_intentions_after_an_agent_restart(host):
    host.serve()
    raw, raw_denied = host.hold(), host.hold("batch")
    host.edit()
    host.wait_for("listener handed over")
    stream, stream_denied = host.hold(), host.hold("batch")
    idle_denied = host.connect("batch")
    assert ask(idle_denied).status == 200
    host.edit(EnvoyExtensions=script())
    host.wait_for("moved to another Envoy")
    assert host.call().headers["x-script"]

    host.restart_agent()
    write(host.agent, intentions("api", batch="deny"))
    wait_until_closed(raw_denied, stream_denied)
    assert echoes(raw)
    assert echoes(stream)
    with suppress(OSError):
        assert ask(idle_denied).status == 403

    permissions = [{"Action": "allow", "HTTP": {"PathExact": "/ws"}}]
    write(host.agent, entry("service-intentions", "api", Sources=[{"Name": "web", "Permissions": permissions}]))
    wait_until_closed(raw)
    assert echoes(stream)
    stream.close()
    idle_denied.close()
    eventually("the emptied Envoy ends", lambda: len(envoys_below(host.unit.pid)) == 1, 20, 0.2)


@pytest.mark.long
def test_connections_from_before_a_reload_outlive_moves(host):
    host.edit()
    host.serve()
    stream = host.hold()
    host.unit.send(signal.SIGHUP)
    eventually("it is reloaded", lambda: "Envoy has taken over" in host.unit.log, 20)
    host.edit(EnvoyExtensions=script())
    host.wait_for("moved to another Envoy")
    host.edit("tcp")
    host.wait_for("listener handed over")
    host.restart_agent()
    raw = host.hold()
    host.edit()
    eventually("it is back", lambda: "long-lived" in str(status(host.agent, "api")["Handovers"]), 40, 0.2)
    assert echoes(stream)
    assert echoes(raw)
    raw.close()
    host.wait_until_settled(envoys=2)
    assert status(host.agent, "api")["Engines"] == ["envoy"]
    assert echoes(stream)


@pytest.mark.long
def test_settings_that_change_with_a_restart_of_the_agent_close_no_connection(host):
    host.serve()
    held = []
    for settings, event in (("", "listener handed over"), (", shared = false", "moved to another Envoy")):
        held.append(host.hold())
        host.file.write_text(f'proxy {{ tcp_engine = "envoy"{settings} }}')
        host.restart_agent()
        host.wait_for(event)
        assert all(map(echoes, held))


@pytest.mark.long
def test_required_scripts_close_the_tcp_connections_of_previous_proxies(host):
    host.serve(Config={"engine": "envoy"})
    (upstream,) = caller(host.agent, "web", "api")
    eventually("web reaches api", lambda: ask(upstream), 20, 0.1)
    outbound = as_websocket(host.stack.enter_context(socket.create_connection(upstream, 60)))
    inbound = host.hold()
    host.edit(EnvoyExtensions=script())
    host.wait_for("moved to another Envoy")
    host.wait_for("listener handed over")
    assert echoes(outbound)

    write(host.agent, entry("service-defaults", "web", EnvoyExtensions=script("outbound", Required=True)))
    wait_until_closed(outbound)
    assert echoes(inbound)
    host.edit(EnvoyExtensions=script(Required=True))
    wait_until_closed(inbound)


@pytest.mark.long
def test_previous_envoy_keeps_serving_if_the_next_cannot_start(host):
    host.edit()
    exposed = host.agent.host, free_port(host.agent.host)
    host.serve(Expose={"Paths": [{"Path": "/", "ListenerPort": exposed[1], "LocalPathPort": host.app.port}]})
    stream = host.hold()
    host.configure(envoy_stats_config_json='{"no_such_field": 1}')
    eventually("it is reported", lambda: "not taken over" in str(status(host.agent, "api")["Problems"]), 20, 0.2)
    assert host.call().status == 200

    host.configure(envoy_stats_tags=["team=a"])
    host.wait_for("moved to another Envoy")
    eventually("the port that cannot be shared has moved", lambda: not status(host.agent, "api")["Problems"])
    assert ask(exposed).status == 200
    assert echoes(stream)
    stream.close()
    host.wait_until_settled(envoys=1)


@pytest.mark.long
def test_move_waits_at_the_limit_of_draining_processes(host):
    host.edit()
    host.serve()
    streams = []
    for moves in range(DRAINING_MAX + 1):
        host.wait_for("moved to another Envoy", moves)
        streams.append(host.hold())
        host.configure(envoy_stats_tags=[f"edit={moves}"])
    eventually("it is reported", lambda: "limit: 8 processes" in str(status(host.agent, "api")["Problems"]), 10, 0.2)
    assert all(map(echoes, streams))
    streams[0].close()
    host.wait_for("moved to another Envoy", DRAINING_MAX + 1)
