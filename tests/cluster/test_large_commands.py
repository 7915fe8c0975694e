"""Servers keep serving while a command is paused. The tests decide when each server may finish it."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from rostra.server.leader import health_guard
from rostra.server.methods import streams
from rostra.server.state import pacing
from rostra.server.state.catalog import Nodes, Register
from rostra.server.state.kv import GetKey, KeyNames, SetKey
from rostra.server.state.session import CreateSession, DestroySession
from rostra.wire.errors import Timeout
from rostra.wire.methods.backup import SNAPSHOT_SAVE
from rostra.wire.methods.sessions import SESSION_RENEW
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@asynccontextmanager
async def paused(cluster, command):
    """Pause a command after its changes. Yield the servers' tables; a server continues when its own are removed."""
    leader = await cluster.leading()
    nodes = [server.node for server in (leader, *cluster.followers())]
    for node in nodes:
        await node.barrier("default")
    held = [node.tables for node in nodes]
    apply = type(command).apply

    def apply_and_pause(self, tx):
        result = apply(self, tx)
        while tx.tables in held:
            pacing.pause()
        return result

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(type(command), "apply", apply_and_pause)
        write = asyncio.create_task(leader.node.own_write(command, hold_s=120))
        try:
            await eventually(lambda: all(node.store.is_partly_applied for node in nodes))
            yield held
        finally:
            held.clear()
            await write


async def test_reads_and_renewals_continue_until_a_server_has_finished(tmp_path):
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leading()
        for command in (
            *(Register(f"n{number}", "10.0.0.1") for number in range(40)),
            CreateSession("ending", "n0", behavior="delete", node_checks=()),
            CreateSession("other", "n0", node_checks=()),
            SetKey("lock", b"", acquire="ending"),
        ):
            await leader.node.own_write(command)
        follower, fastest = cluster.followers()
        links = [cluster.session(leader), cluster.session(follower)]

        async with paused(cluster, DestroySession("ending")) as held:
            acquire = asyncio.create_task(leader.node.own_write(SetKey("lock", b"", acquire="other"), hold_s=120))
            for link in links:
                for mode in ("default", "consistent"):
                    assert (await link.barrier(mode)).index == leader.node.store.index
                assert len((await link.read(GetKey("lock"))).rows) == 1
                assert len((await link.read(Nodes())).rows) >= 40
                assert await link.call(SESSION_RENEW, {"id": "other"})
            with pytest.raises(Timeout, match="has not applied it in time"):
                await follower.node.own_write(SetKey("late", b""), hold_s=0.1)

            held.remove(fastest.node.tables)
            await eventually(lambda: not fastest.node.store.is_partly_applied)
            shown_index = fastest.node.store.index
            barriers = [link.barrier("default") for link in links]
            listing = asyncio.create_task(links[0].read(KeyNames("")))
            done, _ = await asyncio.wait([listing, *barriers], timeout=0.2)
            assert not done

        assert all(barrier.index >= shown_index for barrier in await asyncio.gather(*barriers))
        assert "lock" not in dict((await listing).rows)
        assert await acquire is False  # the lock-delay of the paused command applies


async def test_waiting_for_a_command_does_not_delay_the_next_snapshot(tmp_path, monkeypatch):
    now_s = 0
    monkeypatch.setattr(streams, "time", SimpleNamespace(monotonic=lambda: now_s))
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leading()
        link = cluster.session(leader)
        dump = Mock(wraps=leader.node.dump)
        monkeypatch.setattr(leader.node, "dump", dump)

        async def save():
            return b"".join([data async for data in link.download(SNAPSHOT_SAVE, {"mode": "stale"})])

        async with paused(cluster, SetKey("paused-key", b"")):
            first = asyncio.create_task(save())
            await eventually(lambda: dump.called)
            now_s += 3600

        assert b"paused-key" in await first
        assert b"paused-key" in await save()


async def test_health_guard_waits_for_a_paused_command(tmp_path, monkeypatch):
    async with Cluster(tmp_path) as cluster:
        node = (await cluster.leading()).node
        async with paused(cluster, Register("n0", "10.0.0.1")):
            node.store.isolation.withhold(node.tables.losses)
            monkeypatch.setattr(health_guard, "LOOK_EVERY_S", 0)
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(health_guard.keep_guard(node), 0.1)
