"""The built-in mesh gateway detects a site that has gone without closing its connections."""

import socket
import subprocess
from contextlib import ExitStack, closing, suppress

import pytest

from rostra.connect_proxy.gateway.liveness import CHECK_S, DEAD_S
from rostra.connect_proxy.serve import Limits
from tests.programs.isolation import HOST, isolated_network
from tests.support.mesh.builtin_gateway import FAR, LOCAL, Running
from tests.support.processes import EchoServer

pytestmark = [pytest.mark.slow, pytest.mark.long]


def test_idle_and_busy_connections_to_a_lost_site_are_reset_but_a_stalled_one_stays() -> None:
    with isolated_network(), ExitStack() as stack:
        running = Running(stack, Limits())
        far = stack.enter_context(closing(EchoServer(HOST, "far")))
        running.use(far=[{"Address": HOST, "Port": far.port}])
        idle, busy = (running.open(f"web.{FAR}", b"far") for _ in range(2))
        stalled = running.open(f"web.{LOCAL}", b"web")
        stalled.settimeout(1)
        with suppress(TimeoutError):
            stalled.sendall(bytes(256 << 20))  # nobody reads the echo, so all windows close
        subprocess.run(["ip", "address", "flush", "dev", "host0"], check=True)
        busy.sendall(b"never acknowledged")
        for connection in (idle, busy):
            connection.settimeout(3 * (DEAD_S + CHECK_S))
            with pytest.raises(ConnectionResetError):
                connection.recv(1)
        assert running.numbers()["inbound "]["open"] == 1
        assert stalled.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR) == 0
