"""Three servers, real pysyncobj, real sockets and disks: what they promise to agents."""

import asyncio
import gc
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rostra.runtime.tls.handshakes import Handshakes
from rostra.server.node.server_node import ServerNode
from rostra.server.rpc.method import MethodHandler
from rostra.server.state.discovery.catalog import Deregister, Register
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.key_value.kv import GetKey, KeyNames, SetKey
from rostra.wire.errors import BadRequest, Conflict, NoLeader, RostraError, Timeout
from rostra.wire.feature_level import LEVEL
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.mark.smoke
async def test_a_write_through_any_server_is_seen_by_a_default_read_through_any_other(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        sessions = [cluster.session(server) for server in cluster.servers.values()]
        for i in range(30):
            writer = sessions[i % 3]
            reader = sessions[(i + 1) % 3]
            assert await writer.write(SetKey("k", b"%d" % i)) is True
            barrier = await reader.barrier("default")
            answer = await reader.read(GetKey("k"), min_index=barrier.index)
            assert answer.rows[0][1][1] == b"%d" % i


async def test_no_garbage_collection_walks_rows_loaded_at_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    collects: list[bool] = []
    apply = ServerNode.apply

    def noting(*given: Any) -> Any:
        collects.append(gc.isenabled())
        return apply(*given)

    monkeypatch.setattr(ServerNode, "apply", noting)
    async with Cluster(tmp_path, size=1) as cluster:
        await cluster.session(await cluster.leading()).write(SetKey("k", b""))
        await cluster.stop("s1")
        collects.clear()
        gc.enable()

        server = await cluster.start("s1")

        await eventually(lambda: server.node.tables.kv.rows)
        assert set(collects) == {False}


@pytest.mark.smoke
async def test_acknowledged_writes_survive_the_loss_of_the_leader_and_its_return(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leading()
        session = cluster.session(cluster.followers()[0])
        acknowledged = set()
        for i in range(50):
            await session.write(SetKey(f"before/{i}", b"x"))
            acknowledged.add(f"before/{i}")
        await cluster.stop(leader.settings.node_name)
        for i in range(50):
            await session.write(SetKey(f"after/{i}", b"x"))
            acknowledged.add(f"after/{i}")
        await cluster.start(leader.settings.node_name)
        await eventually(
            lambda: all(acknowledged <= set(c.node.store.tables.kv.rows) for c in cluster.servers.values())
        )


@pytest.mark.smoke
async def test_everything_is_there_after_all_servers_were_stopped(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        session = cluster.session(cluster.followers()[0])
        for i in range(20):
            await session.write(SetKey(f"k/{i}", b"x"))
        for name in list(cluster.servers):
            await cluster.stop(name)
        for name in cluster.names:
            await cluster.start(name)
        await eventually(cluster.leader)
        session = cluster.session(cluster.followers()[0])
        barrier = await session.barrier("default")
        assert len((await session.read(KeyNames("k/"), min_index=barrier.index)).rows) == 20
        stores = [server.node.store for server in cluster.servers.values()]
        await eventually(lambda: len({store.index for store in stores}) == len({store.hash() for store in stores}) == 1)


async def test_a_watch_gets_a_first_answer_and_then_only_what_changed(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        session = cluster.session(cluster.followers()[0])
        for i in range(150):
            service = {"id": f"web{i}", "name": "web", "port": 80}
            await session.write(Register(node=f"n{i:03}", address="10.0.0.1", service=service))
        await session.barrier("default")
        watch = session.watch(ServiceInstances("web"))
        rows = 0
        chunks = 0
        async for delta in watch:
            rows = rows + len(delta.rows)
            chunks = chunks + 1
            if delta.done:
                break
        assert rows == 150
        await session.write(Register(node="n007", address="10.0.0.2"))
        delta = await anext(watch)
        assert [row[0][0] for row in (r for _, r in delta.rows)] == ["n007"]
        assert not delta.full
        assert delta.removed == []


async def test_a_client_agents_node_is_bound_to_its_key_and_listed_with_serf_health(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        some = cluster.followers()[0]
        session = cluster.session(some, name="c1")
        await eventually(lambda: session.connected)
        await eventually(lambda: ("c1", "serfHealth") in some.node.store.tables.checks.rows)
        assert some.node.store.tables.checks.rows[("c1", "serfHealth")].status == "passing"
        (tmp_path / "agent-c1").rename(tmp_path / "old")
        impostor = cluster.session(some, name="c1")
        await eventually(lambda: "another node key" in impostor.last_error)
        assert not impostor.connected


async def test_server_below_feature_level_is_refused_with_reason(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with Cluster(tmp_path) as cluster:
        await eventually(lambda: {c.node.level.in_force for c in cluster.servers.values()} == {LEVEL})
        old, *others = cluster.followers()
        for server in [c for c in cluster.servers.values() if c is not old]:  # as after an upgrade of all but one
            table = server.node.store.tables.cluster
            table.put("", table.rows[""]._replace(level=LEVEL + 1))
        name = old.settings.node_name
        await cluster.stop(name)
        back = await cluster.start(name)
        told = ""

        def is_told() -> bool:
            nonlocal told
            told += capsys.readouterr().err
            return f"{name} runs test, which supports feature level {LEVEL}, and this cluster is at {LEVEL + 1}" in told

        await eventually(is_told)
        assert back.node.leader_id is None
        assert await cluster.session(others[0]).write(SetKey("k", b"1"))


async def test_unknown_request_is_refused_and_logged_with_peer_version(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        with pytest.raises(BadRequest, match="unknown act"):
            await cluster.session(server).call("of tomorrow", {})
        line = next(x for x in capsys.readouterr().err.splitlines() if "does not support" in x)
        assert "its_version=" in line
        assert f"its_level={LEVEL}" in line


async def test_malformed_request_is_refused_and_server_continues(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        session = cluster.session(server)
        with pytest.raises(RostraError, match="unknown act"):
            await session.call("no such thing", {})
        with pytest.raises(RostraError, match="must be"):
            await session.write(SetKey("k", "text"))  # type: ignore[arg-type]
        assert await session.write(SetKey("k", b"bytes"))


async def test_lost_rpc_call_is_retried_unless_once(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        asked: list[dict[str, Any]] = []

        async def slow_once(peer: Any, args: dict[str, Any], caller: Any) -> int:
            asked.append(args)
            if len(asked) % 2:
                await asyncio.Event().wait()
            return len(asked)

        server.endpoint.dispatcher._handlers["test.slow"] = MethodHandler(slow_once, lambda *_: True)
        session = cluster.session(server)

        async def lost(asked_before: int, **how: Any) -> Any:
            call = asyncio.create_task(session.call("test.slow", {}, **how))
            await eventually(lambda: len(asked) == asked_before + 1)
            session._connection.abort("a test")  # type: ignore[union-attr]
            return await call

        assert await lost(0) == 2
        with pytest.raises(Timeout, match="may or may not"):
            await lost(2, once=True)
        assert len(asked) == 3


async def test_call_that_cannot_be_retried_prevents_a_move_only_until_its_response(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        session = cluster.session(server)

        async def may_move(peer: Any, args: dict[str, Any], caller: Any) -> bool:
            return session.can_retry_all

        server.endpoint.dispatcher._handlers["test.may-move"] = MethodHandler(may_move, lambda *_: True)

        assert not await session.call("test.may-move", {}, once=True)
        assert session.can_retry_all


async def test_concurrent_increments_by_compare_and_set_lose_none_over_a_change_of_leader(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leading()
        sessions = [cluster.session(c) for c in cluster.followers()]
        await sessions[0].write(SetKey("n", b"0"))
        done = 0

        async def increment(session: object, times: int) -> None:
            nonlocal done
            for _ in range(times):
                while True:
                    barrier = await session.barrier("default")  # type: ignore[attr-defined]
                    answer = await session.read(GetKey("n"), min_index=barrier.index)  # type: ignore[attr-defined]
                    row = answer.rows[0][1]
                    command = SetKey("n", b"%d" % (int(row[1]) + 1), cas=row[6])
                    if await session.write(command):  # type: ignore[attr-defined]
                        done += 1
                        break

        async def depose() -> None:
            await eventually(lambda: done > 20, 20)
            await cluster.stop(leader.settings.node_name)

        await asyncio.gather(depose(), *(increment(s, 30) for s in sessions for _ in range(2)))
        barrier = await sessions[0].barrier("consistent")
        answer = await sessions[0].read(GetKey("n"), min_index=barrier.index)
        assert answer.rows[0][1][1] == b"120"


async def test_leader_keeps_node_fields_that_agent_registered(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leading()
        session = cluster.session(leader)
        tables = leader.node.tables

        def has_its_service() -> bool:
            return bool(leader.node.store.evaluate(ServiceInstances("consul")).rows())

        await eventually(has_its_service)
        row = tables.nodes.rows["s1"]
        await session.write(Register(node="s1", address=row.address, node_id=row.id, node_meta={"rack": "r1"}))
        await session.write(Deregister("s1", service_id="consul"))
        await eventually(has_its_service)
        assert tables.nodes.rows["s1"].meta == {"rack": "r1"}


async def test_handshake_flood_does_not_evict_servers(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rostra.server.rpc.endpoint.Handshakes", partial(Handshakes, pending_max=8, timeout_s=600))
    async with Cluster(tmp_path) as cluster:
        port = (await cluster.leading()).rpc_port
        connections = [
            await asyncio.open_connection("127.0.0.1", port, local_addr=(host, 0))
            for host in ("127.0.0.1", *["127.0.0.2"] * 20)
        ]
        server, *crowd = (reader for reader, _ in connections)
        try:
            await eventually(lambda: sum(reader.at_eof() for reader in crowd) == 12)
            assert not server.at_eof()
        finally:
            for _, writer in connections:
                writer.close()


async def test_a_name_bound_to_a_key_is_refused_with_what_to_do(tmp_path: Path) -> None:
    from rostra.server.state.membership.cluster import BindNode

    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        await server.node.own_write(BindNode(name="x", key_hash="1" * 64, role="client", address="127.0.0.1"))
        with pytest.raises(Conflict, match=r"repeat it then .* else choose another node name"):
            await server.node.own_write(BindNode(name="x", key_hash="2" * 64, role="client", address="127.0.0.1"))


async def test_barrier_whose_round_fails_while_the_server_stops_is_no_internal_error(tmp_path, monkeypatch):
    loop = asyncio.get_running_loop()
    unhandled = []
    monkeypatch.setattr(loop, "call_exception_handler", unhandled.append)
    async with Cluster(tmp_path, size=1) as cluster:
        leader = await cluster.leading()
        heartbeat_round = loop.create_future()
        monkeypatch.setattr(leader.node.raft, "read_index", lambda: heartbeat_round)
        barrier = asyncio.ensure_future(cluster.session(leader).barrier("consistent"))
        await eventually(lambda: heartbeat_round in leader.node.early_barriers.waiting)
        await leader.lifetime.tasks.stop()

        heartbeat_round.set_exception(NoLeader())
        await eventually(lambda: unhandled or barrier.done())

        assert unhandled == []
        assert isinstance(barrier.exception(), NoLeader)
