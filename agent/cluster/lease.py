"""The lease of an agent's lock holders: the proof that they would have learned of any earlier loss of their lock.

While holders wait, the agent sends a read barrier to their datacenter with each ping. The lease starts when an answered
barrier was *sent*. So a server that is sick, thawed or cut off cannot renew it, whatever that server reports. A
blocking query learns of changes from a watch, so its lease is renewed only if that watch has caught up too.

`wire/conventions/lock_timing.py` has the duration, and its relation to the time for which servers close a lost lock.
"""

import asyncio
import math
from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.caching.entry import Entry
from rostra.agent.cluster.contact import Contact
from rostra.runtime.concurrency.tasks import Tasks, wait_at_most
from rostra.server.state.engine.protocols import Query
from rostra.server.state.key_value.kv import GetKey
from rostra.wire.errors import RostraError

#: The lease is kept for so long after a holder's request, which covers the pauses between its retries.
KEPT_S = 30.0
#: Without pings, barriers are sent at this interval.
UNPINGED_S = 3.0


class Lease:
    """The lease from the datacenter of `results`. Unless it `was_granted`, it asks for that at the next ping."""

    def __init__(self, contact: Contact, tasks: Tasks, results: Results, *, was_granted: bool) -> None:
        self.tasks = tasks
        self.results = results
        self._contact = contact
        #: False in a new agent, until a barrier has been answered.
        self.was_granted = was_granted
        self.was_renewed = False
        self.created_at = contact.now()
        #: Called after each answered barrier.
        self.on_renewed: Callable[[], None] = lambda: None
        self._started_at = contact.now() - contact.without_leader_s()
        self._kept_until = -math.inf
        self._is_due = asyncio.Event()
        self._task = tasks.start("lease", self._renew_at_pings())

    @property
    def is_kept(self) -> bool:
        return self._contact.now() < self._kept_until

    @property
    def started_at(self) -> float:
        """The start of the lease. While none is kept, a new holder gets one from the last contact with a leader."""
        if self.is_kept or not self.was_granted:
            return self._started_at
        return self._contact.now() - self._contact.without_leader_s()

    def keep(self) -> None:
        """Renew the lease for the next `KEPT_S`, because a holder's request is waiting."""
        if not self.is_kept:
            self._started_at = self.started_at
            self._is_due.set()
        self._kept_until = self._contact.now() + KEPT_S
        if self._task.done() and not self.tasks.stopped:
            self._task = self.tasks.start("lease", self._renew_at_pings())

    async def renew(self) -> None:
        """Send a barrier, and renew the lease if it is answered."""
        sent_at = self._contact.now()
        with suppress(RostraError):
            await self.results.lease_barrier()
            self._started_at = max(self._started_at, sent_at)
            self.was_granted = self.was_renewed = True
            self.on_renewed()

    async def _renew_at_pings(self) -> None:
        self._contact.on_ping.append(self._is_due.set)
        try:
            while self.is_kept or not self.was_granted:
                await wait_at_most(UNPINGED_S if self.is_kept else None, self._is_due.wait())
                self._is_due.clear()
                await self.renew()
        finally:
            self._contact.on_ping.remove(self._is_due.set)


class WatchLease:
    """The lease of the blocking queries that wait for a change of `query` after `index`.

    After each barrier, it compares the watch with a read. That read is cached, so it is repeated only after a change.
    """

    def __init__(self, lease: Lease, query: Query[object], token: str, index: int) -> None:
        self._lease = lease
        self._query = query
        self._token = token
        self._index = index
        self.started_at = lease.started_at
        self._reads: dict[Query[object], Entry[Any]] = {}
        self._reading: asyncio.Task[None] | None = None

    def renew(self, parts: Sequence[Query[object]], now: float) -> None:
        """Renew after a barrier, if the watch has caught up. `parts` is the query, or some of its keys."""
        if all(part in self._reads and self._reads[part].valid for part in parts):
            self._renew_if_caught_up(parts, self._lease.started_at)
        elif self._reading is None or self._reading.done():
            self._reading = self._lease.tasks.start("lease of a watch", self._read(parts, now))

    async def _read(self, parts: Sequence[Query[object]], sent_at: float) -> None:
        with suppress(RostraError):
            self._reads = {part: await self._lease.results.fetch(part, token=self._token) for part in parts}
            self._renew_if_caught_up(parts, sent_at)

    def _renew_if_caught_up(self, parts: Sequence[Query[object]], at: float) -> None:
        if all(map(self._has_caught_up, parts)):
            self.started_at = max(self.started_at, at)

    def _has_caught_up(self, part: Query[object]) -> bool:
        read = self._reads[part]
        if part == self._query and read.index == self._index:  # the clients have this result
            return True
        watch = self._lease.results.live_if_ready(self._query, token=self._token)
        if watch is None:
            return False
        if part == self._query:
            return watch.rows == read.rows
        return isinstance(part, GetKey) and watch.rows.get(part.key) == read.rows.get(part.key)
