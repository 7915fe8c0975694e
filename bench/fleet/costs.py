"""Measure what the kernel, TLS and the event loop cost a server, for the virtual clock to add.

Prints one JSON line of CPU seconds. A second process sends single messages, bursts and large messages to an echo server
that uses uvloop and Rostra's TLS. No fleet is involved, so a fleet on real sockets is an independent check.
"""

import asyncio
import json
import os
import signal
import socket
import tempfile
import time
from typing import Any

import uvloop

from rostra.runtime.tls.handshakes import Handshakes
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.peer import peer_key_hash, peer_node, peer_public_key
from rostra.runtime.tls.secret import generate_secret

CONNECTIONS = 200
ROUNDS = 10
SMALL = b"s" * 16
LARGE = b"l" * 16_000


class Echo(asyncio.Protocol):
    """An echo server. "+" gets a large response, "-" gets none, and "?" gets the CPU time used."""

    def connection_made(self, transport: Any) -> None:
        self._transport = transport
        for read in (peer_public_key, peer_node, peer_key_hash):
            read(transport.get_extra_info("ssl_object"))

    def data_received(self, data: bytes) -> None:
        if data == b"?":
            self._transport.write(str(time.thread_time()).encode())
        elif data != b"-":
            self._transport.write(LARGE if data == b"+" else data)


async def serve(listener: socket.socket, identity: NodeIdentity) -> None:
    handshakes = Handshakes(identity.server_context, timeout_s=60)
    while True:
        accepted, _ = await asyncio.get_running_loop().sock_accept(listener)
        accepted.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        await handshakes.handshake(accepted, Echo)


def measure(address: Any, identity: NodeIdentity, server: int) -> dict[str, float]:
    def dial() -> Any:
        raw = socket.create_connection(address, 60)
        raw.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return identity.client_context().wrap_socket(raw)

    def used_s() -> float:
        first.sendall(b"?")
        return float(first.recv(100))

    def burst(message: bytes, answer_bytes: int) -> float:
        """Return the cost per message when many arrive at once."""
        before = used_s()
        for _ in range(ROUNDS):
            os.kill(server, signal.SIGSTOP)
            for line in lines:
                line.sendall(message)
            os.kill(server, signal.SIGCONT)
            for line in lines if answer_bytes else ():
                line.recv(answer_bytes)
            used_s()
        return (used_s() - before) / ROUNDS / CONNECTIONS

    first = dial()
    before = used_s()
    lines = [dial() for _ in range(CONNECTIONS)]
    handshake_s = (used_s() - before) / CONNECTIONS
    receive_s = burst(b"-", 0)
    both_s = burst(SMALL, len(SMALL))
    large_s = burst(b"+", len(LARGE))
    before = used_s()
    for line in lines * ROUNDS:
        line.sendall(SMALL)
        line.recv(len(SMALL))
        time.sleep(0.0005)
    alone_s = (used_s() - before) / ROUNDS / CONNECTIONS
    return {
        "handshake_s": handshake_s,
        "receive_s": receive_s,
        "send_s": max(0.0, both_s - receive_s),
        "byte_s": max(0.0, large_s - both_s) / len(LARGE),
        "wake_s": max(0.0, alone_s - both_s),
    }


def main() -> None:
    with tempfile.TemporaryDirectory() as directory, socket.create_server(("127.0.0.1", 0)) as listener:
        identity = NodeIdentity.open(directory, "costs", [generate_secret()])
        listener.setblocking(False)
        if not (server := os.fork()):
            try:
                uvloop.run(serve(listener, identity))
            finally:
                os._exit(1)
        try:
            print(json.dumps(measure(listener.getsockname(), identity, server)))
        finally:
            os.kill(server, signal.SIGKILL)


if __name__ == "__main__":
    main()
