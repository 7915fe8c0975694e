"""Requests that may monitor a lock fail while the agent has no leader."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from types import SimpleNamespace

import pytest

from rostra.agent.api import kv
from rostra.agent.cluster.caching.known_locks import KnownLocks
from rostra.agent.cluster.contact import FIRST_CONTACT_S, LOCK_DEADLINE_S, LOCK_FREE_S, Contact
from rostra.agent.http.blocking.lock_clients import LockClients, may_monitor_lock
from rostra.agent.http.routing import Request, Response
from rostra.cli.jobs.mutex import SEMAPHORE_FLAGS
from rostra.runtime.process import stored_sockets
from rostra.server.state.engine.rows import KVRow
from rostra.server.state.key_value.kv import GetKey, KeyNames, ListKeys, SetKey
from rostra.wire.errors import NoLeader
from tests.support.waiting import eventually


def contact(without_leader_s: Callable[[], float], *, is_new: bool = False) -> Contact:
    """Return a contact that last heard of a leader at time 0, or else started then."""
    times = [0.0] if is_new else [0.0, 0.0]
    found = Contact(lambda: times.pop() if times else without_leader_s())
    if not is_new:
        found.leader_reported()
    return found


@pytest.mark.parametrize(
    ("query", "expected"), [("consistent", True), ("index=5", True), ("index=5&stale", False), ("raw", False)]
)
def test_consistent_and_blocking_reads_may_monitor_a_lock(query: str, expected: bool) -> None:
    route = next(one for one in kv.ROUTES if (one.method, one.path) == ("GET", "/v1/kv/{key}"))
    assert may_monitor_lock(Request("GET", f"/v1/kv/a?{query}", {}), route) == expected


async def test_request_outlasts_a_short_outage_and_fails_in_a_long_one() -> None:
    outages_s = [LOCK_DEADLINE_S - 1, 0.0, LOCK_DEADLINE_S]
    failed = asyncio.Event()
    clients = LockClients(contact(lambda: outages_s.pop(0)), failed.set, KnownLocks())
    with pytest.raises(NoLeader):
        await clients.serve(Request("GET", "/v1/kv/a?index=5", {}), asyncio.Future[Response]())
    assert outages_s == []
    assert failed.is_set()


@pytest.mark.parametrize(("left_s", "limit_s"), [(0, FIRST_CONTACT_S), (5, LOCK_DEADLINE_S)])
async def test_new_agent_fails_requests_promptly_unless_its_start_is_expected(left_s, limit_s, monkeypatch) -> None:
    monkeypatch.setattr(stored_sockets, "left_s", lambda: left_s)
    outages_s = [limit_s - 0.1, limit_s]
    clients = LockClients(contact(lambda: outages_s.pop(0), is_new=True), lambda: None, KnownLocks())
    with pytest.raises(NoLeader):
        await clients.serve(Request("GET", "/v1/kv/a?consistent", {}), asyncio.Future[Response]())
    assert outages_s == []


@pytest.mark.parametrize(("outage_s", "expected"), [(LOCK_DEADLINE_S, True), (LOCK_FREE_S, False)])
def test_client_that_acquired_a_lock_may_hold_it_until_it_is_free(outage_s: float, expected: bool) -> None:
    locks = KnownLocks()
    clients = LockClients(contact(lambda: outage_s), lambda: None, locks)
    assert not clients.may_have_holders()
    locks.note(ACQUIRE)
    assert clients.may_have_holders() == expected


SESSION = "aaaaaaaa-0000-4000-8000-000000000001"
PLAIN = KVRow("app/a", b"1")
LOCKED = PLAIN._replace(session=SESSION)
ACQUIRE = SetKey("app/a", b"", acquire=SESSION)


class Watch:
    index = 5

    def __init__(self, *rows: KVRow) -> None:
        self.rows = {row.key: tuple(row) for row in rows}


def read(watch: Watch | None, index: int = 5) -> Request:
    results = SimpleNamespace(live_if_ready=lambda query, token: watch)
    return Request("GET", f"/v1/kv/app/a?index={index}", {}, key_read=(results, GetKey("app/a")))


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


@pytest.mark.parametrize("unknown", [read(None), read(Watch(PLAIN), index=6)])
async def test_read_fails_if_the_agent_lacks_its_result(unknown: Request) -> None:
    clients = LockClients(contact(lambda: LOCK_DEADLINE_S), lambda: None, KnownLocks())
    with pytest.raises(NoLeader):
        await clients.serve(unknown, asyncio.Future[Response]())


async def test_spared_reads_are_examined_again_in_the_next_outage() -> None:
    outages_s = [LOCK_DEADLINE_S] * 4
    locks = KnownLocks()
    clients = LockClients(contact(lambda: outages_s.pop() if outages_s else LOCK_DEADLINE_S), lambda: None, locks)
    tasks = [asyncio.ensure_future(clients.serve(read(Watch(PLAIN)), asyncio.Future[Response]())) for _ in range(40)]
    await eventually(lambda: not outages_s)
    assert not any(task.done() for task in tasks)
    locks.note(ACQUIRE)
    outages_s.append(0.0)
    assert {*map(type, await asyncio.gather(*tasks, return_exceptions=True))} == {NoLeader}
