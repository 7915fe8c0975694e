"""Locks and transactions of a whole cluster: what the leader's clocks decide, asked through another server."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

from rostra.server.state.key_value.kv import SetKey
from rostra.server.state.key_value.session import CreateSession, DestroySession
from rostra.server.state.key_value.txn import LookAtKey, transact
from rostra.wire.codec import encode_value
from rostra.wire.feature_level import LEVEL
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.cluster

RENEWALS = 500


async def test_locks_keep_their_holders_and_their_delays_when_the_leader_changes(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await eventually(cluster.leader)
        await eventually(lambda: leader.node.store.tables.level == LEVEL, what="the level of this version")
        await eventually(lambda: "s1" in leader.node.store.tables.nodes.rows)
        agent = cluster.session(cluster.followers()[0], "a1")

        async def write(command: Any) -> Any:
            """Its result, as soon as somebody leads."""

            async def attempt() -> tuple[Any]:
                return (await agent.write(command, timeout_s=60.0),)

            return (await eventually(attempt))[0]

        for session in ("kept", "lost", "next"):
            await write(CreateSession(session, "s1", ttl_ms=60_000, lock_delay_ms=60_000, node_checks=()))
        taken = [SetKey("held", b"1", acquire="kept"), SetKey("closed", b"1", acquire="lost")]
        errors, rows = await write(transact([*taken, LookAtKey("held", session="kept")]))
        assert errors == ()
        assert len(rows) == 3

        before = leader.node.store.index
        renewed = await asyncio.gather(
            *(agent.call("session.renew", {"id": "kept"}, timeout_s=60.0) for _ in range(RENEWALS))
        )
        assert {row[0] for row in renewed} == {"kept"}
        await eventually(lambda: "kept" in leader.node.store.tables.renewals.rows)
        assert leader.node.store.index - before < RENEWALS, "each is acknowledged, and they share entries of the log"

        await write(DestroySession("lost"))
        await cluster.stop(leader.settings.node_name)
        errors, _ = await write(transact([SetKey("closed", b"2", acquire="next")]))
        assert errors == ((0, 'failed to lock key "closed" due to lock delay'),)
        assert await write(SetKey("held", b"2", acquire="next")) is False
        held = await agent.call("lock.why", {"key": "held"}, timeout_s=60.0)
        assert held["session"][0] == "kept"
        assert held["ends_in_ms"] <= 120_000
        closed = await agent.call("lock.why", {"key": "closed"}, timeout_s=60.0)
        assert closed["session"] is None
        assert closed["past"][1] == "lost"
        assert closed["closed_ms"] <= 70_000

        looks = {"parts": [encode_value(LookAtKey("held"))], "mode": "consistent"}
        answer = await agent.call("txn.read", looks, timeout_s=60.0)
        assert answer["outcome"][1][0][1][1] == b"1"
