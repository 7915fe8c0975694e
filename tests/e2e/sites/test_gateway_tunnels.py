"""A link through a mesh gateway, and calls to a site whose gateways dial out, with real agents."""

import os
import signal
import socket
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import NamedTuple

import pytest

from tests.support.gateway_sites import connected, export, gateway, peer, web
from tests.support.processes import Agent, EchoServer, Processes, command_line, eventually
from tests.support.traffic import At, serve, write

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

THROUGH_GATEWAYS = "-hcl=connect { enable_mesh_gateway_wan_federation = true }"


class World(NamedTuple):
    hub: Agent  # dc1
    hidden: Agent  # dc2, which has `api`
    to_api: At


@pytest.fixture(scope="module")
def world(module_processes: Processes) -> Iterator[World]:
    hub = module_processes.server("hub", "-datacenter=dc1", THROUGH_GATEWAYS, wait=False)
    eventually("dc1 is ready", hub.is_registered, 60)
    ports = [gateway(hub, ID=name) for name in ("in-1", "in-2")]
    join = "-primary-gateway={}:{}".format(*ports[0]), "-retry-interval-wan=1s"
    hidden = module_processes.server("hidden", "-datacenter=dc2", THROUGH_GATEWAYS, *join, wait=False)
    eventually("dc2 is ready", hidden.is_registered, 60)
    with closing(EchoServer(hidden.host, "api")) as api:
        api.name = "api-1"
        serve(hidden, "api", api)
        for name in ("out-1", "out-2"):  # nothing listens at their WAN address
            wan = {"wan": {"Address": hidden.host, "Port": 1}}
            gateway(hidden, ID=name, Meta={"dial-out": "true"}, TaggedAddresses=wan)
        (to_api,) = web(hub, {"DestinationName": "api", "Datacenter": "dc2", "MeshGateway": {"Mode": "remote"}})
        connected(to_api, b"api").close()
        yield World(hub, hidden, to_api)


def calls(at: At, count: int, at_once: int) -> Counter[str]:
    """Make new connections, and count what they are greeted with."""

    def call(_: int) -> str:
        try:
            with socket.create_connection(at, 20) as connection:
                return connection.recv(64).decode()
        except OSError as error:
            return repr(error)

    with ThreadPoolExecutor(at_once) as pool:
        return Counter(pool.map(call, range(count)))


def pid_of(agent: Agent, proxy_id: str) -> int:
    return eventually(proxy_id, lambda: next((p for p in agent.proxy_pids() if proxy_id in command_line(p)), 0), 30)


def test_link_runs_through_a_gateway(world: World) -> None:
    assert world.hidden.api.put("/v1/kv/a?dc=dc1", "1").status == 200
    assert world.hub.api.get("/v1/catalog/nodes?dc=dc2").json()[0]["Node"] == "hidden"
    assert "(its servers are not dialled)" in world.hidden.said("link", "status", "dc1")


def test_bulk_data_passes_a_tunnel(world: World) -> None:
    data = os.urandom(4 << 20)
    with connected(world.to_api, b"api") as connection, ThreadPoolExecutor() as pool:
        sent = pool.submit(lambda: (connection.sendall(data), connection.shutdown(socket.SHUT_WR)))
        assert connection.makefile("rb").read() == data
        sent.result()


def test_burst_larger_than_the_pools_succeeds(world: World) -> None:
    assert calls(world.to_api, 200, 100) == {"api": 200}


@pytest.mark.long
@pytest.mark.parametrize(
    ("proxy_id", "number"),
    [("out-1", signal.SIGKILL), ("in-1", signal.SIGKILL), ("out-2", signal.SIGSTOP)],
    ids=["dialling killed", "reachable killed", "dialling silent"],
)
def test_loss_of_one_of_two_gateways_fails_no_new_connection(world: World, proxy_id: str, number: int) -> None:
    pid = pid_of(world.hidden if proxy_id.startswith("out") else world.hub, proxy_id)
    os.kill(pid, number)
    try:
        assert calls(world.to_api, 100, 10) == {"api": 100}
    finally:
        if number == signal.SIGSTOP:
            os.kill(pid, signal.SIGCONT)
    eventually("the link works", lambda: world.hub.api.get("/v1/catalog/nodes?dc=dc2").status == 200, 30)
    eventually("all checks pass", lambda: not world.hub.api.get("/v1/health/state/critical?dc=dc2").json(), 60)


@pytest.mark.long
def test_peer_links_through_a_gateway_and_is_called_through_its_tunnel(processes: Processes) -> None:
    hub, shop = (processes.agent(name, "-dev") for name in ("hub", "shop"))
    eventually("both agents are ready", lambda: hub.is_registered() and shop.is_registered(), 60)
    write(hub, {"Kind": "mesh", "Name": "mesh", "Peering": {"PeerThroughMeshGateways": True}})
    gateway(hub)
    gateway(shop, Meta={"dial-out": "true"})
    peer(hub, shop)
    with closing(EchoServer(shop.host, "api")) as api:
        api.name = "api-1"
        serve(shop, "api", api)
        export(shop, "hub", "api")
        (to_api,) = web(hub, {"DestinationName": "api", "DestinationPeer": "shop"})
        connected(to_api, b"api").close()
    assert "(its servers are not dialled)" in shop.said("link", "status", "hub")
