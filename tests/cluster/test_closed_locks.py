"""Closed locks and leases in a cluster: changes of the leader, recoveries and failures of followers."""

import asyncio
from functools import partial
from pathlib import Path

import pytest

from rostra.runtime.storage.data_files import RECOVERED
from rostra.server.leader import closed_locks
from rostra.server.node import lock_timers
from rostra.server.state.engine.rows import KVRow, read_row
from rostra.server.state.key_value.kv import GetKey, SetKey
from rostra.server.state.key_value.session import CreateSession, DestroySession
from rostra.server.wiring.server import Server
from rostra.wire.conventions.semaphore import SEMAPHORE_FLAGS
from rostra.wire.feature_level import LEVEL
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


async def with_sessions(cluster: Cluster, *sessions: str) -> Server:
    server = await cluster.leading()
    await eventually(lambda: server.node.level.in_force == LEVEL and server.node.tables.nodes.get("s1"))
    for session in sessions:
        await server.node.own_write(CreateSession(session, "s1", node_checks=()))
    return server


@pytest.mark.smoke
async def test_lock_stays_closed_under_the_next_leader_until_its_time_has_passed(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        first = await with_sessions(cluster, "holder", "next")
        await first.node.own_write(SetKey("job", b"", acquire="holder"))
        await first.node.own_write(DestroySession("holder"))

        await cluster.stop(first.settings.node_name)

        node = (await cluster.leading()).node
        assert await node.own_write(SetKey("job", b"", acquire="next")) is False
        node.lock_timers.open("job")
        assert await node.own_write(SetKey("job", b"", acquire="next")) is True


async def test_leader_removes_the_rows_of_open_locks(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(closed_locks, "SWEEP_EVERY_S", 0.0)
    async with Cluster(tmp_path, 1) as cluster:
        node = (await with_sessions(cluster, "holder")).node
        for key in ("open", "closed"):
            await node.own_write(SetKey(key, b"", acquire="holder"))
        await node.own_write(DestroySession("holder"))

        node.lock_timers.open("open")

        await eventually(lambda: set(node.store.tables.closed_locks.rows) == {"closed"})


async def test_recovery_closes_all_locks_and_shows_no_holder_of_the_older_state(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = (await with_sessions(cluster, "holder")).node
        await node.own_write(SetKey("held", b"", acquire="holder"))
        await cluster.stop("s1")
        marker = tmp_path / "s1" / RECOVERED
        marker.touch()

        await cluster.start("s1")

        link = cluster.session(cluster.servers["s1"])
        seen = await link.read(GetKey("held"), min_index=(await link.barrier("default")).index)
        assert [read_row(KVRow, row).session for _, row in seen.rows] == [""]
        node = (await cluster.leading()).node
        assert not node.tables.sessions.rows
        await node.own_write(CreateSession("holder", "s1", node_checks=()))
        assert await node.own_write(SetKey("free", b"", acquire="holder")) is False
        await eventually(lambda: not marker.exists())
        await cluster.stop("s1")
        await cluster.start("s1")
        node = (await cluster.leading()).node
        assert await node.own_write(SetKey("free", b"", acquire="holder")) is False
        assert await node.own_write(SetKey("held", b"new", acquire="holder")) is False
        assert await node.own_write(SetKey("pool/holder", b"", SEMAPHORE_FLAGS, acquire="holder")) is True
        slot = SetKey("pool/.lock", b'{"Limit": 2, "Holders": {"holder": true}}', SEMAPHORE_FLAGS, cas=0)
        assert await node.own_write(slot) is False
        node.lock_timers.open("")
        assert await node.own_write(slot) is True
        assert await node.own_write(SetKey("free", b"", acquire="holder")) is True


async def test_recovery_spares_a_session_whose_creation_was_waiting_for_it(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        node = (await with_sessions(cluster, "earlier")).node
        duty = closed_locks.ClosedLocks(node, tmp_path / "marker")
        node.recovered_at = node.clock()

        await asyncio.gather(node.own_write(CreateSession("new", "s1", node_checks=()), hold_s=30), duty.run_once())

        assert node.tables.sessions.rows.keys() == {"new"}


async def test_leader_lists_a_slot_while_it_is_closed(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server = await with_sessions(cluster, "holder")
        await server.node.own_write(SetKey("pool/holder", b"", SEMAPHORE_FLAGS, acquire="holder"))
        await server.node.own_write(SetKey("pool/.lock", b'{"Limit": 2, "Holders": ["holder"]}', SEMAPHORE_FLAGS))
        await server.node.own_write(DestroySession("holder"))
        why = partial(cluster.session(server).call, "lock.why", {"key": "pool/.lock"})

        assert list((await why())["closed_slots"]) == ["pool/holder"]
        server.node.lock_timers.open("pool/holder")
        assert not (await why())["closed_slots"]


async def test_leader_deducts_no_silence_before_the_barrier_of_a_follower_that_died(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lock_timers, "REPORT_GAP_S", 0.0)
    async with Cluster(tmp_path) as cluster:
        leader = await with_sessions(cluster)
        follower = cluster.followers()[0]
        timers = leader.node.lock_timers
        returned_at = leader.node.clock()
        await cluster.session(follower).lease_barrier()
        await cluster.stop(follower.settings.node_name)

        timers.close("job", 1000, "returned", 1000)
        timers.deduct_silence("returned", returned_at - 500)

        assert timers.left_s("job") > 900


async def test_lease_barrier_at_a_follower_reflects_every_acknowledged_write(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leading()
        link = cluster.session(next(server for server in cluster.servers.values() if server is not leader))
        for number in range(5):
            await leader.node.own_write(SetKey("job", b"%d" % number))
            assert (await link.lease_barrier()).index >= leader.node.tables.kv.rows["job"].modify_index
