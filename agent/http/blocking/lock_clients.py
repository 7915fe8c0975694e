"""Fails the requests of lock holders once their lease has expired (`agent/cluster/lease.py`).

A holder keeps working for as long as its blocking query waits, and retries a failed one. So its retries must not wait
either. A read of keys keeps waiting if its watch shows that it concerns no lock (`caching/known_locks.py`).

A new agent does not know the leases of the previous one. Until the first barrier of a datacenter, the requests
therefore wait only briefly, unless the start has a later deadline (`agent/process/restarts.py`).

A frozen or restarting agent cannot fail a request. So the same holders and leases also set the timeout of systemd's
watchdog, and decide whether the ports stay open during a restart (`holders_may_wait_s`).
"""

import asyncio
import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.caching.known_locks import KeyQuery, KnownLocks
from rostra.agent.cluster.caching.row_set import RowSet
from rostra.agent.cluster.contact import CURRENT_S, FIRST_CONTACT_S, Contact, Phase
from rostra.agent.cluster.lease import Lease, WatchLease
from rostra.agent.http.routing import Request, Response, Route
from rostra.runtime.concurrency.tasks import Tasks, wait_at_most
from rostra.runtime.process import stored_sockets, systemd
from rostra.server.state.engine.protocols import Query
from rostra.server.state.key_value.kv import GetKey, ListKeys
from rostra.wire.conventions.lock_timing import (
    CLOSED_S,
    LEASE_S,
    OVERRUN_S,
    RESTART_S,
    RESTART_UNIT_S,
    RETRIES_S,
    SILENCE_S,
    WIND_DOWN_S,
)
from rostra.wire.errors import NoLeader

#: The interval at which waiting requests are checked. It also paces a client that retries without a pause.
CHECK_EVERY_S = 0.1
#: The interval at which the reads that concern no lock are examined again.
REVIEW_EVERY_S = 1.0
#: The pause before a request is repeated. It may delay the holder's error by as much.
REPEAT_AFTER_S = 0.2
#: The limit on watches that are examined in one step of the event loop.
_WATCHES_PER_STEP = 16
#: A holder sends its next request within this time, which exceeds the longest blocking query.
HOLDER_S = 660.0
#: The watchdog's timeout while the leases are fresh.
WATCHDOG_S = SILENCE_S - 1
#: By this time after it has begun to serve, a new agent has seen the holders that were waiting for it.
BACKLOG_S = 1.0
#: A watch with more rows is not read again to prove that it has caught up. Only its own holders' keys are.
COMPARED_ROWS_MAX = 1024

_RENEW = "/v1/session/renew/{session}"
_READS = frozenset(("/v1/kv/{key}", "/v1/session/info/{session}", "/v1/session/node/{node}", "/v1/session/list"))


def may_monitor_lock(request: Request, route: Route) -> bool:
    """Return whether a client may rely on this request to learn that it has lost a lock."""
    if route.method != "GET" or route.path not in _READS:
        return route.path == _RENEW
    query = request.query
    return query.has("consistent") or (query.has("index") and not query.has("stale") and not query.has("cached"))


class _Subject(NamedTuple):
    """The subject of a request. `query` is None for a renewal, and `min_index` is 0 unless the request blocks."""

    lease: Lease
    query: Query[object] | None
    token: str
    min_index: int


class _Group:
    """The waiting requests with one subject."""

    def __init__(self, subject: _Subject) -> None:
        self.subject = subject
        self.requests: dict[asyncio.Timeout, Request] = {}
        self.examined: object = None  # the versions from which it was last decided whether it concerns a lock
        self.watch_lease: WatchLease | None = None


class LockClients:
    """The waiting requests that may monitor a lock. They share one timer.

    `results_of(datacenter)` returns the results of a linked datacenter, or else those of this one. `on_overdue` must
    take retries off the fast path, where they would wait for a leader. `on_repeat` must extend the deadline of the
    current task's request.
    """

    def __init__(
        self,
        contact: Contact,
        tasks: Tasks,
        results_of: Callable[[str], Results],
        on_overdue: Callable[[], None],
        locks: KnownLocks,
        on_repeat: Callable[[], None] = lambda: None,
    ) -> None:
        self._contact = contact
        self._tasks = tasks
        self._results_of = results_of
        self._on_overdue = on_overdue
        self._locks = locks
        self._on_repeat = on_repeat
        self._home = self._new_lease(results_of(""), was_granted=False)
        self._remote: dict[str, Lease] = {}  # by datacenter
        self._waiting: dict[asyncio.Timeout, Request] = {}  # these are in no group yet
        self._group_of: dict[asyncio.Timeout, _Group] = {}
        self._groups: dict[_Subject, _Group] = {}
        self._unexamined: dict[_Group, None] = {}
        self._holders: dict[_Group, None] = {}  # the groups that may concern a lock
        self._ended: dict[_Subject, None] = {}  # of the requests that were answered before they got a group
        self._reviewed_at = contact.now()
        self._is_overdue = False
        self._is_checking = False
        self._holder_at = -math.inf  # when a holder's request last ended
        self._restart_deadline = -math.inf  # until when the previous agent's holders may wait
        self._watched_since = math.inf  # the watchdog's first ping
        locks.on_acquisition = self._note_holder
        locks.refresh_lease = self._refresh_lease
        if 0 < (left_s := stored_sockets.left_s()) <= RESTART_S:  # a first start has more time, and no holders
            self._restart_deadline = contact.now() + left_s
            systemd.limit_watchdog(self.watchdog_s)

    def holders_may_wait_s(self) -> float:
        """Return for how many more seconds the agent may leave its holders without an error. Without any: infinity.

        The result is negative while holders are stopping, because their retries must not wait either.
        """
        if not (self._has_holders() or self._locks.has_acquisitions):
            return math.inf
        starts = [(lease, lease.started_at) for lease in self._remote.values() if lease.is_kept]
        starts.append((self._home, self._home.started_at))
        starts += [(group.subject.lease, group.watch_lease.started_at) for group in self._holders if group.watch_lease]
        waits_s = (
            self._left_s(lease, at) + (0 if self._may_be_inherited(lease) else OVERRUN_S) for lease, at in starts
        )
        return min((wait_s for wait_s in waits_s if wait_s > -WIND_DOWN_S), default=SILENCE_S)

    def watchdog_s(self) -> float:
        """Return the watchdog's longest timeout. It shrinks as a lease ages, so that a freeze adds no new wait."""
        wait_s = self.holders_may_wait_s()
        limit_s = wait_s if wait_s == math.inf else max(OVERRUN_S, min(WATCHDOG_S, math.floor(wait_s)))
        return min(limit_s, self._restart_limit_s(has_holders=wait_s < math.inf))

    def _restart_limit_s(self, *, has_holders: bool) -> float:
        """Return the rest of the unit's time limit for the restart, while holders may still depend on that limit.

        The unit enforces it only until the agent is ready. After the deadline, the holders' retries depend on it.
        """
        now = self._contact.now()
        self._watched_since = min(self._watched_since, now)
        leases = [self._home, *(lease for lease in self._remote.values() if lease.is_kept)]
        is_needed = now < self._watched_since + BACKLOG_S or (has_holders and any(map(self._may_be_inherited, leases)))
        if not is_needed or now >= self._restart_deadline + RETRIES_S:
            return math.inf
        return max(0.0, self._restart_deadline - now) + RESTART_UNIT_S - RESTART_S

    async def _refresh_lease(self, datacenter: str) -> None:
        """Renew an old lease for a new holder. After an outage, its first watch would otherwise fail."""
        lease = self._lease_of(datacenter)
        if self._left_s(lease, lease.started_at) < self._duration_s(lease) - CURRENT_S:
            lease.keep()
            await wait_at_most(CURRENT_S, lease.renew())

    async def serve(self, request: Request, attempt: Callable[[], Awaitable[Response]]) -> Response:
        """Return the result of `attempt()`. Raises NoLeader if the lease expires first.

        Consul's Go client stops renewing a session if a renewal fails more than one TTL after the last success. So an
        attempt that finds no leader is repeated for as long as a raised `session_failure_timeout` protects the lock.
        """
        while True:
            if not self._is_checking:
                self._check_later(CHECK_EVERY_S)
            interrupt = asyncio.timeout(None)
            try:
                async with interrupt:
                    self._waiting[interrupt] = request
                    return await attempt()
            except TimeoutError:
                if not interrupt.expired():
                    raise
                if not self._may_repeat(request):
                    raise NoLeader from None
            except NoLeader:
                if not self._may_repeat(request):
                    raise
            finally:
                if self._waiting.pop(interrupt, None) is None:
                    self._leave_group(interrupt)
                elif self._contact.now() - self._holder_at >= REVIEW_EVERY_S:
                    self._note_ended(request)
                del interrupt  # it refers to the task, whose exception refers to this frame
            self._on_repeat()
            await asyncio.sleep(REPEAT_AFTER_S)

    def _may_repeat(self, request: Request) -> bool:
        """Return whether the agent has no leader, and a raised `session_failure_timeout` still protects the lock."""
        lease = self._lease_of(request.query.get("dc"))
        if self._contact.phase is Phase.CURRENT or self._duration_s(lease) <= LEASE_S:
            return False
        lease.keep()
        return not self._has_expired(lease, lease.started_at)

    def _check_later(self, delay_s: float) -> None:
        self._is_checking = True
        asyncio.get_running_loop().call_later(delay_s, self._check)

    def _check(self) -> None:
        try:
            self._group_requests()
            self._examine_groups()
            self._examine_ended()
            self._fail_expired()
        finally:
            self._is_checking = False
            if self._waiting or self._groups or self._ended or (self._home.is_kept and not self._tasks.stopped):
                self._check_later(0 if self._unexamined or self._ended else CHECK_EVERY_S)

    def _group_requests(self) -> None:
        """Put each new request into its group, and move those that have begun their read since the last check."""
        new = self._waiting
        self._waiting = {}
        for unknown in [group for group in self._holders if group.subject.query is None]:
            for interrupt, request in list(unknown.requests.items()):
                if request.last_query is not None:
                    self._leave_group(interrupt)
                    new[interrupt] = request
        for interrupt, request in new.items():
            subject = self._subject_of(request)
            group = self._groups.get(subject)
            if group is None:
                group = self._groups[subject] = _Group(subject)
                self._unexamined[group] = None
            group.requests[interrupt] = request
            self._group_of[interrupt] = group

    def _subject_of(self, request: Request) -> _Subject:
        lease = self._lease_of(request.query.get("dc"))
        return _Subject(lease, request.last_query, request.token, _index_of(request))

    def _leave_group(self, interrupt: asyncio.Timeout) -> None:
        group = self._group_of.pop(interrupt, None)
        if group is not None:
            if group in self._holders:
                self._holder_at = self._contact.now()
            del group.requests[interrupt]
            if not group.requests:
                del self._groups[group.subject]
                self._unexamined.pop(group, None)
                self._holders.pop(group, None)

    def _lease_of(self, datacenter: str) -> Lease:
        results = self._results_of(datacenter)
        if results is self._home.results:
            return self._home
        lease = self._remote.get(datacenter)
        if lease is None or lease.results is not results:
            self._remote = {name: old for name, old in self._remote.items() if self._results_of(name) is old.results}
            lease = self._remote[datacenter] = self._new_lease(results, was_granted=True)
            if self._may_be_inherited(lease):  # it expires soon after its creation, unless a barrier is answered
                lease.keep()
        return lease

    def _new_lease(self, results: Results, *, was_granted: bool) -> Lease:
        lease = Lease(self._contact, self._tasks, results, was_granted=was_granted)
        lease.on_renewed = partial(self._renew_watches, lease)
        return lease

    def _examine_groups(self) -> None:
        """Decide for some groups whether they may concern a lock."""
        if not self._unexamined and self._contact.now() - self._reviewed_at >= REVIEW_EVERY_S:
            self._reviewed_at = self._contact.now()
            self._unexamined = dict.fromkeys(self._groups.values())
        examined = 0
        looked_at = 0
        while self._unexamined and examined < _WATCHES_PER_STEP and looked_at < 16 * _WATCHES_PER_STEP:
            group, _ = self._unexamined.popitem()
            examined += self._examine(group)
            looked_at += 1

    def _examine(self, group: _Group) -> bool:
        """Update `_holders` for one group. Return whether that needed a search of its rows."""
        watch = _watch_of(group.subject)
        versions = None if watch is None else (watch, watch.version, self._locks.version)
        if versions is not None and versions == group.examined:
            return False
        group.examined = versions
        if not self._is_of_holder(group.subject):
            self._holders.pop(group, None)
            group.watch_lease = None
        elif group not in self._holders:
            self._holders[group] = None
            if len(self._holders) == 1:
                systemd.limit_watchdog(self.watchdog_s)
        return versions is not None

    def _note_ended(self, request: Request) -> None:
        if not isinstance(request.last_query, KeyQuery):
            self._note_holder()
        elif not self._tasks.stopped:
            self._ended[self._subject_of(request)._replace(min_index=0)] = None

    def _examine_ended(self) -> None:
        some = [self._ended.popitem()[0] for _ in range(min(len(self._ended), _WATCHES_PER_STEP))]
        if any(map(self._is_of_holder, some)):
            self._ended.clear()
            self._note_holder()

    def _is_of_holder(self, subject: _Subject) -> bool:
        """Return whether a holder may rely on such a request: always, unless a watch shows that it concerns no lock."""
        watch = _watch_of(subject)
        return watch is None or not isinstance(subject.query, KeyQuery) or self._locks.may_concern(subject.query, watch)

    def _note_holder(self) -> None:
        had_holders = self._has_holders()
        self._holder_at = self._contact.now()
        if not had_holders:
            systemd.limit_watchdog(self.watchdog_s)

    def _has_holders(self) -> bool:
        return bool(self._holders) or self._contact.now() - self._holder_at < HOLDER_S

    def _fail_expired(self) -> None:
        has_failed = False
        for group in list(self._holders):
            lease = group.subject.lease
            lease.keep()
            if self._has_expired(lease, (group.watch_lease or lease).started_at):
                for interrupt, request in list(group.requests.items()):
                    if not request.is_stored:  # `StoredSource` has decided that it concerns no lock
                        self._leave_group(interrupt)
                        interrupt.reschedule(0)
                        has_failed = True
        is_overdue = self._contact.now() - self._home.started_at >= CURRENT_S
        if has_failed or (is_overdue and not self._is_overdue):
            self._on_overdue()
        self._is_overdue = is_overdue

    def _has_expired(self, lease: Lease, started_at: float) -> bool:
        return self._left_s(lease, started_at) <= 0

    def _left_s(self, lease: Lease, started_at: float) -> float:
        """Return the rest of a lease. The previous agent's holders get no new one until a barrier is answered."""
        now = self._contact.now()
        left_s = started_at + self._duration_s(lease) - now
        if self._may_be_inherited(lease):
            return min(left_s, stored_sockets.left_s() or lease.created_at + FIRST_CONTACT_S - now)
        return left_s

    def _may_be_inherited(self, lease: Lease) -> bool:
        """Return whether a lease is unproven, while holders of the previous agent may still rely on it."""
        is_new_agent = not self._home.was_granted or self._contact.now() - self._home.created_at < CLOSED_S
        return is_new_agent and not lease.was_renewed

    def _duration_s(self, lease: Lease) -> float:
        """Return the duration of a lease. Another datacenter does not know this node's `session_failure_timeout`."""
        return self._contact.lease_s if lease is self._home else LEASE_S

    def _renew_watches(self, renewed: Lease) -> None:
        for group in self._holders:
            lease, query, token, index = group.subject
            if lease is renewed and query is not None and index:
                group.watch_lease = group.watch_lease or WatchLease(lease, query, token, index)
                group.watch_lease.renew(self._compared_parts(lease, query, token), self._contact.now())

    def _compared_parts(self, lease: Lease, query: Query[object], token: str) -> list[Query[object]]:
        """Return the queries whose results prove that the watch of `query` has caught up."""
        watch = lease.results.live_if_ready(query, token=token)
        is_small = isinstance(query, GetKey) or (watch is not None and len(watch.rows) <= COMPARED_ROWS_MAX)
        if is_small:
            return [query]
        return [GetKey(key) for key in self._locks.acquired_under(query.prefix)] if isinstance(query, ListKeys) else []


def _watch_of(subject: _Subject) -> RowSet[Any] | None:
    """Return the watch of a read of keys, if the agent has one that is at least as new as the client's result."""
    lease, query, token, index = subject
    watch = lease.results.live_if_ready(query, token=token) if isinstance(query, KeyQuery) else None
    return watch if watch is not None and index <= watch.index else None


def _index_of(request: Request) -> int:
    try:
        return int(request.query.get("index") or 0)
    except ValueError:
        return 0
