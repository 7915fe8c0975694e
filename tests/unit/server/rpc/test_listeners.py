"""The RPC listener of a server."""

import socket

from rostra.server.rpc.listeners import has_hung_up, listen
from tests.support.waiting import eventually


async def test_only_a_silent_close_counts_as_a_hangup() -> None:
    with listen("127.0.0.1", 0) as listener:
        socket.create_connection(listener.getsockname()).close()
        with listener.accept()[0] as accepted:
            await eventually(lambda: has_hung_up(accepted))
        with socket.create_connection(listener.getsockname()) as speaking:
            speaking.sendall(b"\x16")
        with listener.accept()[0] as accepted:
            assert not has_hung_up(accepted)
            assert accepted.recv(1) == b"\x16"
    ours, silent = socket.socketpair()
    with ours, silent:
        assert not has_hung_up(ours)
