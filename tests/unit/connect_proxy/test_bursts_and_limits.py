"""The built-in proxy paces a burst of connections, and reports the limits that it reaches."""

import socket
from contextlib import ExitStack

from rostra.connect_proxy import flows, outbound, serve
from rostra.mesh.proxy_limits import BY_RULE


def test_burst_waits_instead_of_overrunning_the_destination(mesh, monkeypatch):
    monkeypatch.setattr(outbound, "CONNECTING_MAX", 2)
    monkeypatch.setattr(serve, "HANDSHAKES_MAX", 12)
    client = mesh.client(mesh.server(mesh.app(lambda connection: connection.sendall(b"x"))))
    address = client.address("upstream:web")
    with ExitStack() as stack:
        burst = client.on_loop(lambda: [stack.enter_context(socket.create_connection(address, 60)) for _ in range(64)])
        assert all(connection.recv(1) for connection in burst)


def test_lack_of_descriptors_is_reported_without_the_flow_log(mesh, monkeypatch, eventually):
    monkeypatch.setattr(serve, "connections_allowed", lambda: 0)
    server = mesh.server(mesh.app())
    reports = []
    server.proxy.flows.tell = reports.append
    server.connect("public").close()
    assert eventually(lambda: reports) == [{"Flows": [], "Limits": [(flows.OPEN_FILES, "")]}]


def test_agent_knows_every_limit():
    assert {flows.MAX_CONNECTIONS, flows.MAX_INBOUND, flows.OPEN_FILES, flows.FLAG} <= BY_RULE.keys()
