"""Fails the requests of lock holders while the agent has no contact with a leader.

A holder keeps working for as long as its blocking query waits. But the servers may end its session after 4 s, and
its locks are free after the default lock delay of 15 s. Within those 19 s, `consul lock` must get four errors, one a
second, and then give its program 5 s to exit. So its retries must not wait for a leader either.

The servers' clock does not restart with the agent. Until a new agent has reached a leader, the requests therefore wait
only briefly, unless its start has a later deadline (`agent/restarts.py`).

A read of keys keeps waiting if its watch shows that it concerns no lock (`agent/cluster/caching/known_locks.py`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

from rostra.agent.cluster.caching.known_locks import KnownLocks
from rostra.agent.cluster.caching.live import Live
from rostra.agent.cluster.contact import FROZEN_S, Contact
from rostra.agent.http.routing import Request, Response, Route
from rostra.runtime.process import stored_sockets, systemd
from rostra.wire.errors import NoLeader

#: The interval at which waiting requests are checked. It also paces a client that retries without a pause.
CHECK_EVERY_S = 0.1
#: The limit on watches that are examined in one step of the event loop.
_WATCHES_PER_STEP = 16
#: A holder sends its next request within this time, which exceeds the longest blocking query.
HOLDER_S = 660.0

_RENEW = "/v1/session/renew/{session}"
_READS = frozenset(("/v1/kv/{key}", "/v1/session/info/{session}", "/v1/session/node/{node}", "/v1/session/list"))


def may_monitor_lock(request: Request, route: Route) -> bool:
    """Return whether a client may rely on this request to learn that it has lost a lock."""
    if route.method != "GET" or route.path not in _READS:
        return route.path == _RENEW
    query = request.query
    return query.has("consistent") or (query.has("index") and not query.has("stale") and not query.has("cached"))


class LockClients:
    """The waiting requests that may monitor a lock. They share one timer, which calls `on_failure` if they fail."""

    def __init__(self, contact: Contact, on_failure: Callable[[], None], locks: KnownLocks) -> None:
        self._contact = contact
        self._on_failure = on_failure
        self._locks = locks
        self._waiting: dict[asyncio.Timeout, Request] = {}
        self._spared: dict[asyncio.Timeout, Request] = {}  # these concern no lock during this outage
        self._is_checking = False
        self._has_served = False

    def may_have_holders(self) -> bool:
        """Return whether a client of this agent may believe that it holds a lock."""
        return (self._has_served or self._locks.has_acquisitions) and not self._contact.have_holders_stopped()

    async def serve(self, request: Request, serving: Awaitable[Response]) -> Response:
        """Return the result of `serving`. Raises NoLeader if the agent is without a leader for too long."""
        self._has_served = True
        if request.method == "PUT" or (request.query.has("consistent") and request.query.has("index")):
            systemd.shorten_watchdog(FROZEN_S, for_s=HOLDER_S)
        if not self._is_checking:
            self._check_later()
        interrupt = asyncio.timeout(None)
        try:
            async with interrupt:
                self._waiting[interrupt] = request
                return await serving
        except TimeoutError:
            if interrupt.expired():
                raise NoLeader from None
            raise
        finally:
            self._waiting.pop(interrupt, None)
            self._spared.pop(interrupt, None)
            del interrupt  # it refers to the task, whose exception refers to this frame

    def _check_later(self, delay_s: float = CHECK_EVERY_S) -> None:
        self._is_checking = True
        asyncio.get_running_loop().call_later(delay_s, self._check)

    def _check(self) -> None:
        self._is_checking = False
        is_outage = self._contact.is_past_lock_deadline(is_start_expected=bool(stored_sockets.left_s()))
        if not is_outage:
            self._waiting |= self._spared
            self._spared.clear()
        elif self._waiting or not self._spared:
            self._fail_holders()
        if is_outage and self._waiting:
            self._check_later(0)
        elif self._waiting or self._spared:
            self._check_later()

    def _fail_holders(self) -> None:
        verdicts: dict[Live[object], bool] = {}
        while self._waiting and len(verdicts) < _WATCHES_PER_STEP:
            interrupt, request = self._waiting.popitem()
            if self._may_concern_lock(request, verdicts):
                interrupt.reschedule(0)
            else:
                self._spared[interrupt] = request
        self._on_failure()

    def _may_concern_lock(self, request: Request, verdicts: dict[Live[object], bool]) -> bool:
        if request.is_stored:  # `StoredSource` has decided
            return False
        if request.key_read is None:
            return True
        results, query = request.key_read
        watch: Live[object] | None = results.live_if_ready(query, token=request.token)
        if watch is None or _has_seen_more(request, watch):
            return True
        if watch not in verdicts:
            verdicts[watch] = self._locks.may_concern(query, watch)
        return verdicts[watch]


def _has_seen_more(request: Request, watch: Live[object]) -> bool:
    """Return whether the client has read a newer result than the watch has."""
    try:
        return int(request.query.get("index") or 0) > watch.index
    except ValueError:
        return True
