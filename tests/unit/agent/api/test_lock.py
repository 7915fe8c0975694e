"""`GET /v1/kv/KEY?why` over a plain store, whose clocks stand still."""

from unittest.mock import AsyncMock

import pytest

from rostra.server.state.key_value.session import DestroySession
from rostra.server.state.membership.cluster import RaiseLevel
from rostra.wire.feature_level import LEVEL


@pytest.fixture
async def session(api):
    api.servers.apply(RaiseLevel(LEVEL))
    return (await api.put("/v1/session/create", {"Name": "backup", "TTL": "15s", "LockDelay": "500ms"})).json["ID"]


async def test_why_tells_who_holds_a_lock_and_what_ended_the_last_hold(api, session):
    assert (await api.get("/v1/kv/lk?why")).status == 404
    await api.put(f"/v1/kv/lk?acquire={session}", b"secret")
    told = (await api.get("/v1/kv/lk?why")).json
    assert told == {
        "Key": "lk",
        "LockIndex": 1,
        "Holder": {
            "Session": session,
            "Name": "backup",
            "Node": "s1",
            "Since": "2023-11-14T22:13:20Z",
            "SinceIndex": api.servers.store.index,
            "TTL": "15s",
            "EndsIn": "26.5s",
            "LockDelay": "500ms",
            "Behavior": "release",
            "Checks": [{"CheckID": "serfHealth", "Status": "passing"}],
        },
        "ClosedFor": "",
        "ClosedSlots": [],
        "LastHold": None,
    }
    api.servers.apply(DestroySession(session))
    told = (await api.get("/v1/kv/lk?why")).json
    assert told["Holder"] is None
    assert told["LastHold"] == {
        "Session": session,
        "Name": "backup",
        "Node": "s1",
        "Since": "2023-11-14T22:13:20Z",
        "Until": "2023-11-14T22:13:20Z",
        "Reason": "the session was destroyed",
    }


async def test_never_locked_key_has_no_holder_or_history(api, session):
    await api.put("/v1/kv/a", b"1")
    told = (await api.get("/v1/kv/a?why")).json
    assert told["Holder"] is None
    assert told["LastHold"] is None
    assert told["LockIndex"] == 0


@pytest.mark.parametrize("is_transaction", [False, True])
async def test_only_a_successful_acquisition_refreshes_the_lease(api, session, is_transaction):
    api.agent.known_locks.refresh_lease = refresh = AsyncMock()
    other = (await api.put("/v1/session/create", {})).json["ID"]
    for one in (session, other):
        if is_transaction:
            await api.put("/v1/txn", [{"KV": {"Verb": "lock", "Key": "lk", "Session": one}}])
        else:
            await api.put(f"/v1/kv/lk?acquire={one}")
        refresh.assert_awaited_once_with("")
