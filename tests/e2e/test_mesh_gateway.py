"""Calls to a peer through the mesh gateways that the agents of both sites run."""

from __future__ import annotations

import os
import socket
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import NamedTuple

import pytest

from tests.support.gateway_sites import connected, export, gateway, peer, web
from tests.support.processes import Agent, EchoServer, Processes, eventually
from tests.support.traffic import At, serve

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


class Pair(NamedTuple):
    east: Agent  # exports `api`
    west: Agent
    gateway: At  # of east
    to_api: At
    to_admin: At  # the named port of `api`


@pytest.fixture(scope="module")
def pair(module_processes: Processes) -> Iterator[Pair]:
    east, west = (module_processes.agent(name, "-dev") for name in ("east", "west"))
    eventually("both agents are ready", lambda: east.is_registered() and west.is_registered(), 60)
    with closing(EchoServer(east.host, "api")) as api, closing(EchoServer(east.host, "admin")) as admin:
        serve(east, "api", api_of(api), LocalServicePorts=[{"Name": "admin", "Port": admin.port}])
        at = gateway(east)
        gateway(west)
        peer(east, west)
        export(east, "west", "api")
        upstream = {"DestinationName": "api", "DestinationPeer": "east", "MeshGateway": {"Mode": "local"}}
        yield Pair(east, west, at, *web(west, upstream, upstream | {"DestinationPort": "admin"}))


def api_of(server: EchoServer) -> EchoServer:
    server.name = "api-1"
    return server


def test_call_passes_both_gateways(pair: Pair) -> None:
    data = os.urandom(4 << 20)
    with connected(pair.to_api, b"api") as connection, ThreadPoolExecutor() as pool:
        sent = pool.submit(lambda: (connection.sendall(data), connection.shutdown(socket.SHUT_WR)))
        assert connection.makefile("rb").read() == data
        sent.result()
