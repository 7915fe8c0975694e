"""Measures how long the leader takes to commit and apply writes that are part of a distributed trace.

The server process does not connect to a trace collector. It streams the timings to the agent on its host, and records
nothing while that agent is not subscribed.
"""

import json
import time
from collections.abc import Callable, Sequence

from rostra.runtime.caches.limited_map import LimitedMap

#: An entry that the Raft log refuses is never applied, so the oldest are evicted at this limit.
WAITING_MAX = 1024


class Spans:
    """The traced writes that are proposed but not applied yet.

    When a write is applied, each listener gets a JSON line: [traceparent, command kind, start time, commit duration,
    apply duration], with times in nanoseconds.
    """

    def __init__(self) -> None:
        self.listeners: list[Callable[[bytes], None]] = []
        self.waiting: LimitedMap[int, tuple[str, str, int, int]] = LimitedMap(WAITING_MAX)  # by the hash of the entry

    def proposed(self, entry: bytes, kind: str, traceparent: str) -> None:
        if self.listeners and traceparent.endswith("-01"):
            self.waiting[hash(entry)] = traceparent, kind, time.time_ns(), time.monotonic_ns()

    def applied(self, entries: Sequence[bytes], began_ns: int) -> None:
        """Send the timings of the traced writes among `entries` to the listeners.

        The apply duration that is reported for each write is that of the whole batch.
        """
        apply_ns = time.monotonic_ns() - began_ns
        for *told, proposed_ns in filter(None, (self.waiting.pop(hash(entry), None) for entry in entries)):
            for tell in self.listeners:
                tell(json.dumps([*told, began_ns - proposed_ns, apply_ns]).encode() + b"\n")
