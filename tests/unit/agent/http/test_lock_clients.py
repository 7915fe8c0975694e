"""Requests that may monitor a lock fail while the agent has no leader."""

from __future__ import annotations

import asyncio

import pytest

from rostra.agent.api import kv
from rostra.agent.http.lock_clients import NO_LEADER_S, LockClients, may_monitor_lock
from rostra.agent.http.routing import Request, Response
from rostra.wire.errors import NoLeader


@pytest.mark.parametrize(
    ("query", "expected"), [("consistent", True), ("index=5", True), ("index=5&stale", False), ("raw", False)]
)
def test_consistent_and_blocking_reads_may_monitor_a_lock(query: str, expected: bool) -> None:
    route = next(one for one in kv.ROUTES if (one.method, one.path) == ("GET", "/v1/kv/{key}"))
    assert may_monitor_lock(Request("GET", f"/v1/kv/a?{query}", {}), route) == expected


async def test_request_outlasts_a_short_outage_and_fails_in_a_long_one() -> None:
    outages_s = [NO_LEADER_S - 1, 0.0, NO_LEADER_S]
    failed = asyncio.Event()
    clients = LockClients(lambda: outages_s.pop(0), failed.set)
    with pytest.raises(NoLeader):
        await clients.serve(Request("GET", "/v1/kv/a?index=5", {}), asyncio.Future[Response]())
    assert outages_s == []
    assert failed.is_set()
