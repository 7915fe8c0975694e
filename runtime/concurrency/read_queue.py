"""Admits large reads fairly, and finds the clients that cause most of them. Agents and servers each have one queue.

A read needs a *slot* while it runs. Each client gets a few, so a client with many requests waits only for itself, and
the number of results in memory stays limited. Most slots are reserved for clients that have none.
"""

import asyncio
import time
from collections import Counter
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import NamedTuple

from rostra.runtime.caches.limited_map import LimitedMap
from rostra.runtime.concurrency.tasks import wait_at_most

#: While this many slots are taken, only a client without a slot gets one.
SHARED_SLOTS = 8
#: If a client has not accepted this many bytes of responses, each of those responses counts as one of its slots.
UNSENT_BYTES_MAX = 64 << 20
#: A client is heavy if, within WINDOW_S, at least HEAVY_READS of its reads have ended and have taken HEAVY_S together.
WINDOW_S = 30.0
HEAVY_READS = 3
HEAVY_S = 15.0
#: The minimum interval between two reports of one client.
REPORT_S = 5.0
#: The number of clients whose usage is remembered.
CLIENTS_MAX = 1024


class Usage(NamedTuple):
    """A client's recent large reads: how many have ended, their total duration, and how many wait or were refused."""

    reads: int
    seconds: int
    waiting: int
    refused: int


@dataclass(slots=True)
class _Window:
    began: float
    report_at: float = 0.0
    reads: int = 0
    seconds: float = 0.0
    refused: int = 0


@dataclass(slots=True, eq=False)
class Slot[C: Hashable]:
    """A read's place in the queue, and then its slot. `ReadQueue.leave` must be called in either case."""

    client: C
    batch: Hashable
    admitted: asyncio.Event = field(default_factory=asyncio.Event)
    admitted_at: float = 0.0

    async def wait(self, timeout_s: float) -> bool:
        """Wait until the read may run. Return False if that takes too long."""
        return self.admitted.is_set() or await wait_at_most(timeout_s, self.admitted.wait())


class ReadQueue[C: Hashable]:
    """A queue with `slots` in all, and `slots_per_client`. It calls `on_heavy` repeatedly for each heavy client."""

    def __init__(
        self,
        slots: int,
        slots_per_client: int,
        on_heavy: Callable[[C, Usage], None] = lambda client, usage: None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._slots = slots
        self._slots_per_client = slots_per_client
        self._on_heavy = on_heavy
        self._clock = clock
        # Both have the reads of each batch. Waiting clients are in the order of their turns.
        self._waiting: dict[C, dict[Hashable, set[Slot[C]]]] = {}
        self._running: dict[C, dict[Hashable, set[Slot[C]]]] = {}
        self._taken = 0
        self._unsent: dict[C, Counter[tuple[int, int]]] = {}  # responses, by the identity and size of their body
        self._windows: LimitedMap[C, _Window] = LimitedMap(CLIENTS_MAX)

    def enter(self, client: C, batch: Hashable = None) -> Slot[C]:
        """Queue a read. A client's waiting reads with an equal `batch` share their work, and so get one slot."""
        slot = Slot(client, object() if batch is None else batch)
        self._waiting.setdefault(client, {}).setdefault(slot.batch, set()).add(slot)
        self._admit()
        return slot

    def leave(self, slot: Slot[C], *, is_refused: bool = False) -> None:
        """End a read, whether it has run or is still waiting."""
        has_run = slot.admitted.is_set()
        clients = self._running if has_run else self._waiting
        batches = clients[slot.client]
        batches[slot.batch].remove(slot)
        if not batches[slot.batch]:
            del batches[slot.batch]
            self._taken -= has_run
            if not batches:
                del clients[slot.client]
            self._admit()
        if has_run or is_refused:
            self._count(slot, is_refused)

    @contextmanager
    def sending(self, client: C, body: bytes) -> Iterator[bool]:
        """Count a response against its client while it is being sent. A body that responses share counts once.

        Yield True if no other response is being sent to the client.
        """
        is_first = client not in self._unsent
        began = self._clock()
        bodies = self._unsent.setdefault(client, Counter())
        key = id(body), len(body)
        bodies[key] += 1
        try:
            yield is_first
        finally:
            if window := self._windows.get(client):
                window.seconds += self._clock() - began
            bodies[key] -= 1
            if not bodies[key]:
                del bodies[key]
            if not bodies:
                del self._unsent[client]
            self._admit()

    def _admit(self) -> None:
        while self._taken < self._slots and (client := next(filter(self._has_room, self._waiting), None)) is not None:
            batches = self._waiting.pop(client)
            reads = batches.pop(next(iter(batches)))
            if batches:
                self._waiting[client] = batches
            batch = object()
            self._running.setdefault(client, {})[batch] = reads
            self._taken += 1
            for slot in reads:
                slot.batch = batch
                slot.admitted_at = self._clock()
                slot.admitted.set()

    def _has_room(self, client: C) -> bool:
        held = len(self._running.get(client, ()))
        if (bodies := self._unsent.get(client)) and sum(size for _, size in bodies) > UNSENT_BYTES_MAX:
            held += len(bodies)
        return not held or (held < self._slots_per_client and self._taken < SHARED_SLOTS)

    def _count(self, slot: Slot[C], is_refused: bool) -> None:
        now = self._clock()
        window = self._windows.get(slot.client)
        if window is None or now - window.began > WINDOW_S:
            window = self._windows[slot.client] = _Window(now)
        if is_refused:
            window.refused += 1
        else:
            window.reads += 1
            window.seconds += now - slot.admitted_at
        is_own_fault = is_refused and (slot.client in self._running or slot.client in self._unsent)
        if now >= window.report_at and (is_own_fault or (window.reads >= HEAVY_READS and window.seconds >= HEAVY_S)):
            window.report_at = now + REPORT_S
            waiting = sum(map(len, self._waiting.get(slot.client, {}).values()))
            self._on_heavy(slot.client, Usage(window.reads, round(window.seconds), waiting, window.refused))
