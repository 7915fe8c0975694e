"""Fronting without a firewall rule: Consul's agent restarts on other ports, and this agent listens on the usual ones.

The redirect covers both transitions, so the usual ports never reach Consul. `rostra migrate own-ports` changes Consul's
configuration, and this module follows Consul's agent whenever it restarts.
"""

import asyncio
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

from yarl import URL

from rostra.agent.migration.attachment import Attachment
from rostra.agent.migration.consul import ConsulAgent
from rostra.runtime.migration.front import REDIRECTED, Port
from rostra.wire.errors import RostraError


@dataclass
class OwnPorts:
    consul: ConsulAgent
    attachment: Attachment
    save: Callable[[], Awaitable[None]]
    listen: Callable[[Port, int], Awaitable[None]]
    stop_listening: Callable[[Port], None]
    is_listening: bool = False
    problems: list[str] = field(default_factory=list)
    _changing: asyncio.Lock = field(default_factory=asyncio.Lock)

    async def enable(self) -> None:
        self.attachment.owns_ports = True
        await self.save()
        await self.follow()

    async def disable(self) -> None:
        """Free the ports for Consul's next start. The redirect must be in place."""
        await self.follow()
        async with self._changing:
            self.attachment.owns_ports = False
            self.is_listening = False
            for port in self._ports():
                self.stop_listening(port)
            await self.save()

    async def follow(self) -> None:
        """Find Consul's agent after its restart, and listen on the ports that it has left."""
        async with self._changing:
            await self._take()  # first, because a socket that systemd has stored would look like Consul's
            if not self.is_listening and (self.attachment.owns_ports or self.attachment.moved_ports):
                await self._find_consul()
                await self._take()

    async def _take(self) -> None:
        """Listen on all the ports that Consul's agent has left, or on none."""
        self.problems = []
        if self.is_listening or not (self.attachment.owns_ports and self.attachment.moved_ports):
            return
        try:
            for port in self._ports():
                await self.listen(port, port.of_consul)
            self.is_listening = True
        except RostraError as error:
            self.problems = [f"{error.message}: remove the port flags of Consul's agent, and restart it"]
            for port in self._ports():
                self.stop_listening(port)

    async def _find_consul(self) -> None:
        moved = {str(port.of_consul): port.moved for port in self._ports()}
        usual = URL(self.attachment.address).port or 0
        is_at_usual = await self.consul.is_listening(usual)
        is_at_moved = await self.consul.is_listening(moved.get(str(usual), usual))
        if is_at_usual != is_at_moved:
            self.attachment.moved_ports = moved if is_at_moved else {}
            await self.save()

    def _ports(self) -> list[Port]:
        return [port for port in self.attachment.ports if port.protocol in REDIRECTED]
