"""The records of this host's proxies that wait for the agent, within a bound, and what was seen of their traces."""

from __future__ import annotations

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable, Container
from typing import Any

import orjson

WAITING_BYTES_MAX, _ROW_BYTES_MAX, _SLICE_S = 8 << 20, 8 << 10, 0.0005
#: Whether an application copies the headers is judged by so many of its last spans, of this age at most.
RECENT_MAX, RECENT_S = 200, 3600


class RecordQueue:
    """`waiting` has whole lines."""

    def __init__(self) -> None:
        self.waiting, self.has_news = bytearray(), asyncio.Event()
        self._lost = 0
        self._recent: dict[str, deque[tuple[float, str]]] = {}

    def hear(self, lines: bytes) -> None:
        if len(self.waiting) > WAITING_BYTES_MAX:
            self._lost += lines.count(b"\n")
        else:
            self.waiting += lines
            self.has_news.set()

    def report(self, proxy_id: str, rows: list[Any], lost: int) -> None:
        """Of a built-in proxy."""
        self._lost += lost
        try:
            self.hear(b"".join(orjson.dumps([proxy_id, row])[:_ROW_BYTES_MAX] + b"\n" for row in rows))
        except orjson.JSONEncodeError:
            self._lost += len(rows)

    async def news(self) -> None:
        self.has_news.clear()
        await self.has_news.wait()

    def give_some(self, take: Callable[[bytes], bool]) -> int:
        """For one slice of the loop. How many were lost since the last, or not taken."""
        until, lost, self._lost = time.monotonic() + _SLICE_S, self._lost, 0
        while time.monotonic() < until and (end := self.waiting.find(b"\n") + 1):
            line = bytes(self.waiting[:end])
            del self.waiting[:end]
            lost += not take(line)
        return lost

    def note(self, proxy_id: str, what: str, registered: Container[str]) -> None:
        if proxy_id not in self._recent:
            self._recent = {i: its for i, its in self._recent.items() if i in registered}
            self._recent[proxy_id] = deque(maxlen=RECENT_MAX)
        self._recent[proxy_id].append((time.monotonic(), what))

    def propagation(self, proxy_id: str) -> dict[str, int]:
        """Sampled requests: that its application got, that it sent within a trace, and that it sent without."""
        since = time.monotonic() - RECENT_S
        return dict(Counter(what for at, what in self._recent.get(proxy_id, ()) if at > since))
