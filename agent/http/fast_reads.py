"""Fast path for reads: a GET that is byte for byte the same as an earlier one is answered from a cache, without
parsing.

A response's cache key is its request, re-serialized from what aiohttp parsed. The raw bytes received are never stored
as a key. The ACL token is part of the key. Requests with `index`, `near` or `hash` are never cached here.

When an idle connection (`connection.py`) receives exactly the bytes of a key, the agent first asks a server which Raft
index the read must reflect, as it does for any read. The code calls this round trip a "barrier". If the cached response
is still current at that index, it is sent. Otherwise aiohttp handles the request.

The response to a `?cached` request comes from one of the agent's watches on the servers. It is valid while that watch
is unchanged and connected. Such a request needs the round trip only if ACLs are enabled, to learn of changed
permissions. It is answered even if the round trip fails.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import TYPE_CHECKING, Literal, Protocol

from aiohttp.web_request import BaseRequest

from rostra.agent.cluster.cache import Results
from rostra.agent.cluster.interface import Barrier, Mode
from rostra.runtime.metrics import Metrics

if TYPE_CHECKING:
    from rostra.agent.http.reads import FastRead

#: Answers written per turn of the loop.
BATCH = 128
REQUEST_BYTES_MAX = 4096

#: Canonical header lines that announce no body and keep the connection open.
PLAIN_LINES = (
    rb"(?:(?!(?i:content-length|transfer-encoding|upgrade|expect|trailer|connection: (?!keep-alive\r)):?)"
    rb"[!#$%&'*+.^_`|~0-9A-Za-z-]+: (?:[!-~\x80-\xff](?:[\t -~\x80-\xff]*[!-~\x80-\xff])?)?\r\n)*"
)
#: The form of a cache key.
_PLAIN_GET = re.compile(rb"GET /[!-~]* HTTP/1\.1\r\n" + PLAIN_LINES + rb"\r\n")


def key_of(request: BaseRequest) -> bytes | None:
    """Return the request's canonical bytes as a cache key, or None if its response must not be cached."""
    if request.method != "GET" or request.can_read_body:
        return None
    lines = [b"GET %s HTTP/1.1" % request.raw_path.encode("utf-8", "surrogateescape")]
    lines += [b"%s: %s" % header for header in request.raw_headers]
    key = b"\r\n".join(lines) + b"\r\n\r\n"
    return key if len(key) <= REQUEST_BYTES_MAX and _PLAIN_GET.fullmatch(key) else None


class CachedResponse:
    """An encoded HTTP response in the fast path's cache.

    The response head is stored in two parts, `before` and `after`. Current values of the X-Consul-KnownLeader,
    X-Consul-LastContact and Date headers are inserted between the parts each time the response is sent.
    """

    __slots__ = ("after", "before", "body", "cost", "mode", "source")

    def __init__(self, read: FastRead, before: bytes, after: bytes, body: bytes, request_bytes: int) -> None:
        self.source = read.source
        self.mode = read.mode
        self.before = before
        self.after = after
        self.body = body
        self.cost = request_bytes + len(before) + len(after) + len(body) + 400


class FastPathConnection(Protocol):
    """The part of a connection that the fast path uses."""

    client: str  # its address, "" for one on this host

    @property
    def transport(self) -> asyncio.BaseTransport | None: ...

    def fast_path_respond(self, data: bytes) -> None: ...

    def fast_path_decline(self, request: bytes) -> None: ...


@dataclass(eq=False, repr=False)
class FastReads:
    """The fast path's response cache, which is limited in size.

    It also queues the requests that have a cached response, until a server confirms that the response is still current.
    """

    _results: Results
    _metrics: Metrics
    _date: Callable[[], bytes]
    _inserts_until_sweep: int = field(default=0, init=False)
    bytes_max: int = 16 << 20
    bytes_used: int = 0
    enabled: bool = True
    answers: dict[bytes, CachedResponse] = field(default_factory=dict)  # oldest first
    _waiting: dict[str | None, list[tuple[FastPathConnection, bytes, CachedResponse]]] = field(default_factory=dict)
    _asked: set[asyncio.Future[Barrier]] = field(default_factory=set)

    def remember(self, request: bytes, answer: CachedResponse) -> None:
        if not self.enabled:
            return
        self._drop_invalid_if_due()
        self.forget(request)
        self.answers[request] = answer
        self.bytes_used += answer.cost
        while self.bytes_used > self.bytes_max:
            self.forget(next(iter(self.answers)))

    def forget(self, request: bytes) -> None:
        old = self.answers.pop(request, None)
        if old is not None:
            self.bytes_used -= old.cost

    def _drop_invalid_if_due(self) -> None:
        """Drop invalid responses, which keep their query results alive, at a constant amortized cost per insertion.

        Responses from watches are skipped: they hold no result, and testing one would keep its watch from expiring.
        """
        self._inserts_until_sweep -= 1
        if self._inserts_until_sweep <= 0:
            for request, answer in list(self.answers.items()):
                if answer.mode not in ("rights", None) and not answer.source.valid:
                    self.forget(request)
            self._inserts_until_sweep = max(64, len(self.answers))

    def clear(self) -> None:
        self.answers.clear()
        self.bytes_used = 0

    def join(self, connection: FastPathConnection, request: bytes, answer: CachedResponse) -> None:
        """Queue a request until a server has confirmed whether its cached `answer` is still current.

        Requests from the same event loop iteration and with the same consistency mode share one round trip to the
        server.
        """
        batch = self._waiting.get(answer.mode)
        if batch is None:
            batch = self._waiting[answer.mode] = []
            asyncio.get_running_loop().call_soon(self._ask, answer.mode)
        batch.append((connection, request, answer))

    def _ask(self, mode: Mode | Literal["rights"] | None) -> None:
        if mode is None:
            self._write_some(self._results.last_barrier, self._waiting.pop(mode))
            return
        asked = asyncio.ensure_future(
            self._check_permissions() if mode == "rights" else self._results.servers.barrier(mode)
        )
        self._asked.add(asked)
        asked.add_done_callback(partial(self._answer, self._waiting.pop(mode)))

    async def _check_permissions(self) -> Barrier:
        await self._results.check_permissions()
        return self._results.last_barrier

    def _answer(
        self, batch: list[tuple[FastPathConnection, bytes, CachedResponse]], asked: asyncio.Future[Barrier]
    ) -> None:
        self._asked.discard(asked)
        if not asked.cancelled():
            # If the barrier failed, the normal path retries the request and reports the error.
            self._write_some(asked.result() if asked.exception() is None else None, batch)

    def _write_some(
        self, barrier: Barrier | None, batch: list[tuple[FastPathConnection, bytes, CachedResponse]]
    ) -> None:
        self._write(barrier, batch[:BATCH])
        if len(batch) > BATCH:
            asyncio.get_running_loop().call_soon(self._write_some, barrier, batch[BATCH:])

    def _write(self, barrier: Barrier | None, batch: list[tuple[FastPathConnection, bytes, CachedResponse]]) -> None:
        between = b""
        if barrier is not None:
            known = b"true" if barrier.known_leader else b"false"
            between = b"X-Consul-KnownLeader: %s\r\nX-Consul-LastContact: %d\r\n" % (known, barrier.last_contact_ms)
        date = self._date()
        written = 0
        for connection, request, answer in batch:
            if barrier is not None and answer.source.valid and connection.transport is not None:
                connection.fast_path_respond(b"".join((answer.before, between, date, answer.after, answer.body)))
                written += 1
            else:
                self.forget(request)
                connection.fast_path_decline(request)
        if written:
            self._metrics.count("http.hot", written)

    async def close(self) -> None:
        for asked in list(self._asked):
            asked.cancel()
        await asyncio.gather(*self._asked, return_exceptions=True)
