"""Servers keep serving while a command is paused. The tests decide when each server may finish it."""

import asyncio
from contextlib import asynccontextmanager, suppress
from itertools import product
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from rostra.server.methods import streams
from rostra.server.state.discovery.catalog import Nodes, Register
from rostra.server.state.engine import pacing
from rostra.server.state.key_value.kv import GetKey, KeyNames, SetKey
from rostra.server.state.key_value.session import CreateSession, DestroySession, SessionInfo
from rostra.wire.errors import Timeout
from rostra.wire.methods.backup import SNAPSHOT_SAVE
from rostra.wire.methods.sessions import SESSION_RENEW
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@asynccontextmanager
async def paused(cluster, command, without=None):
    """Pause a command after its changes. Yield the servers' tables; a server continues when its own are removed."""
    leader = await cluster.leading()
    nodes = [server.node for server in (leader, *cluster.followers()) if server is not without]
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
            with suppress(Timeout):  # its leader was stopped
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


async def test_read_of_a_changed_index_waits_for_the_command(tmp_path):
    async with Cluster(tmp_path, size=1) as cluster:
        node = (await cluster.leading()).node

        async with paused(cluster, SetKey("key", b"")):
            keys = asyncio.create_task(node.read(lambda tables: list(tables.kv_names)))
            assert await node.read(lambda tables: list(tables.sessions_on)) == []
            await eventually(lambda: node.watches.reader.waiters)
            assert node.tables.kv.get("key") is None

        assert await keys == ["key"]


@pytest.mark.parametrize("is_stopped", [True, False], ids=["stopped", "silent"])
async def test_reads_of_other_tables_continue_while_a_server_is_down(tmp_path, is_stopped):
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leading()
        follower, down = cluster.followers()
        links = [cluster.session(leader), cluster.session(follower)]
        if is_stopped:
            await cluster.stop(down.node.name)
        else:
            down.node.raft._links.on_message = lambda *message: None
            down.node.early_barriers.applied_index = lambda: None

        async with paused(cluster, SetKey("key", b""), without=down):
            for link, mode in product(links, ("default", "consistent")):
                async with asyncio.timeout(30):
                    assert (await link.barrier(mode)).index == leader.node.store.index
                assert (await link.read(SessionInfo("none"))).rows == []


async def test_reads_wait_if_a_server_may_have_finished_before_it_went_down(tmp_path):
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leading()
        follower, fastest = cluster.followers()

        async with paused(cluster, SetKey("key", b"")) as held:
            held.remove(fastest.node.tables)
            await eventually(lambda: fastest.node.tables.kv.get("key"))
            await cluster.stop(fastest.node.name)

            assert not await leader.node.early_barriers._is_nobody_ahead()
            assert not await follower.node.early_barriers._is_nobody_ahead()


async def test_renewals_continue_after_a_leader_change(tmp_path):
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leading()
        await leader.node.own_write(Register("n0", "10.0.0.1"))
        await leader.node.own_write(CreateSession("held", "n0", node_checks=()))
        links = [cluster.session(server) for server in cluster.followers()]

        async with paused(cluster, SetKey("key", b"")):
            await leader.node.raft.transfer()

            for link in links:
                assert await link.call(SESSION_RENEW, {"id": "held"})


async def test_writes_outlast_their_timeouts_while_a_command_makes_progress(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await cluster.leading()
        follower = cluster.followers()[0]
        link = cluster.session(follower)

        async with paused(cluster, SetKey("key", b"")):
            await eventually(lambda: link.progress_at > 0)
            of_server = asyncio.create_task(follower.node.own_write(SetKey("a", b""), hold_s=0.01))
            of_agent = asyncio.create_task(link.write(SetKey("b", b""), timeout_s=0.01))
            done, _ = await asyncio.wait([of_server, of_agent], timeout=0.3)
            assert not done

        assert await of_server is True
        assert await of_agent is True
