"""Requests that may monitor a lock fail when their lease has expired."""

import asyncio
import math
import random
from collections.abc import AsyncIterator
from contextlib import suppress
from typing import Any
from unittest.mock import AsyncMock

import pytest

from rostra.agent.api import kv
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.caching.known_locks import KnownLocks
from rostra.agent.cluster.contact import FIRST_CONTACT_S, Contact
from rostra.agent.cluster.lease import KEPT_S
from rostra.agent.http.blocking import lock_clients
from rostra.agent.http.blocking.lock_clients import LockClients, may_monitor_lock
from rostra.agent.http.routing import Request, Response
from rostra.cli.jobs.mutex import SEMAPHORE_FLAGS
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.process import stored_sockets, systemd
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.engine.rows import KVRow
from rostra.server.state.key_value.kv import GetKey, KeyNames, ListKeys, SetKey
from rostra.server.state.key_value.session import CreateSession
from rostra.wire.conventions.lock_timing import (
    CLOSED_S,
    LEASE_S,
    OVERRUN_S,
    RESTART_S,
    RESTART_UNIT_S,
    RETRIES_S,
    SILENCE_S,
)
from rostra.wire.errors import NoLeader
from tests.support.store_servers import StoreServers

SESSION = "aaaaaaaa-0000-4000-8000-000000000001"
PLAIN = KVRow("app/a", b"1")
LOCKED = PLAIN._replace(session=SESSION)
ACQUIRE = SetKey("app/a", b"", acquire=SESSION)
STEP_S = 0.5
#: More iterations of the event loop than a barrier, a read and a check take.
ITERATIONS = 30


class Site(StoreServers):
    """Servers at which `app/a` is locked. Their watches can fall behind."""

    has_stalled_watches = False

    def __init__(self) -> None:
        super().__init__()
        self.results = Results(self)
        self.apply(Register("n1", "10.0.0.1"))
        self.apply(CreateSession(SESSION, "n1", node_checks=()))
        self.apply(ACQUIRE)
        self.apply(SetKey("config", b"1"))

    def _tell_watches(self, applied: Any) -> None:
        if not self.has_stalled_watches:
            super()._tell_watches(applied)

    def hang(self) -> None:
        self.barrier_gate = asyncio.Event()

    def heal(self) -> None:
        if self.barrier_gate is not None:
            self.barrier_gate.set()
        self.barrier_gate = None


class Host:
    """An agent whose clock the test advances. Its server answers every ping, and reports a leader."""

    def __init__(self) -> None:
        self.now = 0.0
        self.contact = Contact(lambda: self.now)
        self.home = Site()
        self.remote = Site()
        self.locks = KnownLocks()
        self.tasks = Tasks("test")
        self.requests: list[asyncio.Future[Response]] = []
        self.overdue_calls = 0
        self.repeats = 0
        self.clients = LockClients(self.contact, self.tasks, self._results_of, self._overdue, self.locks, self._repeat)

    def _results_of(self, datacenter: str) -> Results:
        return (self.remote if datacenter else self.home).results

    def _overdue(self) -> None:
        self.overdue_calls += 1

    def _repeat(self) -> None:
        self.repeats += 1

    def send(self, target: str, query: Any = None) -> asyncio.Future[Response]:
        request = Request("GET", target, {})
        request.last_query = query
        self.requests.append(asyncio.ensure_future(self.clients.serve(request, asyncio.Future[Response])))
        return self.requests[-1]

    async def block(self, query: Any, datacenter: str = "", ahead: int = 0) -> asyncio.Future[Response]:
        """Start a blocking query that never returns by itself."""
        watch = self._results_of(datacenter).live(query)
        assert await watch.ready(30)
        request = self.send(f"/v1/kv/a?index={watch.index + ahead}&dc={datacenter}", query)
        await self.settle()
        return request

    async def settle(self) -> None:
        for _ in range(ITERATIONS):
            await asyncio.sleep(0)

    async def wait(self, seconds: float, *, has_pings: bool = True) -> None:
        for _ in range(round(seconds / STEP_S)):
            self.now += STEP_S
            if has_pings:
                self.contact.leader_reported()
                for callback in self.contact.on_ping:
                    callback()
            await self.settle()


@pytest.fixture
async def new_host(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Host]:
    monkeypatch.setattr(lock_clients, "CHECK_EVERY_S", 0)
    monkeypatch.setattr(systemd, "_limit_s", None)
    made = Host()
    await made.settle()
    yield made
    for request in made.requests:
        request.cancel()
    await asyncio.gather(*made.requests, return_exceptions=True)
    await made.tasks.stop()
    await made.home.results.close()
    await made.remote.results.close()


@pytest.fixture
async def host(new_host: Host) -> Host:
    await new_host.wait(STEP_S)
    return new_host


def has_failed(request: asyncio.Future[Response]) -> bool:
    return request.done() and isinstance(request.exception(), NoLeader)


@pytest.mark.parametrize(
    ("query", "expected"), [("consistent", True), ("index=5", True), ("index=5&stale", False), ("raw", False)]
)
def test_consistent_and_blocking_reads_may_monitor_a_lock(query: str, expected: bool) -> None:
    route = next(one for one in kv.ROUTES if (one.method, one.path) == ("GET", "/v1/kv/{key}"))
    assert may_monitor_lock(Request("GET", f"/v1/kv/a?{query}", {}), route) == expected


@pytest.mark.parametrize("seed", range(10))
async def test_holder_fails_when_its_last_answered_barrier_is_a_lease_old(host: Host, seed: int) -> None:
    rng = random.Random(seed)
    datacenter = rng.choice(("", "dc2"))
    site = host.remote if datacenter else host.home
    host.contact.session_timeout_s = rng.choice((0, 4, 14))
    lease_s = LEASE_S if datacenter else host.contact.lease_s
    request = await host.block(rng.choice((GetKey("app/a"), ListKeys("app/"))), datacenter)
    for _ in range(3):
        await host.wait(rng.randint(1, 6) * STEP_S)
        site.hang()
        await host.wait(rng.randint(1, 16) * STEP_S, has_pings=rng.random() < 0.5)
        site.heal()
    await host.wait(STEP_S)

    site.hang()
    await host.wait(lease_s - STEP_S)
    assert not request.done()
    await host.wait(STEP_S)
    assert has_failed(request)


@pytest.mark.parametrize(("session_timeout_s", "attempts"), [(0, 1), (14, 3)])
async def test_request_without_a_leader_is_repeated_only_with_a_raised_timeout(
    host: Host, monkeypatch: pytest.MonkeyPatch, session_timeout_s: int, attempts: int
) -> None:
    monkeypatch.setattr(lock_clients, "REPEAT_AFTER_S", 0)
    host.contact.session_timeout_s = session_timeout_s
    host.home.hang()
    host.contact.leader_lost()
    attempt = AsyncMock(side_effect=[NoLeader(), NoLeader(), Response()])

    with suppress(NoLeader):
        await host.clients.serve(Request("GET", "/v1/kv/a?consistent", {}), attempt)

    assert attempt.await_count == attempts
    assert host.repeats == attempts - 1


async def test_late_answer_counts_from_when_its_barrier_was_sent(host: Host) -> None:
    request = await host.block(GetKey("app/a"))
    host.home.hang()
    await host.wait(7)
    late = host.home.barrier_gate
    host.home.hang()
    late.set()
    await host.wait(LEASE_S + STEP_S - 7)
    assert has_failed(request)


async def test_retries_fail_until_a_barrier_is_answered(host: Host) -> None:
    await host.block(GetKey("app/a"))
    host.home.hang()
    await host.wait(LEASE_S + 1)
    calls = host.overdue_calls
    retry = host.send("/v1/kv/app/a?consistent", GetKey("app/a"))
    await host.settle()
    assert has_failed(retry)
    assert host.overdue_calls > calls

    host.home.heal()
    await host.wait(STEP_S)
    retry = host.send("/v1/kv/app/a?consistent", GetKey("app/a"))
    await host.wait(2 * LEASE_S)
    assert not retry.done()


@pytest.mark.parametrize("datacenter", ["", "dc2"])
async def test_acquisition_just_after_an_outage_gets_a_whole_lease(host: Host, datacenter: str) -> None:
    site = host.remote if datacenter else host.home
    await host.block(GetKey("app/a"), datacenter)
    site.hang()
    await host.wait(LEASE_S + 1)
    site.barrier_gate = None  # the barrier from before the outage stays unanswered

    await host.locks.refresh_lease(datacenter)

    site.hang()
    request = await host.block(GetKey("app/a"), datacenter)
    await host.wait(LEASE_S - STEP_S)
    assert not request.done()


async def test_acquisition_with_a_fresh_lease_sends_no_barrier(host: Host) -> None:
    barriers = host.home.barriers
    await host.locks.refresh_lease("")
    assert host.home.barriers == barriers


async def test_cut_link_fails_only_the_holders_of_that_datacenter(host: Host) -> None:
    local = await host.block(GetKey("app/a"))
    remote = await host.block(GetKey("app/a"), "dc2")
    host.remote.hang()
    await host.wait(LEASE_S)
    assert has_failed(remote)
    assert not local.done()


@pytest.mark.parametrize("rows_max", [0, 1024], ids=["large", "small"])
@pytest.mark.parametrize("query", [GetKey("app/a"), ListKeys("app/")])
async def test_holder_fails_if_its_watch_does_not_catch_up(host: Host, query, rows_max, monkeypatch) -> None:
    monkeypatch.setattr(lock_clients, "COMPARED_ROWS_MAX", rows_max)
    host.locks.note(ACQUIRE)
    host.home.apply(SetKey("other", b"", acquire=SESSION))
    unchanged = await host.block(GetKey("other"))
    request = await host.block(query)
    await host.wait(1)
    host.home.has_stalled_watches = True

    host.home.apply(SetKey("app/a", b"", release=SESSION))

    await host.wait(LEASE_S)
    assert has_failed(request)
    assert not unchanged.done()


async def test_change_that_the_watch_has_seen_fails_no_holder(host: Host) -> None:
    request = await host.block(ListKeys("app/"))
    for number in range(round(2 * LEASE_S)):
        host.home.apply(SetKey("app/b", b"%d" % number))
        await host.wait(1)
    assert not request.done()


async def test_unchanged_lock_costs_one_barrier_per_ping_and_no_read(host: Host) -> None:
    await host.block(GetKey("app/a"))
    await host.wait(1)
    barriers = host.home.barriers
    misses = host.home.results.misses
    await host.wait(10 * STEP_S)
    assert host.home.barriers == barriers + 10
    assert host.home.results.misses == misses


async def test_barriers_end_after_the_last_holder_and_the_next_one_gets_a_whole_lease(host: Host) -> None:
    (await host.block(GetKey("app/a"))).cancel()
    await host.wait(KEPT_S + 1)
    barriers = host.home.barriers
    await host.wait(2 * LEASE_S)
    assert host.home.barriers == barriers

    host.home.hang()
    request = await host.block(GetKey("app/a"))
    await host.wait(LEASE_S - STEP_S)
    assert not request.done()


async def test_watch_of_configuration_needs_no_lease_until_it_concerns_a_lock(host: Host) -> None:
    barriers = host.home.barriers
    request = await host.block(GetKey("config"))
    await host.wait(1)
    assert host.home.barriers == barriers
    host.home.hang()
    await host.wait(2 * LEASE_S, has_pings=False)
    assert not request.done()

    host.locks.note(SetKey("config", b"", acquire=SESSION))

    await host.wait(1, has_pings=False)
    assert has_failed(request)


async def test_read_fails_if_the_agent_lacks_its_result(host: Host) -> None:
    ahead = await host.block(GetKey("config"), ahead=1)
    unwatched = host.send("/v1/kv/new?index=5", GetKey("new"))
    await host.settle()
    host.home.hang()
    await host.wait(LEASE_S)
    assert has_failed(ahead)
    assert has_failed(unwatched)


@pytest.mark.parametrize(("left_s", "limit_s"), [(0, FIRST_CONTACT_S), (5, LEASE_S)])
async def test_new_agent_fails_requests_promptly_unless_its_start_is_expected(
    new_host: Host, left_s, limit_s, monkeypatch
) -> None:
    monkeypatch.setattr(stored_sockets, "left_s", lambda: left_s)
    new_host.home.hang()
    request = new_host.send("/v1/kv/a?consistent")
    await new_host.wait(limit_s - STEP_S)
    assert not request.done()
    await new_host.wait(STEP_S)
    assert has_failed(request)


async def test_new_agent_fails_requests_for_another_datacenter_promptly(host: Host) -> None:
    host.remote.hang()
    request = host.send("/v1/kv/a?consistent&dc=dc2")
    await host.settle()
    await host.wait(FIRST_CONTACT_S)
    assert has_failed(request)


async def test_new_agent_serves_another_datacenter_after_an_earlier_quick_request(host: Host) -> None:
    await host.clients.serve(Request("GET", "/v1/kv/a?consistent&dc=dc2", {}), AsyncMock())
    await host.wait(2 * FIRST_CONTACT_S)

    request = await host.block(GetKey("app/a"), "dc2")
    await host.wait(2 * FIRST_CONTACT_S)

    assert not request.done()


async def test_new_agent_without_a_lease_lets_no_holder_wait_for_another_restart(new_host: Host, monkeypatch) -> None:
    monkeypatch.setattr(stored_sockets, "left_s", lambda: RESTART_S)
    new_host.home.hang()
    new_host.locks.note(ACQUIRE)
    assert new_host.clients.holders_may_wait_s() < RESTART_UNIT_S


async def restart(host: Host, left_s: float, monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the agent with one that has begun to serve `left_s` before the deadline of its start."""
    deadline = host.now + left_s
    monkeypatch.setattr(stored_sockets, "left_s", lambda: max(0.0, deadline - host.now))
    host.clients = LockClients(host.contact, host.tasks, host._results_of, lambda: None, host.locks)
    await host.settle()


@pytest.mark.parametrize("left_s", [0.5, 3, RESTART_S])
async def test_watchdog_of_a_new_agent_keeps_the_time_limit_of_the_restart(host: Host, left_s, monkeypatch) -> None:
    host.home.hang()
    await restart(host, left_s, monkeypatch)
    limit_at = host.now + left_s + RESTART_UNIT_S - RESTART_S
    assert host.now + systemd._limit_s() <= limit_at, "the holders' requests may still be unread"

    request = await host.block(GetKey("app/a"))
    while not request.done():
        assert host.now + host.clients.watchdog_s() <= limit_at
        await host.wait(STEP_S)
    await host.wait(RETRIES_S + RESTART_S)
    assert host.clients.watchdog_s() >= OVERRUN_S


@pytest.mark.parametrize(("has_holder", "expected_s"), [(True, lock_clients.WATCHDOG_S), (False, math.inf)])
async def test_restart_limits_no_watchdog_with_a_lease_or_without_holders(
    host: Host, has_holder: bool, expected_s: float, monkeypatch
) -> None:
    await restart(host, 2, monkeypatch)
    host.clients.watchdog_s()
    if has_holder:
        await host.block(GetKey("app/a"))
    else:
        host.home.hang()
    await host.wait(lock_clients.BACKLOG_S)
    assert host.clients.watchdog_s() == expected_s


async def test_first_start_limits_no_watchdog(host: Host, monkeypatch) -> None:
    await restart(host, stored_sockets.STARTUP_S, monkeypatch)
    assert host.clients.watchdog_s() == math.inf


async def test_quick_renewal_shortens_the_watchdog_at_once(host: Host) -> None:
    await host.clients.serve(Request("PUT", f"/v1/session/renew/{SESSION}", {}), AsyncMock())
    assert host.clients.watchdog_s() == lock_clients.WATCHDOG_S


@pytest.mark.parametrize(("outage_s", "expected_s"), [(LEASE_S, OVERRUN_S), (CLOSED_S, SILENCE_S)])
async def test_client_that_acquired_a_lock_may_hold_it_until_it_is_free(host: Host, outage_s, expected_s) -> None:
    await host.wait(outage_s, has_pings=False)
    host.contact.leader_lost()
    assert host.clients.holders_may_wait_s() == math.inf
    host.locks.note(ACQUIRE)
    assert host.clients.holders_may_wait_s() == expected_s


@pytest.mark.parametrize("seed", range(10))
async def test_watchdog_ends_a_frozen_agent_within_the_longest_silence(host: Host, seed: int) -> None:
    rng = random.Random(seed)
    datacenter = rng.choice(("", "dc2"))
    await host.block(rng.choice((GetKey("app/a"), ListKeys("app/"))), datacenter)
    await host.wait(1)
    assert host.clients.watchdog_s() == lock_clients.WATCHDOG_S

    (host.remote if datacenter else host.home).hang()
    cut_off_s = rng.randint(1, round(LEASE_S / STEP_S)) * STEP_S
    await host.wait(cut_off_s)

    assert SILENCE_S - 1 <= cut_off_s + host.clients.watchdog_s() <= SILENCE_S


@pytest.mark.parametrize("is_answered_at_once", [False, True])
@pytest.mark.parametrize(("key", "expected_s"), [("app/a", lock_clients.WATCHDOG_S), ("config", math.inf)])
async def test_watchdog_stays_short_between_the_requests_of_a_holder_only(
    host: Host, key: str, expected_s: float, is_answered_at_once: bool
) -> None:
    if is_answered_at_once:
        assert await host.home.results.live(GetKey(key)).ready(30)
        request = Request("GET", f"/v1/kv/{key}?index=1", {})
        request.last_query = GetKey(key)
        await host.clients.serve(request, AsyncMock())
    else:
        (await host.block(GetKey(key))).cancel()
    await host.wait(KEPT_S + 1)
    assert host.clients.watchdog_s() == expected_s
    await host.wait(STEP_S)
    host.now += lock_clients.HOLDER_S
    assert host.clients.watchdog_s() == math.inf


class Watch:
    index = 5

    def __init__(self, *rows: KVRow) -> None:
        self.rows = {row.key: tuple(row) for row in rows}


@pytest.mark.parametrize(
    ("query", "watch", "commands", "expected"),
    [
        (GetKey("app/a"), Watch(PLAIN), [], False),
        (GetKey("app/b"), Watch(), [ACQUIRE], False),
        (GetKey("app/a"), Watch(PLAIN), [ACQUIRE, SetKey("app/a", b"", release=SESSION)], False),
        (ListKeys("app/"), Watch(KVRow("app/yarn.lock", b"")), [], False),
        (KeyNames("other/"), Watch(), [ACQUIRE], False),
        # Acquired through another agent:
        (GetKey("app/a"), Watch(LOCKED), [], True),
        (ListKeys("app/"), Watch(LOCKED), [], True),
        # The watch has missed the acquisition:
        (GetKey("app/a"), Watch(), [ACQUIRE, SetKey("app/a", b"", release="of a contender")], True),
        (ListKeys("app/"), Watch(PLAIN), [ACQUIRE], True),
        (KeyNames("", "/"), Watch(), [ACQUIRE], True),
        # The holders of a semaphore:
        (GetKey("app/.lock"), Watch(), [], True),
        (KeyNames("app/"), Watch(KVRow("app/.lock", b"")), [], True),
        (GetKey("app/a"), Watch(PLAIN._replace(flags=SEMAPHORE_FLAGS)), [], True),
        (GetKey("holders"), Watch(KVRow("holders", f'["{SESSION}"]'.encode())), [ACQUIRE], True),
    ],
)
def test_reads_that_can_concern_a_lock_are_recognized(query, watch, commands, expected) -> None:
    locks = KnownLocks()
    for command in commands:
        locks.note(command)
    assert locks.may_concern(query, watch) == expected
