"""How long the leader took to commit and to apply the writes that are traced.

A core dials no collector. It tells the agent of its host, while that one listens, and notes nothing otherwise.
"""

from __future__ import annotations

import json
import time
from collections.abc import Callable, Sequence

#: An entry that the log refuses is never applied: the oldest go.
WAITING_MAX = 1024


class Spans:
    """Each of `listeners` gets lines of JSON: [traceparent, kind, start, time to commit, time to apply], in ns."""

    def __init__(self) -> None:
        self.listeners: list[Callable[[bytes], None]] = []
        self.waiting: dict[int, tuple[str, str, int, int]] = {}  # by the hash of the entry

    def proposed(self, entry: bytes, kind: str, traceparent: str) -> None:
        if self.listeners and traceparent.endswith("-01"):
            if len(self.waiting) >= WAITING_MAX:
                del self.waiting[next(iter(self.waiting))]
            self.waiting[hash(entry)] = traceparent, kind, time.time_ns(), time.monotonic_ns()

    def applied(self, entries: Sequence[bytes], began_ns: int) -> None:
        """Entries that were applied together share that time."""
        apply_ns = time.monotonic_ns() - began_ns
        for *told, proposed_ns in filter(None, (self.waiting.pop(hash(entry), None) for entry in entries)):
            for tell in self.listeners:
                tell(json.dumps([*told, began_ns - proposed_ns, apply_ns]).encode() + b"\n")
