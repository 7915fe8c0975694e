"""The built-in proxy gives up on a connection in time, however many endpoints and other clients there are."""

import socket
from contextlib import ExitStack

import pytest

from rostra.connect_proxy import attempts, last_bytes, outbound


def test_deadline_covers_all_attempts_and_the_queue(mesh, monkeypatch):
    monkeypatch.setattr(outbound, "deadline_s", lambda _: 0.3)
    monkeypatch.setattr(outbound, "CONNECTING_MAX", 2)
    with ExitStack() as stack:
        silent = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        upstream = mesh.upstream("web", *(one.getsockname() for one in silent), connect_timeout_ms=600_000)
        proxy = mesh.proxy("caller", upstreams=(upstream,))

        clients = [stack.enter_context(proxy.connect("upstream:web")) for _ in range(20)]

        for client in clients:
            with pytest.raises(ConnectionResetError):
                client.recv(1)
    assert proxy.stats["closed"] == {"timeout": 20}
    assert "no endpoint was reached in time" in proxy.log
    (state,) = proxy.proxy._outbounds.values()
    assert (state.connections, state.connecting, state.waiting) == (0, set(), {})


@pytest.mark.parametrize(("timeout_s", "deadline_s"), [(0.1, 14), (5, 14), (30, 84)])
def test_deadline_grows_only_with_a_longer_connect_timeout(timeout_s, deadline_s):
    assert attempts.deadline_s(timeout_s) == deadline_s


def test_last_bytes_do_not_wait_for_ever_for_a_server_that_never_reads(mesh, monkeypatch, eventually):
    monkeypatch.setattr(last_bytes, "STALLED_S", 0.2)
    server = mesh.server(mesh.app(lambda connection: connection.sendall(b"x")))
    caller = mesh.client(server)
    with caller.connect("upstream:web") as client:
        assert client.recv(1, socket.MSG_PEEK) == b"x"
        client.settimeout(0.3)
        with pytest.raises(TimeoutError):
            client.sendall(bytes(64 << 20))

    eventually(lambda: caller.stats["closed"] == {"application_reset": 1})
    eventually(lambda: server.stats["closed"] == {"peer_reset": 1})
