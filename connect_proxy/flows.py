"""Report the built-in proxy's connection and byte counts, by peer service, to the agent's flow log.

A connection is counted when it starts relaying or fails, and its latency is the time from accept until that moment. The
event loop only increments counters. A separate thread sends the counters to the agent once a second. While the agent is
down, they accumulate up to a limit. Reached limits are reported even if the flow log is off.
"""

import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from random import randrange
from typing import Any, Final

from rostra.connect_proxy.loop import Loop
from rostra.connect_proxy.relay import Link
from rostra.connect_proxy.session import Edge, Policy
from rostra.connect_proxy.snapshot import REPORT_ROWS_MAX
from rostra.connect_proxy.source import AgentError, Unreachable

EVERY_S: Final = 1.0
#: How often open connections report their bytes, which also shows that they are alive.
OPEN_EVERY_S: Final = 10.0
KEPT_MAX: Final = 32_768
_LINKS_PER_TURN: Final = 256
#: The limits that the built-in proxy can reach, as `mesh/proxy_limits.py` spells them in a flow's rule.
MAX_CONNECTIONS: Final = "limit MaxConnections"
MAX_INBOUND: Final = "limit MaxInboundConnections"
#: A caller that is refused before it has shown its certificate, as `mesh/flows.py` spells it.
_BEFORE_HANDSHAKE: Final = Edge("(unknown)", "allowed")
OPEN_FILES: Final = "limit open files"
FLAG: Final = "limit -max-connections"

#: By edge, outcome and latency bucket: connections, attempts, the source's bytes sent and received, microseconds.
_Counted = dict[tuple[Edge, str, int], list[int]]
WAITING_MAX: Final = 8192


class Flows:
    """One proxy's connection and byte counters for the flow log, updated on the event loop.

    After creating this object, set its attribute `tell` to a function that sends a report to the agent. That function
    is called from a separate thread.
    """

    def __init__(self, loop: Loop, links: dict[Policy, Link]) -> None:
        self._loop = loop
        self._links = links
        self.tell: Callable[[dict[str, object]], None] | None = None
        self.is_on = False
        self.records = Records()
        self._counted: _Counted = {}
        self._unsent: list[object] = []
        self._reached: set[tuple[str, str]] = set()  # rules of limits, each with its upstream or ""
        self._sender: threading.Thread | None = None
        self._is_due = self._is_looking = False

    def began(self, link: Link) -> None:
        """Count a connection that has started relaying."""
        if self.is_on:
            took_us = int((time.monotonic() - link.accepted_at) * 1e6)
            counts = self.counts_of(link.policy.edge, "ok", took_us.bit_length())
            counts[0] += 1
            counts[1] += link.policy.tries
            counts[4] += took_us
            if not self._is_looking:
                self._look_later()

    def ended(self, link: Link, reason: str) -> None:
        if self.records.ppm >= 0:
            self.records.ended(link, reason)
            self._report_later()
        if self.is_on and link.has_relayed:
            self._moved(link)
        elif reason == "over_limit":
            self.refused(MAX_INBOUND, link.policy.edge if link.policy.edge.peer else _BEFORE_HANDSHAKE)
        elif link.policy.edge.peer:  # an unidentified peer has no flow
            self.failed(link.policy.edge, link.policy.tries)

    def refused(self, limit: str, edge: Edge | None = None) -> None:
        """Report that a limit has refused a connection. Without `edge`, the peer is unknown, and there is no flow."""
        self._reached.add((limit, edge.peer if edge and not edge.decision else ""))
        self._report_later()
        if edge:
            self.failed(edge._replace(rule=limit))

    def failed(self, edge: Edge, tries: int = 1) -> None:
        if self.is_on:
            counts = self.counts_of(edge, "failed", 0)
            counts[0] += 1
            counts[1] += tries

    def counts_of(self, edge: Edge, outcome: str, bucket: int) -> list[int]:
        found = self._counted.get((edge, outcome, bucket))
        if found is None:
            edge = edge if len(self._counted) < KEPT_MAX else Edge("(others)", edge.decision)
            found = self._counted.setdefault((edge, outcome, bucket), [0] * 5)
            self._report_later()
        return found

    def _moved(self, link: Link) -> None:
        counts = self.counts_of(link.policy.edge, "ok", 0)
        up, down = (2, 3) if link.policy.dials_first else (3, 2)
        counts[up] += link.bytes_up - link.told_up
        counts[down] += link.bytes_down - link.told_down
        link.told_up = link.bytes_up
        link.told_down = link.bytes_down

    def _look_later(self) -> None:
        self._is_looking = self.is_on and bool(self._links)
        if self._is_looking:
            self._loop.call_later(OPEN_EVERY_S, lambda: self._look(list(self._links.values())))

    def _look(self, left: list[Link]) -> None:
        for _ in range(min(len(left), _LINKS_PER_TURN)):
            if (link := left.pop()).is_relaying:
                self._moved(link)
        if left:
            self._loop.call_later(0.001, lambda: self._look(left))
        else:
            self._look_later()

    def _report_later(self) -> None:
        if not self._is_due:
            self._is_due = True
            self._loop.call_later(EVERY_S, self._report)

    def _report(self) -> None:
        self._is_due = False
        has_rows = (self.is_on or self.records.ppm >= 0) and (self._counted or self._unsent or self.records.waiting)
        if not has_rows and not self._reached:
            return
        self._report_later()
        if self._sender is None or not self._sender.is_alive():
            counted, self._counted = ({}, self._counted) if self._unsent else (self._counted, {})
            reached = list(self._reached)[:REPORT_ROWS_MAX]
            self._reached.clear()
            self._sender = threading.Thread(target=self._send, args=(counted, reached), name="flows", daemon=True)
            self._sender.start()

    def _send(self, counted: _Counted, reached: list[tuple[str, str]]) -> None:
        if reached and self.tell is not None:
            with suppress(AgentError):
                self.tell({"Flows": [], "Limits": reached})
        self._unsent += [(edge, outcome, counts) for (edge, outcome, _), counts in counted.items()]
        for _ in range(0, max(len(self._unsent), len(self.records.waiting)), REPORT_ROWS_MAX):
            records = self.records.report(REPORT_ROWS_MAX)
            try:
                if self.tell is not None:
                    self.tell({"Flows": self._unsent[-REPORT_ROWS_MAX:]} | records)
            except Unreachable:
                return
            except AgentError:
                pass  # a retry would be refused too; the snapshot source logs the cause
            del self._unsent[-REPORT_ROWS_MAX:]
            self.records.told(records)


# Sampled records of closed connections, from which the agent makes trace spans and access log lines.
#
# The records are sent to the agent together with the connection counters (`flows.py`). The proxy samples at a single
# rate. Each record carries the random number that was drawn to sample it. The agent uses that number to apply a lower
# sampling rate to spans than to log lines.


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
