"""Orders from an agent to its proxies, such as "list your connections", and their reports.

Nobody can call a proxy: it calls its agent. So an order ends the proxy's wait for a snapshot, and travels in a header
of that answer. The proxy reports in a request of its own. During an upgrade two processes do so for one proxy.
"""

from __future__ import annotations

import asyncio
import uuid
from collections.abc import Callable
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from typing import Any

#: A proxy that has not reported by then is stopped, or of a version that takes no orders.
REPORT_S = 3.0


@dataclass(eq=False)
class _Command:
    text: dict[str, Any]
    taken: int = 0
    reports: list[dict[str, Any]] = field(default_factory=list)
    done: asyncio.Event = field(default_factory=asyncio.Event)


class ProxyCommands:
    """Those of one proxy, one at a time."""

    def __init__(self, wake: Callable[[], None]) -> None:
        self._wake = wake
        self._turn = asyncio.Lock()
        self._looking = asyncio.Lock()  # however many only look, one stands before an order that ends connections
        self._open: _Command | None = None

    async def give(self, text: dict[str, Any]) -> list[dict[str, Any]] | None:
        """The report of each process that took it; None where one is missing after REPORT_S."""
        order = _Command(text | {"ID": uuid.uuid4().hex})
        with suppress(TimeoutError):
            async with asyncio.timeout(REPORT_S), nullcontext() if text["End"] else self._looking, self._turn:
                self._open = order
                self._wake()
                try:
                    await order.done.wait()
                finally:
                    self._open = None
        return order.reports if order.done.is_set() else None

    def is_due(self, last_id: str | None) -> bool:
        """Whether there is one for a process that has obeyed `last_id`; None: it takes none."""
        return last_id is not None and self._open is not None and self._open.text["ID"] != last_id

    def take(self, last_id: str | None) -> dict[str, Any] | None:
        if self._open is None or not self.is_due(last_id):
            return None
        self._open.taken += 1
        return self._open.text

    def report(self, order_id: str, report: dict[str, Any]) -> None:
        """One that comes too late is dropped."""
        order = self._open
        if order is not None and order.text["ID"] == order_id and not order.done.is_set():
            order.reports.append(report)
            if len(order.reports) >= order.taken:
                order.done.set()
