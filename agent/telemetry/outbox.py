"""Bounded queues of telemetry to send or write, and the HTTP client for a collector.

Adding an item never blocks. If the receiver is down or slow, the oldest items are dropped and counted. Retries and
partial success follow OTLP/HTTP (https://opentelemetry.io/docs/specs/otlp/#otlphttp), for every backend.
"""

import asyncio
import os
import socket
import ssl
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from email.utils import mktime_tz, parsedate_tz
from typing import Any, NamedTuple
from urllib.parse import unquote

from aiohttp.client import ClientSession, ClientTimeout
from aiohttp.client_exceptions import ClientError
from aiohttp.connector import TCPConnector
from aiohttp.cookiejar import DummyCookieJar
from aiohttp.resolver import ThreadedResolver

from rostra import __version__
from rostra.agent.telemetry import delivery
from rostra.agent.telemetry.formats import Batch
from rostra.runtime import fast_json
from rostra.runtime.clients.client_tls import client_context
from rostra.runtime.concurrency.backoff import Backoff
from rostra.runtime.network.targets import Targets
from rostra.runtime.observability.log import RateLimited
from rostra.runtime.observability.metrics import Metrics

WAITING_BYTES_MAX = 4 << 20
BATCH_BYTES = 256 << 10
BATCH_ITEMS_MAX = 512
#: The memory overhead of a queued item.
_ITEM_BYTES = 128
GATHER_S = 0.25
AGAIN_S_MAX = 5.0
ANSWER_S = 10.0
#: A longer `Retry-After` is shortened to this, so that one wrong response cannot stop telemetry for good.
RETRY_AFTER_S_MAX = 3600.0
_RESPONSE_BYTES_MAX = 64 << 10
USER_AGENT_PREFIX = "Rostra/"
#: `b3: 0` tells proxies on the way not to sample an export, whose span would cause the next export.
_HEADERS = {"User-Agent": USER_AGENT_PREFIX + __version__, "Accept-Encoding": "identity", "b3": "0"}
_REJECTED_FIELDS = ("rejectedSpans", "rejectedLogRecords", "rejectedDataPoints")


class Refused(Exception):
    """A permanent delivery failure: the same items must not be retried."""


class Throttled(OSError):
    """The collector asks for a pause of `wait_s` before the next request."""

    def __init__(self, message: str, wait_s: float) -> None:
        super().__init__(f"{message}, and asks to retry after {wait_s:.0f} s")
        self.wait_s = wait_s


class PartialSuccess(NamedTuple):
    """The collector took a batch, but rejected some items or has a warning. The batch must not be sent again."""

    rejected: int
    message: str


class Outbox:
    """A bounded queue that delivers batches. `deliver` raises OSError to retry a batch, or Refused to drop it."""

    def __init__(
        self,
        signal: str,
        deliver: Callable[[Batch], Awaitable[PartialSuccess | None]],
        metrics: Metrics,
        log: RateLimited,
        *,
        now: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._now = now
        self._sleep = sleep
        self._throttled_until = 0.0
        self._signal = signal
        self._deliver = deliver
        self._metrics = metrics
        self._log = log
        self._waiting: deque[tuple[str, bytes]] = deque()
        self._bytes = 0
        self._came = asyncio.Event()
        for name in ("sent", "dropped", "failures"):
            self._count(name, 0)
        metrics.gauge("telemetry.waiting_bytes", lambda: self._bytes, {"signal": signal})

    def add(self, service: str, item: bytes) -> None:
        self._waiting.append((service, bytes(memoryview(item))))  # a copy: orjson's result keeps its whole buffer
        self._bytes += len(item) + _ITEM_BYTES
        self._came.set()
        self._trim(WAITING_BYTES_MAX)

    def clear(self) -> None:
        self._trim(0)

    def reset(self) -> None:
        """Reset for a new collector: drop the queued items, and forget the previous collector's `Retry-After`."""
        self.clear()
        delivery.clear(self._signal)
        self._throttled_until = 0.0

    async def run(self) -> None:
        """Deliver queued items until cancelled. Retries back off with jitter, so that agents do not all retry
        at once.
        """
        backoff = Backoff(2 * GATHER_S, AGAIN_S_MAX)
        pause_s = GATHER_S
        while True:
            await self._came.wait()
            await self._sleep(max(0.0, self._throttled_until - self._now()) + pause_s)
            if await self.flush():
                backoff.reset()
                pause_s = GATHER_S
            else:
                pause_s = backoff.next_s()

    async def flush(self) -> bool:
        """Deliver the queued items. Return False if delivery must be retried later."""
        if self._now() < self._throttled_until:
            return False
        left = len(self._waiting)
        while left > 0 and (batch := self._take()):
            left -= len(batch)
            try:
                self._count_delivered(len(batch), await self._deliver(batch))
                delivery.clear(self._signal)
            except (OSError, Refused) as error:
                self._count("failures", 1)
                self._log.warn("telemetry cannot be delivered", signal=self._signal, reason=str(error))
                delivery.report(self._signal, str(error))
                if isinstance(error, Throttled):
                    self._throttled_until = self._now() + error.wait_s
                if isinstance(error, OSError):
                    self._waiting.extendleft(reversed(batch))
                    self._bytes += sum(len(item) + _ITEM_BYTES for _, item in batch)
                    self._trim(WAITING_BYTES_MAX)
                    return False
                self._count("dropped", len(batch))
        if not self._waiting:
            self._came.clear()
        return True

    def _count_delivered(self, items: int, partial: PartialSuccess | None) -> None:
        rejected = min(partial.rejected, items) if partial else 0
        self._count("sent", items - rejected)
        if partial:
            self._count("dropped", rejected)
            event = "the collector rejected some telemetry" if rejected else "the collector sent a warning"
            self._log.warn(event, signal=self._signal, rejected=rejected, of=items, reason=partial.message)

    def _take(self) -> Batch:
        batch = Batch()
        until = max(0, self._bytes - BATCH_BYTES)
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
    """An HTTP client that posts JSON to a telemetry collector.

    It connects only to addresses that health checks may connect to, and follows no redirect. A config entry can point
    it at any server that the agent can reach, so no part of a response body is ever logged or returned except OTLP's
    `partialSuccess`.
    """

    def __init__(self, targets: Callable[[], Targets], roots_pem: str) -> None:
        self._targets = targets
        self._roots_pem = roots_pem
        self._tls: ssl.SSLContext | None = None
        self._session = ClientSession(
            connector=TCPConnector(resolver=ThreadedResolver(), socket_factory=self._socket),
            timeout=ClientTimeout(ANSWER_S),
            cookie_jar=DummyCookieJar(),
            headers=_HEADERS,
            auto_decompress=False,
        )

    async def close(self) -> None:
        await self._session.close()

    async def post(self, url: str, body: bytes) -> PartialSuccess | None:
        """Post one batch. Raises OSError (or Throttled) if a retry may succeed, and Refused if not."""
        headers = {"Content-Type": "application/json"} | _credentials(url)
        try:
            if self._tls is None and url.lower().startswith("https:"):
                self._tls = await asyncio.to_thread(client_context, ca_pem=self._roots_pem)
            asked = self._session.post(url, data=body, headers=headers, ssl=self._tls or True, allow_redirects=False)
            async with asked as answer:
                try:  # a connection is reused only if its response was read
                    content = await answer.content.readexactly(_RESPONSE_BYTES_MAX)
                except asyncio.IncompleteReadError as end:
                    content = end.partial
        except TimeoutError:
            raise OSError(f"{url} did not respond within {ANSWER_S:g} s") from None
        except (OSError, ValueError, TypeError, ClientError) as error:
            why = error if isinstance(error, OSError) else type(error).__name__
            raise OSError(f"{url}: {why}; see Backend of telemetry/global") from None
        if answer.status < 300:
            return _partial_success(content)
        failure = f"{url} answers {answer.status}"
        if answer.status not in (429, 502, 503, 504):
            raise Refused(failure)
        wait_s = _retry_after_s(answer.headers.get("Retry-After", ""))
        raise Throttled(failure, wait_s) if wait_s else OSError(failure)

    def _socket(self, info: Any) -> socket.socket:
        if refusal := self._targets().refusal(info[4][0]):
            raise PermissionError(1, refusal)
        sock = socket.socket(*info[:3])
        # aiohttp parses each read at once. Responses are short, so a small buffer limits the cost of a flood.
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 2048)
        return sock


def _partial_success(content: bytes) -> PartialSuccess | None:
    """Return the `partialSuccess` of an OTLP export response, or None if the whole batch was accepted.

    Any other body, such as Zipkin's or Datadog's, also gives None.
    """
    with suppress(ValueError, TypeError, LookupError, AttributeError):
        partial = fast_json.loads(content)["partialSuccess"]
        rejected = max(0, *(int(partial.get(name) or 0) for name in _REJECTED_FIELDS))  # a string or a number
        message = str(partial.get("errorMessage") or "")[:300]
        if rejected or message:
            return PartialSuccess(rejected, message)
    return None


def _retry_after_s(header: str) -> float:
    """Parse a `Retry-After` header, which has seconds or an HTTP date (RFC 9110, 10.2.3), into seconds to wait.

    Return 0 if the header is invalid or the date is in the past.
    """
    wait_s = 0.0
    with suppress(ValueError, OverflowError):
        if header.isdecimal():
            wait_s = float(header)
        elif date := parsedate_tz(header):
            wait_s = mktime_tz(date) - time.time()
    return min(max(0.0, wait_s), RETRY_AFTER_S_MAX)


def _credentials(url: str) -> dict[str, str]:
    """Return the headers from OTEL_EXPORTER_OTLP_HEADERS, but only if `url` belongs to OTEL_EXPORTER_OTLP_ENDPOINT.

    The headers hold credentials, which a config entry must not be able to send to another collector.
    """
    if url.rpartition("/v1/")[0] != (os.environ.get("OTEL_EXPORTER_OTLP_ENDPOINT") or "none").rstrip("/"):
        return {}
    pairs = (pair.partition("=") for pair in os.environ.get("OTEL_EXPORTER_OTLP_HEADERS", "").split(","))
    return {name.strip(): unquote(value.strip()) for name, _, value in pairs if value}
