"""Loads `agent/migration/` when a host is attached to its Consul agent, so that other agents never import it."""

import asyncio
import ssl
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import TYPE_CHECKING

from rostra.agent.api.routes import all_routes
from rostra.agent.cluster.access.tokens import Tokens
from rostra.agent.cluster.membership.node_settings import data_dir
from rostra.agent.config import Config
from rostra.agent.context import Agent
from rostra.agent.startup_checks import ATTACHMENT_FILE
from rostra.dns.serve import DnsServer
from rostra.mesh.fields import Json
from rostra.wire.errors import Conflict

if TYPE_CHECKING:
    from rostra.agent.migration.host import AgentParts, Host


def follow_attachment(config: Config, tokens: Tokens) -> None:
    """Tell `tokens` whether this host is attached."""
    directory = data_dir(config)
    tokens.set_attached(is_attached=bool(directory) and Path(directory, ATTACHMENT_FILE).exists())


class FrontLoader:
    def __init__(
        self,
        agent: Agent,
        dns: DnsServer | None,
        https: Callable[[], Awaitable[ssl.SSLContext]],
        listen_grpc: Callable[[str, str, int], Awaitable[None]],
    ) -> None:
        self._agent = agent
        self._dns = dns
        self._https = https
        self._listen_grpc = listen_grpc
        directory = data_dir(agent.config)
        self._file = Path(directory, ATTACHMENT_FILE) if directory else None
        self._host: Host | None = None
        self._stepping = asyncio.Lock()

    async def start(self) -> None:
        if self._file is not None and self._file.exists():
            from rostra.agent.migration.host import Host

            self._use(await Host.restored(self._parts()))

    async def finish_writes(self) -> None:
        if self._host is not None:
            await self._host.server.finish_writes()

    async def stop(self) -> None:
        if self._host is not None:
            await self._host.stop()

    def follow(self, config: Config) -> None:
        if self._host is not None:
            self._host.server.follow(config)

    async def step(self, name: str, given: Json) -> None:
        async with self._stepping:
            host = self._host if self._host is not None and not self._host.has_ended else None
            if name in ("attach", "preview"):
                parts = await asyncio.to_thread(self._parts)  # the import of aiohttp would block the event loop
                from rostra.agent.migration.host import Host

                self._use(await Host.attached(parts, host, given, is_preview=name == "preview"))
            elif host is None:
                raise Conflict("this host is not attached to a Consul agent: run `rostra migrate attach` first")
            else:
                await host.step(name, str(given.get("service", "")))
            follow_attachment(self._agent.config, self._agent.tokens)

    def _use(self, host: Host | None) -> None:
        if host is not None:
            self._host = host
            self._agent.front.status = host.status

    def _parts(self) -> AgentParts:
        if self._file is None:
            raise Conflict("a live migration must survive a restart: start the agent with a data_dir, and without -dev")
        from rostra.agent.migration.host import AgentParts

        return AgentParts(self._agent, self._file, all_routes(), self._dns, self._https, self._listen_grpc)
