"""Two services with sidecars on one agent: web calls api."""

import contextlib
import socket
from dataclasses import dataclass
from typing import Any

from tests.support.processes import Agent, EchoServer, free_port


@dataclass
class Mesh:
    """web → api on one agent. `upstream` is where web's sidecar listens for what web sends to api."""

    agent: Agent
    api: EchoServer
    upstream: tuple[str, int]
    public: tuple[str, int]

    def connect(self) -> socket.socket:
        return socket.create_connection(self.upstream, timeout=30)

    def greeted(self) -> bool:
        """Whether a new connection reaches api."""
        with contextlib.suppress(OSError), self.connect() as connection:
            return connection.recv(16) == b"api"
        return False

    def intend(self, action: str) -> None:
        self.agent.said("intention", "create", "-replace", f"-{action}", "web", "api")


def register(agent: Agent, api: EchoServer, *, supervise: bool = True, token: str = "") -> Mesh:
    """Register both. Their sidecars are checked each second, so that nobody waits ten for the first result."""
    host = agent.host
    public = free_port(host)
    upstream = free_port(host)
    web_port = free_port(host)
    config: dict[str, Any] = {} if supervise else {"supervise": False}

    def sidecar(port: int, **proxy: Any) -> dict[str, Any]:
        check = {"TCP": f"{host}:{port}", "Interval": "1s", "Name": "listening"}
        proxy = {"LocalServiceAddress": host, "Config": config, **proxy}
        return {"SidecarService": {"Port": port, "Checks": [check], "Proxy": proxy}}

    up = {"DestinationName": "api", "LocalBindAddress": host, "LocalBindPort": upstream}
    where = f"/v1/agent/service/register?token={token}"
    agent.api.done(where, {"Name": "api", "Port": api.port, "Connect": sidecar(public)})
    web = {"Name": "web", "Port": 1, "Connect": sidecar(web_port, Upstreams=[up])}
    agent.api.done(where, web)
    return Mesh(agent, api, (host, upstream), (host, public))
