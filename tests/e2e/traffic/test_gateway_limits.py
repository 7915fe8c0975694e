"""`Defaults` of an api-gateway and `Limits` of a tcp-route, with a real Envoy."""

import socket
from contextlib import ExitStack, closing
from types import SimpleNamespace

import pytest

from tests.support.mesh_entries import entry
from tests.support.processes import EchoServer, eventually, free_port, new_host
from tests.support.traffic import ONE_THREAD, needs_envoy, serve, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]


def served_at_once(at):
    """How many of four connections, which are all kept open, get the service's greeting."""
    with ExitStack() as stack:
        for count in range(4):
            connection = stack.enter_context(socket.create_connection(at, 2))
            try:
                if not connection.recv(2):
                    return count
            except OSError:
                return count
        return 4


def test_a_routes_limit_overrides_the_gateways_default(processes):
    host = new_host()
    agent = processes.dev("site", ONE_THREAD, f"-hcl=ports {{ grpc = {free_port(host)} }}", host=host)
    at = agent.host, free_port(agent.host)
    agent.api.done("/v1/agent/service/register", {"Name": "edge", "Kind": "api-gateway", "Port": at[1]})
    listener = {"Name": "tcp", "Protocol": "tcp", "Port": at[1]}
    write(agent, entry("api-gateway", "edge", Listeners=[listener], Defaults={"MaxConnections": 1}))
    with closing(EchoServer(agent.host, "db")) as db:
        serve(agent, "db", SimpleNamespace(name="db", host=db.host, port=db.port))
        for limits, most in ((None, 1), ({"MaxConnections": 3}, 3)):
            write(agent, entry("tcp-route", "db", Parents={"Name": "edge"}, Services={"Name": "db", "Limits": limits}))
            eventually(f"{most} connections are served", lambda most=most: served_at_once(at) == most, 20)
