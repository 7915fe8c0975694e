"""A bounded queue of the telemetry records of this host's proxies, and stats on trace propagation."""

import asyncio
import time
from collections import Counter, deque
from collections.abc import Callable, Container

from rostra.runtime import fast_json

WAITING_BYTES_MAX = 8 << 20
_ROW_BYTES_MAX = 8 << 10
_SLICE_S = 0.0005
#: The number of recent spans that show whether an application propagates trace headers.
RECENT_MAX = 200
#: The maximum age of those spans.
RECENT_S = 3600


class RecordQueue:
    """Telemetry records that wait to be exported. `waiting` holds one record per line, and only whole lines."""

    def __init__(self) -> None:
        self.waiting = bytearray()
        self.has_news = asyncio.Event()
        self._lost = 0
        self._recent: dict[str, deque[tuple[float, str]]] = {}

    def hear(self, lines: bytes) -> None:
        if len(self.waiting) > WAITING_BYTES_MAX:
            self._lost += lines.count(b"\n")
        else:
            self.waiting += lines
            self.has_news.set()

    def report(self, proxy_id: str, rows: list[object], lost: int) -> None:
        """Queue the telemetry records of a built-in proxy. `lost` is the number of records that the proxy has
        dropped.
        """
        self._lost += lost
        try:
            self.hear(b"".join(fast_json.dumps([proxy_id, row])[:_ROW_BYTES_MAX] + b"\n" for row in rows))
        except fast_json.JSONEncodeError:
            self._lost += len(rows)

    async def news(self) -> None:
        self.has_news.clear()
        await self.has_news.wait()

    def give_some(self, take: Callable[[bytes], bool]) -> int:
        """Remove queued lines and call `take` with each, until the queue is empty or `_SLICE_S` seconds have passed.

        Return the number of lost records. That includes the lines for which `take` returned False, and the records that
        were dropped since the last call.
        """
        until = time.monotonic() + _SLICE_S
        lost = self._lost
        self._lost = 0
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
        """Return counts that show whether the application behind this proxy propagates trace headers.

        Its recent sampled requests are counted in three groups: inbound, outbound with a trace context, and outbound
        without a trace context.
        """
        since = time.monotonic() - RECENT_S
        return dict(Counter(what for at, what in self._recent.get(proxy_id, ()) if at > since))
