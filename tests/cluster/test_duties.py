"""The leader's duties when something goes wrong in the middle of them."""

import asyncio
import itertools
import time
import uuid
from collections import Counter
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from rostra.server.leader import duties, failure_detector, node_health
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.key_value.kv import DeleteKey, ListKeys, SetKey
from rostra.server.state.key_value.session import CreateSession, DestroySession, ExpireSession, SessionInfo
from rostra.server.state.membership.cluster import BindNode, SetMemberStatus
from rostra.server.state.membership.failure import FailNode
from rostra.server.wiring.server import Server
from rostra.wire.codec import encode_value
from rostra.wire.errors import BadRequest, Conflict, Denied, NoLeader, NotFound, RostraError
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

WEB = {"id": "web", "name": "web", "port": 80}


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(duties, "TICK_S", 0.02)
    for name in ("ROUND_S", "VERDICT_S", "RETRY_S"):
        monkeypatch.setattr(failure_detector, name, 0.02)


def server_of(cluster: Cluster) -> tuple[Server, Any, duties.LeaderDuties]:
    server = cluster.servers["s1"]
    return server, server.node, server.parts.leader


def status(server: Server, node: str) -> tuple[str, str]:
    """(of the member, of its serfHealth)."""
    tables = server.node.store.tables
    member = tables.members.get(node)
    check = tables.checks.get((node, "serfHealth"))
    return member.status if member else "", check.status if check else ""


async def enrol(server: Server, name: str, role: str = "client") -> None:
    """A member that answers no probe."""
    await server.node.own_write(
        BindNode(name=name, key_hash=name, role=role, address="127.0.0.1", node_id=str(uuid.uuid4()), serf_port=1)
    )


@pytest.mark.smoke
async def test_failed_node_turns_critical_despite_leadership_loss(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server, node, _ = server_of(cluster)
        await enrol(server, "a1")
        await eventually(lambda: status(server, "a1") == ("alive", "passing"))
        real = node.own_write
        refused: list[Any] = []

        async def own_write(command: Any, **how: Any) -> Any:
            if isinstance(command, FailNode) and not refused:
                refused.append(command)
                raise NoLeader
            return await real(command, **how)

        monkeypatch.setattr(node, "own_write", own_write)
        monkeypatch.setattr(failure_detector, "GRACE_S", 0.0)
        await eventually(lambda: refused)
        await eventually(lambda: status(server, "a1") == ("failed", "critical"), within_s=3.0)


@pytest.mark.smoke
@pytest.mark.parametrize("role", ["client", "server"])
async def test_next_leader_finishes_an_interrupted_removal(tmp_path: Path, role: str) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server, node, leader = server_of(cluster)
        await enrol(server, "reused")
        await leader.health.leave("reused", "reused")
        await node.own_write(Register(node="reused", address="127.0.0.2", checks=(node_health.serf_health(True),)))
        await enrol(server, "gone", role)
        await eventually(lambda: status(server, "gone") == ("alive", "passing"))

        await node.own_write(SetMemberStatus("gone", "left"))  # the first write of a removal
        await cluster.stop("s1")
        await cluster.start("s1")
        server = await cluster.leading()

        await eventually(lambda: status(server, "gone") == ("left", ""), within_s=3.0)
        assert set(server.node.tables.nodes.rows) >= {"s1", "reused"}


@pytest.mark.smoke
async def test_node_heard_during_probes_does_not_fail(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server, node, leader = server_of(cluster)
        await enrol(server, "a1")
        await enrol(server, "a2")
        await eventually(lambda: status(server, "a2") == ("alive", "passing"))
        failed = []

        def start_round(*_: Any) -> None:
            leader.health.heard([("a1", "")])  # its session is back

        real = node.own_write

        async def own_write(command: Any, **how: Any) -> Any:
            if getattr(command, "status", "") == "failed":
                failed.append(command.name)
            return await real(command, **how)

        monkeypatch.setattr(node, "own_write", own_write)
        monkeypatch.setattr(leader.health, "_start_round", start_round)
        monkeypatch.setattr(failure_detector, "GRACE_S", 0.0)
        await eventually(lambda: "a2" in failed)
        assert failed == ["a2"]


@pytest.mark.smoke
async def test_session_renewed_during_expiry_round_survives(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server, node, leader = server_of(cluster)
        await eventually(lambda: status(server, "s1") == ("alive", "passing"))
        ids = sorted(str(uuid.uuid4()) for _ in range(2))
        for session_id in ids:
            await node.own_write(CreateSession(id=session_id, node="s1", ttl_ms=30_000, node_checks=()))
        real = node.own_write
        expired = []

        async def own_write(command: Any, **how: Any) -> Any:
            if isinstance(command, ExpireSession):
                expired.append(command.id)
                for session_id in ids:
                    if session_id not in expired:
                        assert leader.sessions.renew(session_id) is not None
            return await real(command, **how)

        monkeypatch.setattr(node, "own_write", own_write)
        for session_id in ids:
            node.session_seen[session_id] = time.monotonic() - 100
        await eventually(lambda: len(node.store.tables.sessions.rows) < 2)
        await asyncio.sleep(0.2)
        assert len(expired) == 1
        assert len(node.store.tables.sessions.rows) == 1


@pytest.mark.smoke
async def test_refused_registration_does_not_block_other_duties(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server, node, _ = server_of(cluster)
        await eventually(lambda: status(server, "s1") == ("alive", "passing"))
        check = {"id": "serfHealth", "name": "x", "status": "passing"}
        await node.own_write(Register(node="a1", address="10.9.9.9", node_id=str(uuid.uuid4()), checks=(check,)))
        await enrol(server, "a1")  # its name is taken in the catalog, by something that is not a member
        await enrol(server, "a2")
        await eventually(lambda: status(server, "a2") == ("alive", "passing"), within_s=3.0)
        session_id = str(uuid.uuid4())
        await node.own_write(CreateSession(id=session_id, node="s1", ttl_ms=50, node_checks=()))
        await eventually(lambda: session_id not in node.store.tables.sessions.rows, within_s=3.0)


async def test_invalid_node_address_does_not_block_other_duties(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failure_detector, "GRACE_S", 0.0)
    async with Cluster(tmp_path, 1) as cluster:
        server, node, _ = server_of(cluster)
        await eventually(lambda: status(server, "s1") == ("alive", "passing"))
        address = "x" * 70 + ".example"  # no name that could be looked up
        await node.own_write(BindNode(name="a1", key_hash="a1", role="client", address=address))
        await eventually(lambda: status(server, "a1") == ("failed", "critical"), within_s=3.0)
        session_id = str(uuid.uuid4())
        await node.own_write(CreateSession(id=session_id, node="s1", ttl_ms=50, node_checks=()))
        await eventually(lambda: session_id not in node.store.tables.sessions.rows, within_s=3.0)


async def test_force_left_node_is_deregistered_until_it_returns(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path) as cluster:
        server = await cluster.leading()
        tables = server.node.store.tables
        await enrol(server, "c1")
        await eventually(lambda: status(server, "c1") == ("alive", "passing"))
        await server.node.own_write(Register(node="c1", address="127.0.0.1", skip_node_update=True, service=WEB))
        session = cluster.session(cluster.followers()[0])  # the act is passed on to the leader
        await session.call("member.force-leave", {"name": "c1", "prune": False})
        assert tables.members.rows["c1"].status == "left"
        assert "c1" not in tables.nodes.rows
        assert ("c1", "web") not in tables.services.rows
        await session.call("member.force-leave", {"name": "c1", "prune": False})
        server.parts.leader.health.heard([("c1", "")])
        await eventually(lambda: status(server, "c1") == ("alive", "passing"))


async def test_planned_write_is_skipped_for_leaving_server(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server, node, leader = server_of(cluster)
        await enrol(server, "c1")
        await eventually(lambda: status(server, "c1") == ("alive", "passing"))
        member = node.store.tables.members.rows["c1"]
        server.parts.roster.leaving.add("c1")
        await leader.health._change_all([(member, lambda: leader.health._mark(member, "failed"))])
        assert status(server, "c1") == ("alive", "passing")
        server.parts.roster.leaving.discard("c1")
        await leader.health._change_all([(member, lambda: leader.health._mark(member, "failed"))])
        assert status(server, "c1") == ("failed", "critical")


async def test_prune_removes_member_and_frees_name(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server, node, _ = server_of(cluster)
        await enrol(server, "c1")
        session = cluster.session(server)
        await session.call("member.force-leave", {"name": "c1", "prune": True})
        assert "c1" not in node.store.tables.members.rows
        await node.own_write(BindNode(name="c1", key_hash="another", role="client", address="127.0.0.1"))


async def test_force_leave_refuses_live_and_unknown_nodes(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server, node, leader = server_of(cluster)
        session = cluster.session(server)
        await enrol(server, "c1")
        leader.health.heard([("c1", "")])
        with pytest.raises(Conflict, match=r"'c1' .* is alive: stop its agent first"):
            await session.call("member.force-leave", {"name": "c1", "prune": False})
        with pytest.raises(Conflict, match=r"'s1' .* is alive: stop its agent first, or .*remove-peer"):
            await session.call("member.force-leave", {"name": "s1", "prune": True})
        with pytest.raises(NotFound, match="no member is called 'c9'"):
            await session.call("member.force-leave", {"name": "c9", "prune": False})
        assert node.store.tables.members.rows["c1"].status == "alive"


async def test_leaving_node_is_not_marked_alive_while_it_stops(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(node_health, "PARTING_S", 3600.0)
    async with Cluster(tmp_path, 1) as cluster:
        server, _, leader = server_of(cluster)
        session = cluster.session(server, "c1")
        await eventually(lambda: status(server, "c1") == ("alive", "passing"))
        await session.call("member.leave", {})
        assert status(server, "c1") == ("left", "")
        seen = []

        async def note_round() -> bool:
            seen.append(status(server, "c1"))
            return True

        leader._duties["history pruning"] = note_round
        await eventually(lambda: len(seen) > 10)
        assert set(seen) == {("left", "")}
        # Its time is over, and it has not stopped after all.
        leader.health._parting = {key: until - 3600.0 for key, until in leader.health._parting.items()}
        await eventually(lambda: status(server, "c1") == ("alive", "passing"))


async def test_announced_restart_delays_failure(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failure_detector, "RESTART_S", 1.0)
    monkeypatch.setattr(failure_detector, "SILENT_S", 0.1)
    monkeypatch.setattr(failure_detector, "GRACE_S", 0.0)
    async with Cluster(tmp_path, 1) as cluster:
        server, _, leader = server_of(cluster)
        announced = time.monotonic()
        leader.health.expect_restart("c1")
        await enrol(server, "c1")
        await eventually(lambda: status(server, "c1") == ("failed", "critical"))
        assert time.monotonic() - announced >= 1.0


async def test_restart_grace_ends_when_node_returns(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name, seconds in {"RESTART_S": 3600.0, "PARTING_S": 1e-6}.items():
        monkeypatch.setattr(failure_detector, name, seconds)
    async with Cluster(tmp_path, 1) as cluster:
        server, _, leader = server_of(cluster)
        leader.health.expect_restart("c1")
        await enrol(server, "c1")
        leader.health.heard([("c1", "c1")])
        await eventually(lambda: status(server, "c1") == ("failed", "critical"))


async def test_last_server_stays_a_member_and_local_agent_configures_logging(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server, _, _ = server_of(cluster)
        own = cluster.session(server)
        other = cluster.session(server, "c1")
        await eventually(lambda: status(server, "s1") == ("alive", "passing"))
        await own.call("member.leave", {})
        assert status(server, "s1") == ("alive", "passing")
        await own.call("log.configure", {"level": "info", "as_json": False})
        with pytest.raises(BadRequest, match="log level 'loud' is not one of"):
            await own.call("log.configure", {"level": "loud", "as_json": False})
        with pytest.raises(Denied, match="only this host's agent"):
            await other.call("log.configure", {"level": "info", "as_json": False})


async def test_probe_response_keeps_silent_node_alive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server, _, leader = server_of(cluster)

        async def probe(member: Any) -> bool:
            return True

        monkeypatch.setattr(leader.health, "_probe", probe)
        await enrol(server, "c1")
        with pytest.raises(Conflict, match="is alive"):
            await leader.health.force_leave("c1", prune=False)


async def test_force_leave_keeps_catalog_entry_of_another_node_id(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        _, node, leader = server_of(cluster)
        check = {"id": "serfHealth", "name": "x", "status": "passing"}
        await node.own_write(Register(node="c1", address="10.9.9.9", node_id=str(uuid.uuid4()), checks=(check,)))
        await node.own_write(BindNode(name="c1", key_hash="c1", role="client", address="x", node_id=str(uuid.uuid4())))
        await leader.health.force_leave("c1", prune=False)
        assert node.store.tables.nodes.rows["c1"].address == "10.9.9.9"


async def test_a_quiet_cluster_writes_nothing(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server, node, leader = server_of(cluster)
        await node.own_write(Register(node="WEB1", address="10.9.9.9"))
        await enrol(server, "web1")
        await eventually(lambda: status(server, "WEB1")[1] == "passing")
        rounds_at: Counter[int] = Counter()

        async def count_round() -> bool:
            rounds_at[node.store.index] += 1
            return True

        # A new cluster has some things to write, in no set order. A duty that writes what stands never lets it rest.
        leader._duties["history pruning"] = count_round
        await eventually(lambda: rounds_at[node.store.index] >= 1.5 / duties.TICK_S, what="the log's rest")
        assert status(server, "WEB1")[1] == "passing"


async def test_old_tombstones_are_reaped_and_indexes_never_decrease(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(duties, "NOTED_EVERY_S", 0.05)
    monkeypatch.setattr(duties, "REAPED_AT_ONCE", 10)
    async with Cluster(tmp_path, 1) as cluster:
        server, node, _ = server_of(cluster)
        await eventually(lambda: status(server, "s1") == ("alive", "passing"))
        for i in range(25):
            await node.own_write(SetKey(f"d/{i}", b""))
            await node.own_write(DeleteKey(f"d/{i}"))
            await node.own_write(CreateSession(id=f"gone-{i}", node="s1", node_checks=()))
            await node.own_write(DestroySession(f"gone-{i}"))
        tables = node.store.tables
        queries = (ListKeys("d"), SessionInfo("gone-7"))
        deletions = [tables.deletions[floor] for floor in ("kv", "sessions")]
        assert all(list(each.oldest()) for each in deletions)  # not at once
        before = [node.store.evaluate(query).index for query in queries]
        monkeypatch.setattr(duties, "TOMBSTONE_S", 0.6)
        await eventually(lambda: not any(list(each.oldest()) for each in deletions))
        assert not any("gone-" in name for name in (*tables.tombstones.rows, *tables.watch_keys.rows))
        assert all(node.store.evaluate(query).index >= was for query, was in zip(queries, before, strict=True))
        # Nothing is left to write.
        assert not any(node.store.tables.reapable(floor, node.store.index + 1, 1) for floor in tables.deletions)


async def test_tombstones_are_reaped_despite_frequent_leader_changes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(duties, "TOMBSTONE_S", 2.0)
    monkeypatch.setattr(duties, "NOTED_EVERY_S", 0.05)
    async with Cluster(tmp_path) as cluster:
        node = (await cluster.leading()).node
        await node.own_write(SetKey("a", b""))
        await node.own_write(DeleteKey("a"))
        assert node.store.tables.tombstones.rows

        async def keep_transferring() -> None:
            for name in itertools.cycle(cluster.servers):
                with suppress(RostraError):  # that server leads already, or no server does
                    await cluster.call("raft.transfer-leader", {"name": name})
                await asyncio.sleep(0.5)

        transfers = asyncio.create_task(keep_transferring())
        try:
            await eventually(lambda: not node.store.tables.tombstones.rows, 10)
        finally:
            transfers.cancel()


async def test_expired_lock_delays_are_purged(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server, node, _ = server_of(cluster)
        await eventually(lambda: status(server, "s1") == ("alive", "passing"))
        for round_ in range(3):
            session_id = str(uuid.uuid4())
            await node.own_write(CreateSession(id=session_id, node="s1", lock_delay_ms=1, node_checks=()))
            keys = [f"lock/{round_}/{i}" for i in range(1200)]
            await asyncio.gather(*(node.own_write(SetKey(key, b"", acquire=session_id)) for key in keys))
            await node.own_write(DestroySession(session_id))
            await asyncio.sleep(0.01)
        assert len(node.lock_timers) < 2500


async def test_retried_acquire_is_deduplicated_despite_lock_delay(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server, node, _ = server_of(cluster)
        await eventually(lambda: status(server, "s1") == ("alive", "passing"))
        session_id = str(uuid.uuid4())
        await node.own_write(CreateSession(id=session_id, node="s1", node_checks=()))
        kind, args = encode_value(SetKey("lock", b"x", acquire=session_id))
        origin = ("client", 1, 1)
        assert await node.write(origin, kind, args) is True
        await node.own_write(DestroySession(session_id))
        assert await node.write(origin, kind, args) is True


async def test_consul_service_has_expected_metadata_and_old_row_is_updated(
    tmp_path: Path,
) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server, node, _ = server_of(cluster)

        def meta() -> dict[str, str]:
            row = server.node.store.tables.services.get(("s1", "consul"))
            return dict(row.meta) if row is not None else {}

        wanted = {
            "non_voter": "false",
            "raft_version": "3",
            "serf_protocol_current": "2",
            "serf_protocol_max": "5",
            "serf_protocol_min": "1",
            "version": "1.8.7",
        }
        await eventually(lambda: meta() == wanted)
        older = {"id": "consul", "name": "consul", "port": 1, "meta": {"raft_version": "3", "version": "0.1.0"}}
        await node.own_write(Register(node="s1", skip_node_update=True, service=older))
        await eventually(lambda: meta() == wanted)
        root = next(iter(server.node.store.tables.roots.rows.values()))
        assert root.name == "Consul CA Root Cert"
