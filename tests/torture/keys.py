"""The key workload of a fleet, in stretches whose histories are checked separately."""

import asyncio
import itertools
import random
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import Future

from tests.torture import checker
from tests.torture.clients import Load, final_reads
from tests.torture.fleet import Fleet
from tests.torture.history import DONE, NOT_DONE

SLOWDOWN = 100.0
#: With the shortened timers, the servers then take a Raft snapshot every 20 s.
BULK_EVERY_S = 2.0


class Keys:
    def __init__(self, fleet: Fleet, loop: asyncio.AbstractEventLoop) -> None:
        self._fleet = fleet
        self._loop = loop
        self._numbers = itertools.count(1)
        self._name = ""
        self._load: Load
        self._running: Future[None]
        #: The outcome of each key's only write, from all stretches.
        self._ledger: dict[str, str] = {}
        self.outcomes: Counter[str] = Counter()

    def start(self) -> None:
        number = next(self._numbers)
        self._name = f"keys/{number}"
        hosts = list(self._fleet.hosts.values())
        rng = random.Random(number)
        self._load = Load(hosts, rng, self._name, self._fleet.note, slowdown=SLOWDOWN, bulk_every_s=BULK_EVERY_S)
        self._running = asyncio.run_coroutine_threadsafe(self._load.run(1), self._loop)

    def stop(self) -> None:
        """Let the clients finish their requests."""
        self._load.ending = True
        self._running.result()
        self._ledger |= self._load.ledger

    def check(self) -> Iterator[tuple[str, str]]:
        """Yield the subject and the details of each violation in the stretch that has stopped."""
        reading = final_reads(self._load, self._fleet.servers[:1], lambda _: None)
        asyncio.run_coroutine_threadsafe(reading, self._loop).result()
        for (_, outcome), count in self._load.history.outcomes.items():
            self.outcomes[outcome] += count
        for key, ops in self._load.history.keys.items():
            found = checker.check(ops) or checker.versions(ops)
            if found is not None:
                history = [f"{'>' if op is found.op else ' '} {op}" for op in sorted(ops, key=lambda op: op.call)]
                yield f"the history of {key}", "\n".join([found.reason, *history])
        present = set(self._fleet.read("/v1/kv/keys/?keys&consistent"))
        if lost := [key for key, outcome in self._ledger.items() if outcome == DONE and key not in present]:
            yield f"{len(lost)} acknowledged writes are lost", ", ".join(lost[:10])
        if applied := [key for key, outcome in self._ledger.items() if outcome == NOT_DONE and key in present]:
            yield f"{len(applied)} refused writes were applied", ", ".join(applied[:10])
        self._fleet.write("DELETE", f"/v1/kv/{self._name}-bulk/?recurse")

    def forget(self) -> None:
        """Stop expecting the earlier writes, so that one loss is reported once."""
        self._ledger.clear()
