"""Streams of bytes between agents and servers: a snapshot of the state, one to restore, the log of a server."""

import asyncio
from collections.abc import AsyncIterator, Iterable
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any, ClassVar

import pytest
from msgspec import Struct

from rostra import __version__
from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.runtime.observability import log as logging
from rostra.server.backup.dump import DumpReader
from rostra.server.leader import duties, node_health
from rostra.server.node import server_node
from rostra.server.raft.snapshotting import Limits
from rostra.server.state.discovery.catalog import Nodes, Register
from rostra.server.state.engine import snapshot
from rostra.server.state.engine.snapshot import Loader
from rostra.server.state.key_value.kv import DeleteKey, DeleteTree, GetKey, ListKeys, SetKey
from rostra.server.state.tables import Tables
from rostra.server.state.transfer.restore import StageState
from rostra.wire.errors import BadRequest, Conflict, Denied
from rostra.wire.feature_level import LEVEL
from rostra.wire.reasons import Reason
from rostra.wire.transport.frames import pack, unpack
from tests.support.authorizers import Nothing
from tests.support.cluster.streams import pieces
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

#: More than one entry of the log may hold.
VALUE = b"v" * 300_000
VALUES = 12
RESTORE: dict[str, Any] = {"level": LEVEL, "cluster_id": "another", "keep": ()}


@asynccontextmanager
async def servers(directory: Path, size: int = 3) -> AsyncIterator[Cluster]:
    """A cluster at the level of this version."""
    async with Cluster(directory, size) as cluster:
        await eventually(lambda: min(server.node.store.tables.level for server in cluster.servers.values()) == LEVEL)
        yield cluster


async def dump(session: ServerLink) -> bytes:
    """Download a snapshot and return its data, without the header."""

    async def once() -> bytes:
        state = session.download("snapshot.save", {"mode": "default"})
        about = unpack(await anext(state))
        data = b"".join([data async for data in state])
        assert about["size"] == len(data)
        return data

    return bytes(await eventually(once))  # a busy machine costs an agent its session


async def replace(session: ServerLink, data: bytes) -> int:
    return int((await eventually(lambda: session.upload("snapshot.restore", RESTORE, pieces(data))))["index"])


async def fill(session: ServerLink) -> None:
    await asyncio.gather(*(session.write(SetKey(f"large/{i}", VALUE), timeout_s=60) for i in range(VALUES)))
    await session.write(Register("web-1", "10.0.0.1", service={"name": "web"}))


def same(cluster: Cluster) -> bool:
    """Whether all servers have the same state, at the same index."""
    return len({server.node.store.hash() for server in cluster.servers.values()}) == 1


def staged(cluster: Cluster) -> list[int]:
    return [len(server.node.store.tables.staged.rows) for server in cluster.servers.values()]


async def keys(session: ServerLink) -> Iterable[Any]:
    return [
        key for key, _ in (await session.read(ListKeys(""), min_index=(await session.barrier("default")).index)).rows
    ]


async def test_a_state_is_replaced_on_all_servers_at_one_index(tmp_path: Path) -> None:
    async with servers(tmp_path) as cluster:
        leading = await cluster.leading()
        follower = cluster.followers()[0]
        session = cluster.session(follower)
        other = cluster.session(leading)
        await fill(session)
        data = await dump(session)
        assert len(data) > VALUES * len(VALUE)
        results = Results(other)
        watched = results.live(GetKey("large/1"))
        assert await watched.ready(30)
        await session.write(DeleteTree("large/"))
        await session.write(SetKey("later", b"1"))
        before = (await session.write(SetKey("last", b"1")), follower.node.store.index)[1]
        index = await replace(session, data)
        assert index > before
        for server in cluster.servers.values():
            await server.node.at_least(index)
        await eventually(lambda: same(cluster))
        assert sorted(await keys(other)) == sorted(f"large/{i}" for i in range(VALUES))
        # Whoever watches sees it, and has an index that did not fall; also where no row differs.
        await eventually(lambda: watched.index >= index and watched.rows["large/1"][1] == VALUE)
        entry = await results.fetch(GetKey("large/2"))
        assert entry.index == index
        await session.write(SetKey("after", b"1"))
        await eventually(lambda: same(cluster))
        assert staged(cluster) == [0, 0, 0]
        await results.close()


async def test_leader_may_fail_during_restore(tmp_path: Path) -> None:
    async with servers(tmp_path) as cluster:
        leading = await cluster.leading()
        follower = cluster.followers()[0]
        session = cluster.session(follower)
        await fill(session)
        data = await dump(session)
        await session.write(DeleteTree("large/"))
        half = asyncio.Event()

        async def body() -> AsyncIterator[bytes]:
            most = len(data) * 5 // 6
            async for piece in pieces(data[:most]):
                yield piece
            if not half.is_set():
                await eventually(lambda: min(staged(cluster)) > VALUES // 2)
                half.set()
                await cluster.stop(leading.settings.node_name)
            async for piece in pieces(data[most:]):
                yield piece

        index = (await eventually(lambda: session.upload("snapshot.restore", RESTORE, body())))["index"]
        assert half.is_set()
        again = await cluster.start(leading.settings.node_name)  # it replays the log from where it was
        await eventually(lambda: again.node.store.index >= index)
        await eventually(lambda: same(cluster))
        assert len(again.node.store.tables.kv.rows) == VALUES


async def test_a_server_that_was_away_gets_the_replaced_state_by_log_or_snapshot(tmp_path: Path) -> None:
    async with servers(tmp_path) as cluster:
        away = cluster.followers()[0].settings.node_name
        session = cluster.session(next(c for c in cluster.servers.values() if c.settings.node_name != away))
        await fill(session)
        data = await dump(session)
        await cluster.stop(away)
        await replace(session, data)
        for server in cluster.servers.values():
            assert server.node.raft is not None
            limits = Limits(snapshot_log_bytes=1, log_bytes_max=1, segment_bytes=1 << 20)
            server.node.raft._snapshots._limits = limits
            await server.node.raft._snapshots.take()
        index = await replace(session, data)
        back = await cluster.start(away)
        await eventually(lambda: back.node.store.index >= index)
        await eventually(lambda: same(cluster))
        assert back.node.raft is not None
        assert back.node.raft.metrics()["snapshots_installed"] >= 1


async def test_restored_nodes_that_are_not_members_are_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Nobody hears them, so nobody would notice that they are dead."""
    monkeypatch.setattr(node_health, "GRACE_S", 0.1)
    async with servers(tmp_path, 1) as cluster:
        (server,) = cluster.servers.values()
        session = cluster.session(server)
        web = {"name": "web"}
        heard = {"id": node_health.SERF_HEALTH, "status": "passing"}
        await session.write(Register("gone", "10.0.0.1", service=web, checks=(heard,)))
        await session.write(Register("outside", "10.0.0.2", service=web))
        await replace(session, await dump(session))
        await session.write(Register("later", "10.0.0.3", service=web, checks=(heard,)))
        await eventually(lambda: "gone" not in server.node.store.tables.nodes.rows)
        assert server.node.store.tables.nodes.rows.keys() == {"s1", "outside", "later"}


async def test_incomplete_restore_is_discarded(tmp_path: Path) -> None:
    async with servers(tmp_path, 1) as cluster:
        (server,) = cluster.servers.values()
        session = cluster.session(server)
        await fill(session)
        data = await dump(session)
        with pytest.raises(BadRequest, match="no end"):
            await replace(session, data[: len(data) // 2])
        with pytest.raises(BadRequest, match="no dump"):
            await replace(session, b"not at all")

        async def broken() -> AsyncIterator[bytes]:
            yield data[: len(data) // 2]
            await eventually(lambda: staged(cluster) != [0])
            raise ConnectionResetError

        with pytest.raises(ConnectionResetError):
            await session.upload("snapshot.restore", RESTORE, broken())
        await eventually(lambda: staged(cluster) == [0])
        assert len(server.node.store.tables.kv.rows) == VALUES


async def test_leader_drops_abandoned_restore(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with servers(tmp_path) as cluster:
        await cluster.followers()[0].node.own_write(StageState("gone", 0, pack(("state", 1, 5, 0))))
        await eventually(lambda: staged(cluster) == [1, 1, 1])
        monkeypatch.setattr(duties, "STAGED_S", 0.1)
        await eventually(lambda: staged(cluster) == [0, 0, 0])


async def test_one_of_two_concurrent_restores_wins(tmp_path: Path) -> None:
    async with servers(tmp_path, 1) as cluster:
        (server,) = cluster.servers.values()
        session = cluster.session(server)
        await fill(session)
        data = await dump(session)
        results = await asyncio.gather(*(replace(session, data) for _ in range(3)), return_exceptions=True)
        assert sum(isinstance(result, int) for result in results) >= 1
        assert all(isinstance(result, int | Conflict) for result in results)
        assert len(server.node.store.tables.kv.rows) == VALUES


async def test_dump_is_consistent_during_writes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(snapshot, "COPY_ROWS", 1)  # each row in a turn of its own, between which others could write
    async with servers(tmp_path, 1) as cluster:
        (server,) = cluster.servers.values()
        session = cluster.session(server)
        await asyncio.gather(*(session.write(SetKey(f"more/{i}", b"")) for i in range(500)))
        is_over = False

        async def write() -> None:
            n = 0
            while not is_over:
                n += 1
                await asyncio.gather(session.write(SetKey("a", b"%d" % n)), session.write(SetKey("b", b"%d" % n)))

        writing = asyncio.ensure_future(write())
        for i in range(5):
            await eventually(lambda i=i: server.node.store.index > 500 + 20 * (i + 1))  # type: ignore[misc]
            loaded = Loader(Tables())
            for chunk in DumpReader(LEVEL).feed(await dump(session)):
                loaded.feed(chunk)
            a, b = (int(loaded.tables.kv.rows[key].value) for key in "ab")
            assert abs(a - b) <= 1
        is_over = True
        await writing


async def test_only_local_agent_may_stream_process_log(tmp_path: Path) -> None:
    async with servers(tmp_path, 1) as cluster:
        (server,) = cluster.servers.values()
        session = cluster.session(server)
        lines = session.download("server.log", {"level": "debug", "as_json": False})

        async def follow() -> None:
            while b"a line for who follows" not in await anext(lines):  # the server has lines of its own
                pass

        following = asyncio.ensure_future(follow())

        def is_told() -> bool:
            logging.get("test").debug("a line for who follows")
            return following.done()

        await eventually(is_told)
        await following
        await lines.aclose()
        with pytest.raises(Denied, match="agent on a server's host"):
            await anext(cluster.session(server, "c1").download("server.log", {"level": "info", "as_json": False}))


class OfTomorrow(Struct, frozen=True):
    """A query that this version does not have."""

    kind: ClassVar[str] = "sing"


async def test_streams_need_permissions_and_unknown_ones_are_refused(tmp_path: Path) -> None:
    async with servers(tmp_path, 1) as cluster:
        (server,) = cluster.servers.values()
        session = cluster.session(server)
        with pytest.raises(BadRequest, match="runs version test, which does not support this: unknown stream 'sing'"):
            await anext(session.download("sing", {}))
        with pytest.raises(BadRequest, match="unknown act"):
            await session.call("snapshot.save", {})
        for asked in (session.read(OfTomorrow()), anext(aiter(session.watch(OfTomorrow())))):
            with pytest.raises(
                BadRequest,
                match="runs version test, which does not support this: unknown kind 'sing'",
                check=lambda error: error.reason is Reason.UNKNOWN_REQUEST,
            ):
                await asked
        session.server_hello["version"] = __version__  # so the refusal can only be that of another server
        with pytest.raises(BadRequest, match="forwarded to an older server, which does not support this: unknown act"):
            await session.call("snapshot.save", {})
        server.node._authorize = lambda caller: Nothing()
        for kind in ("snapshot.save", "server.log"):
            with pytest.raises(Denied):
                await anext(session.download(kind, {"level": "info", "as_json": False, "mode": "stale"}))
        with pytest.raises(Denied):
            await replace(session, b"x" * 1_000_000)


async def test_replaced_state_is_freed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(server_node, "FREED_AFTER_S", 0.0)
    async with servers(tmp_path, 1) as cluster:
        (server,) = cluster.servers.values()
        session = cluster.session(server)
        await session.write(SetKey("a", b"1"))
        before = server.node.store.tables
        await replace(session, await dump(session))
        await eventually(lambda: not before.kv.rows)
        assert server.node.store.tables.kv.rows.keys() == {"a"}
        assert server.node.store.tables.members.rows
        await session.write(DeleteKey("a"))

        async def nodes() -> Any:
            return (await session.read(Nodes())).rows

        await eventually(nodes)  # the leader lists whoever the dump did not have
