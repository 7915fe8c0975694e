"""Moves the agent away from a *sick* server: one that is connected, but cannot serve the leader's state in time.

The cause does not matter, because the test is what an application would do: a default read barrier. The agent moves
only if another server answers that barrier while its own still has not. So it stays during an election, if all servers
are slow, and if the delay was its own. The new connection is open before the previous one closes, and the waiting
requests are sent again on it. A transfer that cannot be retried gets a grace period, and is then cancelled.
"""

from __future__ import annotations

import asyncio
import random
import time
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass

from rostra.agent.cluster.connection.dialed import Dialed, ServerAddress
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.cluster.contact import BETTER_S, PROBE_S
from rostra.runtime.concurrency.backoff import Backoff
from rostra.runtime.observability.log import get
from rostra.wire.conventions.jitter import spread_s
from rostra.wire.errors import RostraError

log = get("servers")

#: The pauses between comparisons that find no better server. Each costs the other servers a TLS handshake.
RETRY_MIN_S = 1.0
RETRY_MAX_S = 8.0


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
