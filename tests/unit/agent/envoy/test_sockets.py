"""Resetting the connections of another process, which is a child of the test."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import pytest

from rostra.agent.envoy import sockets

pytestmark = pytest.mark.skipif(bool(sockets.why_not_permitted(os.getpid())), reason="pidfd_getfd is not permitted")


@contextmanager
def holding(*connections: socket.socket) -> Iterator[int]:
    """Yield the ID of a process that has these sockets."""
    argv = [sys.executable, "-c", "import sys; sys.stdin.read()"]
    descriptors = [one.fileno() for one in connections]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, pass_fds=descriptors) as child:
        yield child.pid


@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "::ffff:127.0.0.1"])
def test_only_the_named_connection_is_reset(host: str) -> None:
    with ExitStack() as stack:
        try:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            listener = stack.enter_context(socket.create_server((host, 0), family=family, dualstack_ipv6=":" in host))
        except (OSError, ValueError):
            pytest.skip("this host has no IPv6")
        port = listener.getsockname()[1]
        logged = "[::1]" if host == "::1" else "127.0.0.1"
        denied, allowed = (stack.enter_context(socket.create_connection((host, port), 20)) for _ in range(2))
        accepted = [stack.enter_context(listener.accept()[0]) for _ in range(2)]
        ends = sockets.parse_address(f"{logged}:{port}"), sockets.parse_address(f"{logged}:{denied.getsockname()[1]}")
        with holding(listener, *accepted) as pid:
            before = os.listdir("/proc/self/fd")
            assert sockets.reset(pid, {ends, (ends[0], ("192.0.2.1", 1))}) == {ends}
            assert sockets.reset(pid, {ends}) == set()
            assert os.listdir("/proc/self/fd") == before
        with pytest.raises(ConnectionResetError):
            denied.recv(1)
        allowed.sendall(b"?")
        assert accepted[1].recv(1) == b"?"
        assert os.get_blocking(accepted[1].fileno()) is True


def test_process_that_has_exited_has_no_connections() -> None:
    with holding() as pid:
        assert sockets.why_not_permitted(pid) == ""
    assert sockets.reset(pid, ()) == set()
    assert sockets.why_not_permitted(pid) == "No such process"


def test_peer_of_a_unix_socket_is_identified() -> None:
    first, second = socket.socketpair()
    with first, second:
        assert sockets.peer_pid(first) == os.getpid()
