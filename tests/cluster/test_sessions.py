"""An agent's session: what keeps it, what ends it, and where it goes next."""

import asyncio
import contextlib
import gc
import io
import os
import sys
import time
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.connection import server_link
from rostra.agent.cluster.connection.dialed import ServerAddress
from rostra.runtime.observability import log
from rostra.server.node.server_pool import dial
from rostra.server.raft.log import RaftLog
from rostra.server.rpc import endpoint
from rostra.server.state.key_value.kv import GetKey, KeyNames, SetKey
from rostra.wire.errors import Denied, NoLeader, RostraError, TooLarge
from rostra.wire.rpc import hello
from rostra.wire.transport.frames import RPC_FRAME_BYTES_MAX
from tests.support.cluster.faults import isolate
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

ANSWERED = 10
HUNG_UP = 11
#: Connects to a socket as a user, sends these bytes, and tells by its exit status what came of it.
CALL_AS = f"""
import os, socket, sys
path, uid, greeting = sys.argv[1:]
os.chdir(os.path.dirname(path))  # the directories above are closed to other users
os.setuid(int(uid))
calling = socket.socket(socket.AF_UNIX)
calling.connect(os.path.basename(path))
try:
    calling.sendall(bytes.fromhex(greeting))
    sys.exit({ANSWERED} if calling.recv(1) else {HUNG_UP})
except ConnectionError:
    sys.exit({HUNG_UP})
"""


async def test_follower_forwards_write_of_maximum_size(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        follower = cluster.followers()[0]
        session = cluster.session(follower)
        await session.barrier("default")
        value = b"x" * (RPC_FRAME_BYTES_MAX - 95)
        async with asyncio.timeout(30):
            assert await session.write(SetKey("k", value)) is True
        barrier = await session.barrier("default")
        answer = await session.read(GetKey("k"), min_index=barrier.index)
        assert len(answer.rows[0][1][1]) == len(value)
        assert session.reconnects == 1


async def test_oversized_write_is_refused_without_losing_connection(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        session = cluster.session(cluster.servers["s1"])
        await session.barrier("default")
        async with asyncio.timeout(30):
            with pytest.raises(TooLarge):
                await session.write(SetKey("k", b"x" * RPC_FRAME_BYTES_MAX))
        assert await session.write(SetKey("k", b"x")) is True
        assert session.reconnects == 1


async def test_an_agent_leaves_a_server_that_is_cut_off_from_the_others(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        session = cluster.session(cluster.followers()[0], "a1")
        await session.barrier("default")
        server = cluster.servers[session.server_hello["name"]]
        isolate(server)
        await eventually(lambda: server.node.leader_id is None or not server.node.is_leader)
        async with asyncio.timeout(30):
            while session.server_hello["name"] == server.settings.node_name:
                await asyncio.sleep(0.05)
            while True:
                try:
                    assert await session.write(SetKey("k", b"x")) is True
                    break
                except RostraError:
                    continue


async def test_an_agent_stays_where_it_is_while_no_server_has_a_leader(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        session = cluster.session(cluster.followers()[0], "a1")
        await session.barrier("default")
        for server in cluster.servers.values():
            isolate(server)
        await eventually(lambda: all(server.node.leader_id is None for server in cluster.servers.values()))
        connected_at: list[float] = []
        session.on_connected.append(lambda: connected_at.append(time.monotonic()))
        await eventually(lambda: len(connected_at) >= 2, 20)
        assert connected_at[1] - connected_at[0] >= server_link.LEADERLESS_S


@pytest.fixture
async def replaying(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """A cluster whose restarted server has the key "k" in its log, and the event that lets it read that log."""
    async with Cluster(tmp_path, 1) as cluster:
        await cluster.session(cluster.servers["s1"]).write(SetKey("k", b"1"))
        await cluster.stop("s1")
        start = RaftLog.start
        opened = asyncio.Event()

        async def start_later(log: RaftLog) -> None:
            await opened.wait()
            await start(log)

        monkeypatch.setattr(RaftLog, "start", start_later)
        await cluster.start("s1")
        yield cluster, opened


@pytest.mark.parametrize("mode", ["default", "stale"])
async def test_reads_wait_for_a_replaying_server(replaying: Any, mode: str) -> None:
    cluster, opened = replaying
    session = cluster.session(cluster.servers["s1"])
    barrier = session.barrier(mode)
    done, _ = await asyncio.wait([barrier], timeout=0.5)
    assert not done
    opened.set()
    await barrier
    answer = await session.read(GetKey("k"), min_index=(await session.barrier("default")).index)
    assert dict(answer.rows)["k"][1] == b"1"


async def test_replaying_server_does_not_serve_empty_state(replaying: Any, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoint, "REPLAY_WAIT_S", 0.01)
    cluster, opened = replaying
    session = cluster.session(cluster.servers["s1"])
    await eventually(lambda: session.connected)
    with pytest.raises(NoLeader):
        await session.read(GetKey("k"))
    live = Results(session).live(GetKey("k"))
    assert not await live.ready(0.5)
    opened.set()
    assert await live.ready(5.0)
    assert live.rows["k"][1] == b"1"


async def test_invalid_address_does_not_end_server_search(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        session = cluster.session(cluster.servers["s1"], "a1")
        good = session._addresses

        async def addresses(has_failed: bool) -> list[ServerAddress]:
            bad = [ServerAddress(host="x" * 70 + ".example", port=8300), ServerAddress(host="127.0.0.1", port=99999)]
            return [*bad, *await good(has_failed)]

        session._addresses = addresses
        await eventually(lambda: session.connected, within_s=5)


async def test_a_watch_never_goes_back_when_its_next_server_is_behind(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        session = cluster.session(cluster.followers()[0], "a1")
        await session.barrier("default")
        first = session.server_hello["name"]
        behind = next(c for c in cluster.followers() if c.settings.node_name != first)
        live = Results(session).live(GetKey("k"))
        await session.write(SetKey("k", b"1"))
        await eventually(lambda: live.rows and live.rows["k"][1] == b"1")
        isolate(behind)
        await session.write(SetKey("k", b"2"))
        await eventually(lambda: live.rows["k"][1] == b"2")

        async def addresses(has_failed: bool) -> list[ServerAddress]:
            return [ServerAddress(host="127.0.0.1", port=behind.rpc_port)]

        session._addresses = addresses
        assert session._connection is not None
        session._connection.abort("test")
        await eventually(lambda: session.connected and session.server_hello["name"] == behind.settings.node_name)
        for _ in range(100):
            await asyncio.sleep(0.01)
            assert live.rows["k"][1] == b"2"
        assert live.epoch == 0


async def test_lost_connection_does_not_block_event_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server = cluster.servers["s1"]
        session = cluster.session(server)
        await session.barrier("default")
        assert server.node.raft is not None
        await eventually(lambda: server.node.store.tables.checks.get(("s1", "serfHealth")))
        with monkeypatch.context() as slow:
            slow.setattr(server.node.raft, "propose_for", lambda outcome, entry: None)
            write = asyncio.ensure_future(session.write(SetKey("k", b"x"), timeout_s=5.0))
            while session._client is None or len(session._client._calls) < 2:  # the write, and after it a ping
                await asyncio.sleep(0)
        assert session._connection is not None
        session._connection.abort("test")
        async with asyncio.timeout(30):
            assert await write is True


async def test_request_to_stopping_server_fails_over(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        session = cluster.session(cluster.followers()[0], "a1")
        await session.barrier("default")
        server = cluster.servers[session.server_hello["name"]]
        may_end = asyncio.Event()

        async def long_goodbye() -> None:
            while not may_end.is_set():
                with contextlib.suppress(asyncio.CancelledError):
                    await may_end.wait()

        server.lifetime.tasks.start("long goodbye", long_goodbye())
        stopping = asyncio.create_task(cluster.stop(server.settings.node_name))
        await eventually(lambda: server.lifetime.tasks.stopped)
        try:
            assert await session.write(SetKey("k", b"x"), timeout_s=5.0) is True
            await session.barrier("default")
        finally:
            may_end.set()
            await stopping


async def test_writes_are_applied_once_despite_lost_messages(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        session = cluster.session(cluster.followers()[0], "a1")
        await session.barrier("default")
        stop = False

        counts = [0] * 32

        async def create(worker: int) -> None:
            while not stop:
                # Only a first application finds no such key: a second one would answer False.
                written = SetKey(f"k/{worker}/{counts[worker]}", b"x", cas=0)
                assert await session.write(written, timeout_s=30.0) is True
                counts[worker] += 1

        workers = [asyncio.create_task(create(i)) for i in range(len(counts))]
        for turn in range(12):
            await asyncio.sleep(0.25)
            if turn % 4 == 3:
                leader = await eventually(cluster.leader)
                await cluster.stop(leader.settings.node_name)
                await cluster.start(leader.settings.node_name)
            elif session._connection is not None:
                session._connection.abort("test")
        await eventually(lambda: min(counts) > 10 or any(worker.done() for worker in workers))
        stop = True
        await asyncio.gather(*workers)
        barrier = await session.barrier("default")
        answer = await session.read(KeyNames("k/"), min_index=barrier.index)
        assert len(answer.rows) == sum(counts)


async def test_a_cached_default_read_is_never_older_than_an_acknowledged_write(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        sessions = [cluster.session(cluster.followers()[0], f"a{i}") for i in range(3)]
        for session in sessions:
            await session.barrier("default")
        caches = [Results(session) for session in sessions]
        stop = False
        acknowledged = 0
        reads = 0

        async def write() -> None:
            nonlocal acknowledged
            while not stop:
                await sessions[0].write(SetKey("k", b"%d" % (acknowledged + 1)), timeout_s=30.0)
                acknowledged += 1
                await asyncio.sleep(0.002)

        async def read(cache: Results, mode: Any) -> None:
            nonlocal reads
            while not stop:
                expected = acknowledged
                try:
                    entry = await cache.fetch(GetKey("k"), mode=mode)
                except RostraError:
                    await asyncio.sleep(0.02)
                    continue
                assert int(entry.rows["k"][1]) >= expected if expected else True
                reads += 1
                await asyncio.sleep(0.001)

        tasks = [asyncio.create_task(write())]
        tasks += [asyncio.create_task(read(c, m)) for c in caches for m in ("default", "default", "consistent")]
        for turn in range(12):
            await asyncio.sleep(0.25)
            if turn % 4 == 3:
                leader = await eventually(cluster.leader)
                await cluster.stop(leader.settings.node_name)
                await cluster.start(leader.settings.node_name)
            elif (connection := sessions[turn % 3]._connection) is not None:
                connection.abort("test")
        await eventually(
            lambda: (reads > 50 and any(cache.hits for cache in caches)) or any(task.done() for task in tasks)
        )
        stop = True
        await asyncio.gather(*tasks)


async def test_queued_reads_without_leader_time_out_on_time(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(tmp_path) as cluster:
        session = cluster.session(cluster.followers()[0], "a1")
        await session.barrier("default")
        monkeypatch.setattr(server_link, "HOLD_S", 1.0)
        for server in cluster.servers.values():
            isolate(server)
        await eventually(lambda: all(server.node.leader_id is None for server in cluster.servers.values()))

        async def refused(after_s: float) -> float:
            await asyncio.sleep(after_s)
            began = time.monotonic()
            with pytest.raises(NoLeader):
                await session.barrier("default")
            return time.monotonic() - began

        took = await asyncio.gather(*(refused(0.1 * i) for i in range(60)))
        assert max(took) < 30  # one behind the other they would take 60 s and more


async def test_local_liveness_check_is_not_a_rejected_connection(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        told = io.StringIO()
        log.configure("debug", stream=told)
        try:
            _, writer = await asyncio.open_unix_connection(str(cluster.servers["s1"]._socket_path))
            writer.close()
            await eventually(lambda: "ended without a hello" in told.getvalue())
        finally:
            log.configure("info")
        assert "rejected a connection" not in told.getvalue()


async def test_a_server_with_another_key_than_expected_leaves_no_unseen_exception(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server = cluster.servers["s1"]
        unseen: list[object] = []
        asyncio.get_running_loop().set_exception_handler(lambda loop, about: unseen.append(about))
        with pytest.raises(Denied, match="a key that differs"):
            await dial(
                "127.0.0.1", server.rpc_port, server.host.identity.client_context(), hello("peer"), key_hash="0" * 64
            )
        gc.collect()
        await asyncio.sleep(0)
        assert unseen == []


async def test_wrong_datacenter_is_reported_before_replaced_server(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server = cluster.servers["s1"]
        present = ServerAddress(host="127.0.0.1", port=server.rpc_port, key_hash=server.host.identity.key_hash)

        async def addresses(has_failed: bool) -> list[ServerAddress]:
            return [ServerAddress(host=present.host, port=present.port, key_hash="0" * 64), present]

        session = cluster.session(server, "c1")
        session._addresses = addresses
        session._about = lambda: {"name": "c1", "role": "client", "address": "127.0.0.1", "datacenter": "dc2"}
        await eventually(lambda: "-datacenter has to be the same" in session.last_error)
        assert session.last_error.startswith(f"{present}: node c1 is in datacenter 'dc2'")


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can connect as another user")
async def test_the_local_socket_hangs_up_on_another_user_whatever_the_mode_of_its_file(tmp_path: Path) -> None:
    async def call(uid: int) -> int:
        """A process of that user, for the kernel tells whose it is."""
        caller = await asyncio.create_subprocess_exec(
            sys.executable, "-I", "-c", CALL_AS, str(path), str(uid), greeting
        )
        return await caller.wait()

    async with Cluster(tmp_path, 1) as cluster, asyncio.timeout(200):
        path = cluster.servers["s1"]._socket_path
        path.chmod(0o666)
        path.parent.chmod(0o711)
        said = hello("rpc", name="s1", role="client", address="127.0.0.1")
        greeting = (len(said).to_bytes(4, "big") + said).hex()
        assert await call(0) == ANSWERED
        assert await call(65534) == HUNG_UP
