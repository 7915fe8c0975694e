"""Two sites of one `rostra agent` process each, on loopback, with mesh gateways and a service that one calls."""

import socket
from contextlib import suppress
from typing import Any

from tests.support.processes import Agent, eventually, free_port
from tests.support.traffic import At, write


def peer(exporter: Agent, importer: Agent) -> None:
    """Make a peering, in which each side names the other by its node name."""

    def token() -> Any:
        answer = exporter.api.request("POST", "/v1/peering/token", {"PeerName": importer.name})
        assert answer.status == 200, answer.text
        return answer.json()

    body = {"PeerName": exporter.name} | eventually("the exporter makes a peering token", token, 30)

    def establish() -> bool:
        answer = importer.api.request("POST", "/v1/peering/establish", body)
        assert answer.status == 200, answer.text
        return True

    eventually("the peering is established", establish, 30)


def export(exporter: Agent, to: str, *services: str) -> None:
    """Export exactly these services to the peer `to`, and let its `web` call them."""
    listed = [{"Name": name, "Consumers": [{"Peer": to}]} for name in services]
    source = {"Name": "web", "Peer": to, "Action": "allow"}
    intentions = [{"Kind": "service-intentions", "Name": name, "Sources": [source]} for name in services]
    write(exporter, {"Kind": "exported-services", "Name": "default", "Services": listed}, *intentions)


def gateway(agent: Agent, name: str = "gateway", **fields: Any) -> At:
    """Register a mesh gateway, and return where it listens."""
    port = free_port(agent.host)
    agent.api.done("/v1/agent/service/register", {"Kind": "mesh-gateway", "Name": name, "Port": port, **fields})
    return agent.host, port


def web(agent: Agent, *upstreams: dict[str, Any]) -> list[At]:
    """Register the service `web` with these upstreams, and return where it reaches each."""
    bound = [one | {"LocalBindAddress": agent.host, "LocalBindPort": free_port(agent.host)} for one in upstreams]
    sidecar = {"Port": free_port(agent.host), "Checks": [], "Proxy": {"Upstreams": bound}}
    agent.api.done("/v1/agent/service/register", {"Name": "web", "Connect": {"SidecarService": sidecar}})
    return [(agent.host, one["LocalBindPort"]) for one in bound]


def connected(at: At, greeting: bytes, within_s: float = 20) -> socket.socket:
    """Return a connection to `at` once one is greeted with `greeting`."""

    def attempt() -> socket.socket | None:
        connection = socket.create_connection(at, 10)
        with suppress(OSError):
            if connection.recv(64) == greeting:
                return connection
        connection.close()
        return None

    return eventually(f"{greeting!r} answers at {at}", attempt, within_s, 0.1)
