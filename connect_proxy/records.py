"""Single connections that have ended, of which the agent makes spans and lines of an access log.

They travel with the reports of `flows.py`. The proxy knows one share; each record has its draw, so that the agent can
take a smaller share for spans than for lines.
"""

from __future__ import annotations

import time
from collections import deque
from random import randrange
from typing import Any, Final

from rostra.connect_proxy.relay import Link

WAITING_MAX: Final = 8192


class Records:
    """`ppm`: so many of a million connections are told, and all that fail; -1: none at all."""

    def __init__(self) -> None:
        self.ppm = -1
        self.waiting: deque[object] = deque()
        self._lost = self._lost_told = 0

    def ended(self, link: Link, reason: str) -> None:
        """On the loop. A stranger, such as a health check of the port, has no record."""
        policy, dice = link.policy, randrange(10**6)  # noqa: S311
        if not policy.edge.peer or (link.has_relayed and dice >= self.ppm):
            return
        if len(self.waiting) >= WAITING_MAX:
            self._lost += 1
            return
        took_us = int((time.monotonic() - link.accepted_at) * 1e6)
        sizes = (link.bytes_up, link.bytes_down) if policy.dials_first else (link.bytes_down, link.bytes_up)
        texts = reason, "" if policy.dials_first else link.peer, link.dialled
        numbers = dice, time.time_ns() // 1000 - took_us, took_us, *sizes
        self.waiting.append((policy.edge, policy.dials_first, link.has_relayed, texts, numbers))

    def report(self, count_max: int) -> dict[str, Any]:
        """In the thread that sends. The records stay until `told`."""
        rows = [self.waiting[i] for i in range(min(count_max, len(self.waiting)))]
        return {"Records": rows, "Lost": self._lost - self._lost_told} if rows else {}

    def told(self, report: dict[str, Any]) -> None:
        self._lost_told += report.get("Lost", 0)
        for _ in report.get("Records", ()):
            self.waiting.popleft()
