"""Returns a server's agent to its own server process, after it has used another server.

The agent uses the other servers while its own has exited or is sick (`sick_servers.py`). Meanwhile it keeps a second
connection to its own, which shows when that has recovered, and carries the requests that only it can serve.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field

from rostra.agent.cluster.connection.dialed import Dialed, ServerAddress
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.cluster.contact import BETTER_S, DISTRUST_S, RECOVERED_S
from rostra.wire.errors import RostraError

#: How often the agent tests its own server process.
RETURN_EVERY_S = 0.25
#: The most departures that lengthen the time until the next return.
DEPARTURES_MAX = 6


@dataclass(frozen=True)
class ServerFallback:
    link: ServerLink
    socket_path: Callable[[], str]
    #: Returns no server if this host's is not a member of the cluster.
    other_servers: Callable[[], list[ServerAddress]]
    _returned_at: deque[float] = field(default_factory=lambda: deque(maxlen=DEPARTURES_MAX))  # after a sickness

    def addresses(self) -> list[ServerAddress]:
        """Return the servers that the agent may connect to."""
        path = self.socket_path()
        return [ServerAddress(path=path), *self.other_servers()] if path else []

    def alternatives(self) -> list[ServerAddress]:
        """Return the servers that may replace a sick one. This host's server comes last, because it was sick before."""
        own = self.addresses()[:1] if self.link.uses_fallback and self.link.reaches_own_server else []
        return [*self.other_servers(), *own]

    def recovery_s(self) -> float:
        """Return for how long this host's server must be current. Each recent relapse doubles that time."""
        if self.link.has_own_server_exited:
            return 0.0
        relapses = sum(time.monotonic() - at < DISTRUST_S for at in self._returned_at)
        return RECOVERED_S * 2.0**relapses

    async def keep_returning(self) -> None:
        """Move the connection back whenever this host's server has recovered. Runs until cancelled."""
        link = self.link
        while True:
            await link.fallback_began.wait()
            if not self._goes_on():
                link.fallback_began.clear()
                continue
            with suppress(RostraError), closing(await link.dial(ServerAddress(path=self.socket_path()))) as own:
                link.use_for_own_requests(own.client)
                await self._return_when_recovered(own)
            await asyncio.sleep(RETURN_EVERY_S)

    def _goes_on(self) -> bool:
        if self.link.uses_fallback and not self.other_servers():
            self.link.disconnect("this host's server was removed from the cluster")
        return self.link.uses_fallback

    async def _return_when_recovered(self, own: Dialed) -> None:
        link = self.link
        current_since = time.monotonic()
        while self._goes_on():
            if not own.client.open:
                link.has_own_server_exited = True
                return
            if not await own.serves_reads(within_s=BETTER_S):
                current_since = time.monotonic()
            elif time.monotonic() - current_since >= self.recovery_s() and await link.move_to(own.address):
                if not link.has_own_server_exited:
                    self._returned_at.append(time.monotonic())
                return
            await asyncio.sleep(RETURN_EVERY_S)
