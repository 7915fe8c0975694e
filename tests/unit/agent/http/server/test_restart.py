"""A client that connects while one agent stops and the next starts gets its response from one of them."""

import asyncio
import os
import socket

import pytest
import uvloop

from rostra.agent.http.admission.permissions import anybody
from rostra.agent.http.routing import Route, text_response
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.secret import Secret
from tests.support.api.server import make_api
from tests.support.waiting import eventually

REQUEST = b"PUT /v1/state HTTP/1.1\r\nHost: x\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"


def call_in_turn(turn, callback):
    """Call back in an exact later turn of the loop, to reach each step between an accept and the first read."""
    if turn:
        asyncio.get_running_loop().call_soon(call_in_turn, turn - 1, callback)
    else:
        callback()


async def start_agent(listener, tls):
    """Serve `listener`, which is a copy of the stored socket. Return a function that stops the server."""
    state = "running"

    async def handler(request, agent):
        return text_response(state)

    async def stop():
        nonlocal state
        await api.server.close(20)
        state = "exited"

    api = await make_api([Route("PUT", "/v1/state", handler, anybody)])
    await api.server.listen_tcp("127.0.0.1", 0, tls=tls, sock=listener)
    return stop


def finish_request(client, rest, tls):
    with tls.wrap_socket(client) if tls else client as connection:
        connection.sendall(rest)
        return connection.makefile("rb").read()


async def request_during_restart(turns, sent_bytes, node):
    """Connect and send a part of a request, stop the agent after some turns of its loop, and then send the rest."""
    server_tls = node and node.server_context()
    with socket.create_server(("127.0.0.1", 0)) as listener:
        first_listener = listener.dup()
        stop_first = await start_agent(first_listener, server_tls)
        with socket.create_connection(listener.getsockname(), 20) as client:
            client.sendall(REQUEST[:sent_bytes])
            stopping = []
            call_in_turn(turns, lambda: stopping.append(asyncio.create_task(stop_first())))
            await eventually(lambda: first_listener.fileno() < 0)
            stop_next = await start_agent(listener.dup(), server_tls)
            try:
                client_tls = node and node.client_context()._newest()
                return await asyncio.to_thread(finish_request, client, REQUEST[sent_bytes:], client_tls)
            finally:
                await asyncio.gather(*stopping)
                await stop_next()


@pytest.mark.parametrize("turns", range(8))
@pytest.mark.parametrize("sent_bytes", [0, 10, len(REQUEST)])
def test_request_is_answered(turns, sent_bytes):
    assert uvloop.run(request_during_restart(turns, sent_bytes, None)).endswith(b"running")


@pytest.mark.parametrize("turns", range(8))
def test_request_is_answered_if_its_handshake_is_unfinished(turns, tmp_path):
    node = NodeIdentity.open(tmp_path, "n1", [Secret(os.urandom(32))])

    assert uvloop.run(request_during_restart(turns, 0, node)).endswith(b"running")
