"""Sampled records of closed connections, from which the agent makes trace spans and access log lines.

The records are sent to the agent together with the connection counters (`flows.py`). The proxy samples at a single
rate. Each record carries the random number that was drawn to sample it. The agent uses that number to apply a lower
sampling rate to spans than to log lines.
"""

from __future__ import annotations

import time
from collections import deque
from random import randrange
from typing import Any, Final

from rostra.connect_proxy.relay import Link

WAITING_MAX: Final = 8192


class Records:
    """A queue of records of closed connections, waiting to be sent to the agent.

    `ppm` is the sampling rate in parts per million, or -1 if recording is off. While recording is on, failed
    connections are recorded regardless of the rate.
    """

    def __init__(self) -> None:
        self.ppm = -1
        self.waiting: deque[object] = deque()
        self._lost = self._lost_told = 0

    def ended(self, link: Link, reason: str) -> None:
        """Queue a record of a closed connection, if the connection is sampled or has failed. Call this on the event
        loop.

        A connection from an unidentified peer, such as a TCP health check, gets no record.
        """
        policy = link.policy
        dice = randrange(10**6)  # noqa: S311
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
        """Return up to `count_max` of the oldest records as a report. Called from the thread that sends reports.

        The records stay queued until `told` confirms that they were sent.
        """
        rows = [self.waiting[i] for i in range(min(count_max, len(self.waiting)))]
        return {"Records": rows, "Lost": self._lost - self._lost_told} if rows else {}

    def told(self, report: dict[str, Any]) -> None:
        self._lost_told += report.get("Lost", 0)
        for _ in report.get("Records", ()):
            self.waiting.popleft()
