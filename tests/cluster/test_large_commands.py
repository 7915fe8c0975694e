"""Servers keep serving while a command is paused. The tests decide when each server may finish it."""

from __future__ import annotations

import asyncio
from contextlib import asynccontextmanager, suppress
from itertools import product
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from rostra.runtime.tasks import wait_at_most
from rostra.server.leader import health_guard
from rostra.server.methods import streams
from rostra.server.node.between_commands import between_commands
from rostra.server.rpc.dispatch import Dispatcher
from rostra.server.state import pacing
from rostra.server.state.catalog import Nodes, Register
from rostra.server.state.isolation import PartlyApplied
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


async def test_background_tasks_do_not_read_hidden_data(tmp_path, monkeypatch):
    monkeypatch.setattr(health_guard, "LOOK_EVERY_S", 0.01)
    suspended = {"health guard", "tombstones", "history pruning", "mesh CA", "autopilot", "imports"}
    readers = set()
    create = PartlyApplied.__init__

    def note_reader(self):
        if task := asyncio.current_task():
            readers.add(task.get_name())
        create(self)

    async with Cluster(tmp_path) as cluster:
        node = (await cluster.leading()).node
        derived = [name for table in node.tables.all for name in table.derived]
        async with paused(cluster, Register("n0", "10.0.0.1")) as held:
            monkeypatch.setattr(PartlyApplied, "__init__", note_reader)
            for tables, name in product(held, derived):
                vars(tables)["_shown"].setdefault(name, None)
            await wait_at_most(1.5, eventually(lambda: readers & suspended))

        assert not readers & suspended


async def test_suspended_work_outlasts_its_timeout_but_can_be_cancelled(tmp_path):
    async with Cluster(tmp_path) as cluster:
        node = (await cluster.leading()).node
        timeouts = []

        async def list_keys():
            with suppress(TimeoutError):
                async with asyncio.timeout(None) as timeout:
                    timeouts.append(timeout)
                    await asyncio.Event().wait()
            return list(node.tables.kv_names)

        kept, cancelled = [asyncio.create_task(between_commands(node.watches, list_keys)) for _ in range(2)]
        await eventually(lambda: len(timeouts) == 2)
        async with paused(cluster, SetKey("key", b"")):
            for timeout in timeouts:
                timeout.reschedule(0)
            await eventually(lambda: all(timeout.expired() for timeout in timeouts))
            cancelled.cancel()
            await eventually(cancelled.cancelled)

        assert await kept == ["key"]


async def test_method_that_has_written_waits_for_a_paused_command(tmp_path):
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leading()
        node = leader.node
        may_read = asyncio.Event()

        async def run(*_):
            await node.own_write(SetKey("first", b""), hold_s=120)
            await may_read.wait()
            return list(node.tables.kv_names)

        dispatcher = SimpleNamespace(_node=node, _authorize_method=AsyncMock())
        call = asyncio.create_task(Dispatcher._run(dispatcher, SimpleNamespace(run=run), "", {}, None, None))
        await eventually(lambda: node.tables.kv.get("first"))
        async with paused(cluster, SetKey("second", b"")):
            may_read.set()
            await asyncio.sleep(0)

        assert await call == ["first", "second"]
