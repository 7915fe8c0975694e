"""Calls from another site avoid a sidecar whose agent is of a release without links, until it is upgraded."""

from __future__ import annotations

import socket
from contextlib import closing

import pytest

from tests.support import gateway_sites
from tests.support.federation.mesh_check import serve, shows
from tests.support.processes import EchoServer, Processes, eventually
from tests.support.releases import release

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


@pytest.mark.long
def test_calls_from_a_peer_avoid_an_old_agent_until_it_is_upgraded(processes: Processes) -> None:
    home, shop = (processes.server(name, wait=False) for name in ("home", "shop"))
    old = processes.agent(
        "old",
        f"-retry-join={shop.host}:{shop.ports.serf}",
        "-retry-interval=1s",
        data_dir=processes.directory / "old",
        env=release("0.2.0.dev0", processes.directory),
    )
    eventually("all are ready", lambda: all(one.is_registered() for one in (home, shop, old)), 60)
    gateway_sites.peer(shop, home)
    gateway_sites.export(shop, "home", "api", "db")
    gateway_sites.gateway(shop)
    upstreams = gateway_sites.web(
        home,
        {"DestinationName": "api", "DestinationPeer": "shop", "MeshGateway": {"Mode": "remote"}},
        {"DestinationName": "db", "DestinationPeer": "shop", "MeshGateway": {"Mode": "none"}},
    )
    with closing(EchoServer(old.host, "old")) as at_old, closing(EchoServer(shop.host, "new")) as at_new:
        for name in ("api", "db"):
            serve(old, name, at_old.port)
        eventually("the old sidecars are listed", lambda: shop.api.get("/v1/health/connect/db?passing").json(), 30)
        shows(shop, "peer:home/web db", ("FAIL", "too old for calls from other sites: old"))
        for name in ("api", "db"):
            serve(shop, name, at_new.port)
        shows(shop, "peer:home/web db", ("note", "other sites: old"), ("ok", "db: 1 healthy"), status=0)
        assert shop.api.get("/v1/internal/link-diagnosis").json()["OutdatedNodes"] == ["old"]
        for upstream in upstreams:
            gateway_sites.connected(upstream, b"new", 40).close()
            for _ in range(20):
                with socket.create_connection(upstream, 10) as connection:
                    assert connection.recv(64) == b"new"

        old.process.stop()
        processes.restart(old)
        for upstream in upstreams:
            gateway_sites.connected(upstream, b"old", 60).close()
