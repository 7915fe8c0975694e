"""Two peers rotate their mesh roots while each calls the other through built-in proxies."""

import json
import signal
import socket
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from typing import Any

import pytest

from rostra.runtime.tls.secret import generate_secret
from tests.support.processes import Agent, EchoServer, Processes, eventually, free_port, freeze, send
from tests.support.repeating import repeating

pytestmark = [pytest.mark.long, pytest.mark.e2e]


def serve_and_call(agent: Agent, api: EchoServer, peer: str) -> tuple[str, int]:
    """Export `api` to `peer`, and return the address at which `web` calls that peer's."""
    host = agent.host
    upstream = free_port(agent.host)

    def sidecar(**proxy: Any) -> dict[str, Any]:
        port = free_port(host)
        check = {"TCP": f"{host}:{port}", "Interval": "1s", "Name": "listening"}
        return {"SidecarService": {"Port": port, "Checks": [check], "Proxy": {"LocalServiceAddress": host, **proxy}}}

    to_peer = {"DestinationName": "api", "DestinationPeer": peer, "LocalBindAddress": host, "LocalBindPort": upstream}
    agent.api.done("/v1/agent/service/register", {"Name": "api", "Port": api.port, "Connect": sidecar()})
    agent.api.done("/v1/agent/service/register", {"Name": "web", "Port": 1, "Connect": sidecar(Upstreams=[to_peer])})
    exported = [{"Name": "api", "Consumers": [{"Peer": peer}]}]
    agent.api.done("/v1/config", {"Kind": "exported-services", "Name": "default", "Services": exported})
    sources = [{"Name": "web", "Peer": peer, "Action": "allow"}]
    agent.api.done("/v1/config", {"Kind": "service-intentions", "Name": "api", "Sources": sources})
    return host, upstream


def is_greeted(upstream: tuple[str, int]) -> bool:
    with suppress(OSError), socket.create_connection(upstream, timeout=30) as connection:
        return connection.recv(16) == b"api"
    return False


@contextmanager
def calling(upstreams: list[tuple[str, int]]) -> Iterator[Counter[bool]]:
    """Open one connection after another, each with a handshake of its own, and count those that work and fail."""
    results = Counter[bool]()
    with repeating(lambda: results.update(map(is_greeted, upstreams)), pause_s=0.02):
        yield results


def status(agent: Agent) -> Any:
    return agent.api.get("/v1/connect/ca/status").json()


def rotate_and_drop_the_old_root(agent: Agent, results: Counter[bool]) -> None:
    agent.said("connect", "ca", "rotate")
    eventually("every leaf is from the new root", lambda: status(agent)["Step"] == "retiring", 60)
    agent.said("connect", "ca", "rotate", "-finish")
    enough = results.total() + 100
    eventually("further calls", lambda: results.total() > enough, 60)


def test_peers_rotate_their_roots_without_a_failed_handshake(processes: Processes) -> None:
    bank, shop = (processes.server(name, f"-encrypt={generate_secret()}") for name in ("bank", "shop"))
    token = eventually(
        "a token", lambda: bank.api.request("POST", "/v1/peering/token", {"PeerName": "shop"}).json(), 30
    )
    established = shop.api.request("POST", "/v1/peering/establish", {"PeerName": "bank", **token})
    assert established.status == 200, established.text
    with ExitStack() as stack:
        upstreams = [
            serve_and_call(agent, stack.enter_context(closing(EchoServer(agent.host, "api"))), peer)
            for agent, peer in ((bank, "shop"), (shop, "bank"))
        ]
        eventually("both call each other", lambda: all(map(is_greeted, upstreams)), 60)
        with calling(upstreams) as results:
            for agent in (bank, shop):
                rotate_and_drop_the_old_root(agent, results)
        assert not results[False], results

        stopped = shop.proxy_pids()[0]
        freeze(stopped)
        try:
            bank.api.done("/v1/connect/ca/rotation?step=begin")
            eventually("the peer is named", lambda: "some of its nodes" in json.dumps(status(bank)["Stragglers"]), 30)
            eventually(
                "its proxy is named there", lambda: "sidecar-proxy" in status(shop)["Sites"][0]["WaitsForUs"], 30
            )
            assert "site:shop: this linked site does not trust the new root" in bank.said("connect", "ca", "status")
        finally:
            send(stopped, signal.SIGCONT)
        eventually("the new root signs", lambda: status(bank)["Step"] != "distributing", 30)
