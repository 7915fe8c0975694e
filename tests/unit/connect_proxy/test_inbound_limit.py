"""A sidecar at `MaxInboundConnections` refuses while the caller can still try another instance."""

import socket
import ssl
from contextlib import ExitStack, suppress

import pytest


def is_served(connection):
    with suppress(ConnectionError):
        connection.sendall(b"x")
        return connection.recv(1) == b"x"
    return False


def client_hello():
    outgoing = ssl.MemoryBIO()
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    with pytest.raises(ssl.SSLWantReadError):
        context.wrap_bio(ssl.MemoryBIO(), outgoing, server_hostname="web").do_handshake()
    return outgoing.read()


def test_burst_goes_to_the_instance_that_has_room(mesh):
    small = mesh.server(mesh.app(), inbound_connections_max=2)
    large = mesh.server(mesh.app())
    client = mesh.proxy("caller", upstreams=(mesh.upstream("web", small.address(), large.address()),))

    with ExitStack() as stack:
        connections = [stack.enter_context(client.connect("upstream:web")) for _ in range(24)]

        assert all(map(is_served, connections))
        assert small.stats["inbound_open"] == 2
        assert small.stats["over_limit"] > 0


def test_stalled_handshakes_do_not_take_the_room_of_a_caller(mesh):
    server = mesh.server(mesh.app(), inbound_connections_max=1)
    client = mesh.client(server)

    with socket.create_connection(server.address(), 60) as stalled:
        stalled.sendall(client_hello())
        assert stalled.recv(1)

        with client.connect("upstream:web") as connection:
            assert is_served(connection)
