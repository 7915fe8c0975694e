"""Resetting the connections of another process, which is a child of the test."""

import errno
import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from unittest.mock import Mock

import pytest

from rostra.agent.proxies.envoy.supervision import resets, sockets
from rostra.agent.proxies.envoy.supervision.sockets import Selection
from tests.support.processes import eventually

pytestmark = pytest.mark.skipif(
    bool(sockets.why_not_permitted(os.geteuid(), os.getegid())), reason="pidfd_getfd is not permitted"
)


@contextmanager
def holding(*connections: socket.socket) -> Iterator[int]:
    """Yield the ID of a process that has these sockets."""
    argv = [sys.executable, "-c", "import sys; sys.stdin.read()"]
    descriptors = [one.fileno() for one in connections]
    with subprocess.Popen(argv, stdin=subprocess.PIPE, pass_fds=descriptors) as child:
        yield child.pid


def test_sweep_clears_the_user_timeout_only_once_the_peer_stops_reading() -> None:
    with socket.create_server(("127.0.0.2", 0)) as listener, socket.create_connection(listener.getsockname()) as sender:
        sender.setblocking(False)
        sender.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, 30_000)

        def timeout_after_sweep_ms() -> int:
            resets.sweep(pid)
            return sender.getsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT)

        with holding(sender) as pid:
            assert timeout_after_sweep_ms() == 30_000
            sender.send(bytes(8 << 20))
            eventually("the timeout is cleared", lambda: timeout_after_sweep_ms() == 0, 2)


@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "::ffff:127.0.0.1"])
def test_only_the_named_connection_is_reset(host: str) -> None:
    with ExitStack() as stack:
        try:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            listener = stack.enter_context(socket.create_server((host, 0), family=family, dualstack_ipv6=":" in host))
        except OSError, ValueError:
            pytest.skip("this host has no IPv6")
        port = listener.getsockname()[1]
        logged = "[::1]" if host == "::1" else "127.0.0.1"
        denied, allowed = (stack.enter_context(socket.create_connection((host, port), 20)) for _ in range(2))
        accepted = [stack.enter_context(listener.accept()[0]) for _ in range(2)]
        ends = sockets.parse_address(f"{logged}:{port}"), sockets.parse_address(f"{logged}:{denied.getsockname()[1]}")
        with holding(listener, *accepted) as pid:
            before = os.listdir("/proc/self/fd")
            assert sockets.reset(pid, Selection({ends, (ends[0], ("192.0.2.1", 1))})) == {ends}
            assert sockets.reset(pid, Selection({ends})) == set()
            assert os.listdir("/proc/self/fd") == before
        with pytest.raises(ConnectionResetError):
            denied.recv(1)
        allowed.sendall(b"?")
        assert accepted[1].recv(1) == b"?"
        assert os.get_blocking(accepted[1].fileno()) is True


def test_process_that_has_exited_has_no_connections() -> None:
    with holding() as pid:
        pass
    assert sockets.reset(pid, Selection()) == set()


async def test_parent_resets_the_connections_of_listeners_except_for_spared_ones(tmp_path: Path) -> None:
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        at = listener.getsockname()
        idle, busy = (stack.enter_context(socket.create_connection(at, 20)) for _ in range(2))
        accepted = [stack.enter_context(listener.accept()[0]) for _ in range(2)]
        unix, unix_client = map(stack.enter_context, socket.socketpair())
        unix.bind("")
        path = os.fsdecode(unix.getsockname())
        resetter = resets.Resetter(Mock())
        resetter.add(Mock(pid=stack.enter_context(holding(listener, unix, *accepted)), has_ended=False))
        selection = Selection(listeners={("0.0.0.0", at[1]), (path, 0)}, spared={(at, busy.getsockname())})
        async with resetter.serving(tmp_path / "shared"):
            assert (tmp_path / "shared.reset").stat().st_mode & 0o777 == 0o600
            closed = await resets.request_reset(tmp_path / "shared", selection)
        assert closed == {(at, idle.getsockname()), ((path, 0), ("", 0))}
        assert unix_client.recv(1) == b""


@pytest.mark.parametrize(("code", "is_lasting"), [(errno.EMFILE, False), (errno.EPERM, True)])
async def test_only_a_repeated_lasting_error_is_an_obstacle(code, is_lasting, monkeypatch, tmp_path: Path) -> None:
    monkeypatch.setattr(sockets, "why_not_permitted", Mock(return_value=""))
    monkeypatch.setattr(sockets, "reset", Mock(side_effect=OSError(code, "failed")))
    on_obstacle = Mock()
    resetter = resets.Resetter(on_obstacle)
    resetter.add(Mock(has_ended=False))
    async with resetter.serving(tmp_path / "shared"):
        for _ in range(resets.FAILURES_MAX):
            assert not resetter.obstacle
            with pytest.raises(OSError, match="failed"):
                await resets.request_reset(tmp_path / "shared", Selection())
    assert on_obstacle.called == is_lasting
