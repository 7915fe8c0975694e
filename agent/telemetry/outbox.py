"""What waits to be sent or written, within bounds, and the way to a collector.

Nobody who adds an item waits. Where the other end is away or slow, the oldest items go, and are counted.
"""

from __future__ import annotations

import asyncio
import os
import socket
import ssl
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from typing import Any
from urllib.parse import unquote

from aiohttp.client import ClientSession, ClientTimeout
from aiohttp.client_exceptions import ClientError
from aiohttp.connector import TCPConnector
from aiohttp.cookiejar import DummyCookieJar

from rostra import __version__
from rostra.agent.telemetry.formats import Batch
from rostra.runtime.log import RateLimited
from rostra.runtime.metrics import Metrics
from rostra.wire.targets import Targets

WAITING_BYTES_MAX, BATCH_BYTES, BATCH_ITEMS_MAX = 4 << 20, 256 << 10, 512
#: What an item costs besides its bytes.
_ITEM_BYTES = 128
GATHER_S, AGAIN_S_MAX, ANSWER_S = 0.25, 5.0, 10.0


class Refused(Exception):
    """Another attempt with the same items would fare no better."""


class Outbox:
    """`deliver` raises Refused, or OSError where it may work later."""

    def __init__(
        self, signal: str, deliver: Callable[[Batch], Awaitable[None]], metrics: Metrics, log: RateLimited
    ) -> None:
        self._signal, self._deliver, self._metrics, self._log = signal, deliver, metrics, log
        self._waiting: deque[tuple[str, bytes]] = deque()
        self._bytes = 0
        self._came = asyncio.Event()
        for name in ("sent", "dropped", "failures"):
            self._count(name, 0)
        metrics.gauge("telemetry.waiting_bytes", lambda: self._bytes, {"signal": signal})

    def add(self, whose: str, item: bytes) -> None:
        self._waiting.append((whose, bytes(memoryview(item))))  # a copy: orjson's result keeps its whole buffer
        self._bytes += len(item) + _ITEM_BYTES
        self._came.set()
        self._trim(WAITING_BYTES_MAX)

    def clear(self) -> None:
        self._trim(0)

    async def run(self) -> None:
        pause_s = GATHER_S
        while True:
            await self._came.wait()
            await asyncio.sleep(pause_s)
            pause_s = GATHER_S if await self.flush() else min(2 * pause_s, AGAIN_S_MAX)

    async def flush(self) -> bool:
        """Delivers what waits now. False where that has to be tried again."""
        left = len(self._waiting)
        while left > 0 and (batch := self._take()):
            left -= len(batch)
            try:
                await self._deliver(batch)
                self._count("sent", len(batch))
            except (OSError, Refused) as error:
                self._count("failures", 1)
                self._log.warn("telemetry cannot be delivered", signal=self._signal, reason=str(error))
                if isinstance(error, OSError):
                    self._waiting.extendleft(reversed(batch))
                    self._bytes += sum(len(item) + _ITEM_BYTES for _, item in batch)
                    self._trim(WAITING_BYTES_MAX)
                    return False
                self._count("dropped", len(batch))
        if not self._waiting:
            self._came.clear()
        return True

    def _take(self) -> Batch:
        batch, until = Batch(), max(0, self._bytes - BATCH_BYTES)
        while self._bytes > until and len(batch) < BATCH_ITEMS_MAX:
            batch.append(self._pop())
        return batch

    def _trim(self, bytes_max: int) -> None:
        before = len(self._waiting)
        while self._bytes > bytes_max:
            self._pop()
        if dropped := before - len(self._waiting):
            self._count("dropped", dropped)

    def _pop(self) -> tuple[str, bytes]:
        oldest = self._waiting.popleft()
        self._bytes -= len(oldest[1]) + _ITEM_BYTES
        return oldest

    def _count(self, name: str, n: int) -> None:
        self._metrics.count(f"telemetry.{name}", n, {"signal": self._signal})


class Collector:
    """Posts JSON, only to where checks may connect. It follows no redirect, and shows nothing of an answer's body."""

    def __init__(self, targets: Callable[[], Targets], roots_pem: str) -> None:
        self._targets, self._roots_pem = targets, roots_pem
        self._tls: ssl.SSLContext | None = None
        self._session = ClientSession(
            connector=TCPConnector(socket_factory=self._socket),
            timeout=ClientTimeout(ANSWER_S),
            cookie_jar=DummyCookieJar(),
            headers={"User-Agent": f"Rostra/{__version__}"},
            auto_decompress=False,
        )

    async def close(self) -> None:
        await self._session.close()

    async def post(self, url: str, body: bytes) -> None:
        """Raises as an `Outbox` expects it."""
        headers = {"Content-Type": "application/json"} | _credentials(url)
        try:
            if self._roots_pem and self._tls is None:
                self._tls = await asyncio.to_thread(ssl.create_default_context, cadata=self._roots_pem)
            asked = self._session.post(url, data=body, headers=headers, ssl=self._tls or True, allow_redirects=False)
            async with asked as answer:
                with suppress(EOFError):  # a connection is kept only where its answer was read
                    await answer.content.readexactly(4096)
        except TimeoutError:
            raise OSError(f"{url} gives no answer within {ANSWER_S:g} s") from None
        except (OSError, ValueError, TypeError, ClientError) as error:
            why = error if isinstance(error, OSError) else type(error).__name__
            raise OSError(f"{url}: {why}; see Backend of telemetry/global") from None
        if answer.status >= 300:
            raise (OSError if answer.status in (429, 502, 503, 504) else Refused)(f"{url} answers {answer.status}")

    def _socket(self, info: Any) -> socket.socket:
        if refusal := self._targets().refusal(info[4][0]):
            raise PermissionError(1, refusal)
        sock = socket.socket(*info[:3])
        # aiohttp parses all of one read at once. An answer is short, so the kernel need not gather much of a flood.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)
        return sock


def _credentials(url: str) -> dict[str, str]:
    """Of the agent's environment, and only for the collector that it names: an entry cannot lead them elsewhere."""
    if url.rpartition("/v1/")[0] != (os.environ.get("OTEL_EXPORTER_OTLP_ENDPOINT") or "none").rstrip("/"):
        return {}
    pairs = (pair.partition("=") for pair in os.environ.get("OTEL_EXPORTER_OTLP_HEADERS", "").split(","))
    return {name.strip(): unquote(value.strip()) for name, _, value in pairs if value}
