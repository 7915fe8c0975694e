"""Moves the agent away from a *sick* server: one that is connected, but cannot serve the leader's state in time.

The cause does not matter, because the test is what an application would do: a default read barrier. The agent moves
only if another server answers that barrier while its own still has not. So it stays during an election, if all servers
are slow, and if the delay was its own. The new connection is open before the previous one closes, and the waiting
requests are sent again on it. A transfer that cannot be retried gets a grace period, and is then cancelled.

A server's agent uses the other servers while its own has exited or is sick, and then returns (`ServerFallback`).
Meanwhile it keeps a second connection to its own, which shows when that has recovered, and carries the requests that
only it can serve.
"""

import asyncio
import random
import time
from collections import deque
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field

from rostra.agent.cluster.connection.dialed import Dialed, ServerAddress
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.cluster.contact import BETTER_S, DISTRUST_S, PROBE_S, RECOVERED_S
from rostra.runtime.concurrency.backoff import Backoff
from rostra.runtime.observability.log import get
from rostra.wire.conventions.jitter import spread_s
from rostra.wire.errors import RostraError

log = get("servers")

#: The pauses between comparisons that find no better server. Each costs the other servers a TLS handshake.
RETRY_MIN_S = 1.0
RETRY_MAX_S = 8.0
#: How often the agent tests its own server process.
RETURN_EVERY_S = 0.25
#: The most departures that lengthen the time until the next return.
DEPARTURES_MAX = 6


@dataclass(frozen=True)
class SickServers:
    link: ServerLink
    #: Returns the servers that the agent may move to, in the order of its preference.
    candidates: Callable[[], list[ServerAddress]]

    async def keep_avoiding(self) -> None:
        """Compare the connected server with the others whenever it is suspect. Runs until cancelled."""
        link = self.link
        backoff = Backoff(RETRY_MIN_S, RETRY_MAX_S)
        while True:
            if not link.is_suspect.is_set():
                backoff.reset()
            await link.is_suspect.wait()
            await self._compare()
            await asyncio.sleep(backoff.next_s())

    async def _compare(self) -> None:
        link = self.link
        address = link.address
        if address is None or not link.is_suspect.is_set():
            return
        own = asyncio.ensure_future(self._serves_reads())
        trials: list[asyncio.Future[None]] = []
        try:
            jitter_s = 0.0 if address.path else spread_s(link.contact.fleet(), is_first=True)
            await asyncio.wait([own], timeout=PROBE_S + random.uniform(0, jitter_s))  # noqa: S311 - guards nothing
            for other in link.in_order_of_trust(self.candidates()):
                if other.key_hash != address.key_hash and self._should_leave(address, own):
                    # A slow trial goes on beside the next one, because a busy server queues its handshakes.
                    trials.append(asyncio.ensure_future(self._move_if_better(address, own, other)))
                    await asyncio.wait(trials[-1:], timeout=BETTER_S)
            await asyncio.gather(*trials)
        finally:
            own.cancel()
            for trial in trials:
                trial.cancel()

    async def _serves_reads(self) -> bool:
        with suppress(RostraError):
            await self.link.barrier("default")
            return True
        return False

    def _should_leave(self, address: ServerAddress, own: asyncio.Future[bool]) -> bool:
        link = self.link
        has_served = own.done() and own.result()
        return link.address == address and link.is_suspect.is_set() and not has_served

    async def _move_if_better(self, address: ServerAddress, own: asyncio.Future[bool], other: ServerAddress) -> None:
        with suppress(RostraError), closing(await self.link.dial(other)) as dialed:
            if await dialed.serves_reads(within_s=BETTER_S):
                await asyncio.wait([own], timeout=max(PROBE_S, self.link.transfer_grace_s()))
                if self._should_leave(address, own):
                    self._leave(dialed)

    def _leave(self, better: Dialed) -> None:
        link = self.link
        sickness = link.sickness
        if sickness is not None and link.switch_to(better, f"the agent left {sickness.name}, which was not current"):
            sickness.left_at = time.monotonic()
            log.warn(
                "the server is not current; moving to another",
                name=sickness.name,
                reason=sickness.symptom,
                to=better.hello.get("name", ""),
            )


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
