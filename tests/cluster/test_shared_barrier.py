"""`barrier_now` answers from the server's shared memory only when a barrier that is sent would say the same.

An agent is another process, so it may read the memory in the middle of a step of the server. These tests read it from
hooks in such steps. A record expires within 0.1 s, so they stop the lease clock while they examine one.
"""

import asyncio
import errno
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager, suppress
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.cluster.connection import shared_barrier
from rostra.agent.cluster.connection.server_link import ServerLink
from rostra.agent.cluster.interface import Barrier, Mode
from rostra.runtime.process import syscalls
from rostra.server.raft.elections import boottime_ns
from rostra.server.raft.log import RaftLog
from rostra.server.rpc import shared_barrier as publishing
from rostra.server.state.key_value.kv import SetKey
from rostra.server.wiring.server import Server
from rostra.wire.errors import Timeout
from rostra.wire.reads.barrier_record import HELLO_FIELD, SOCKET_NAME, BarrierRecord, read_record
from tests.support.acl_cluster import acl_cluster, manage
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@contextmanager
def clock_at(now_ns: int) -> Iterator[None]:
    """Stop the lease clock at `now_ns`. The block must not await, because the servers use the same clock."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(time, "clock_gettime_ns", lambda _clock: now_ns)
        yield


@asynccontextmanager
async def sharing(link: ServerLink, mode: Mode = "default") -> AsyncIterator[Barrier]:
    """Send barriers until one can be answered from memory. Yield that answer, with the lease clock stopped."""

    async def usable() -> tuple[int, Barrier] | None:
        await link.barrier(mode)
        with clock_at(now_ns := boottime_ns()):
            barrier = link.barrier_now(mode)
        return None if barrier is None else (now_ns, barrier)

    now_ns, barrier = await eventually(usable)
    with clock_at(now_ns):
        yield barrier


async def shared(link: ServerLink, mode: Mode = "default") -> Barrier:
    async with sharing(link, mode) as barrier:
        return barrier


def record_of(server: Server) -> BarrierRecord | None:
    return read_record(server.parts.shared_barrier._memory[:])


def grants_default(server: Server) -> bool:
    record = record_of(server)
    return record is not None and boottime_ns() < record.default_until_ns


def before(patch: pytest.MonkeyPatch, owner: object, method: str, look: Callable[..., None]) -> None:
    """Call `look` with the arguments of each call of a method, before the method runs."""
    original = getattr(owner, method)

    def looking(*arguments: Any) -> Any:
        look(*arguments)
        return original(*arguments)

    patch.setattr(owner, method, looking)


@pytest.mark.smoke
async def test_only_the_leaders_own_agent_gets_default_barriers_from_memory(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leading()
        follower = cluster.followers()[0]
        own = cluster.session(leader)
        beside_follower = cluster.session(follower)
        remote = cluster.session(leader, "client")
        assert own.barrier_now("default") is None, "it is not connected yet"

        async with sharing(own) as barrier:
            assert barrier == own.barrier_now("stale") == Barrier(leader.node.store.index, True, 0)
            assert own.barrier_now("consistent") is None

        async with sharing(beside_follower, "stale") as barrier:
            assert barrier.index == follower.node.store.index
            assert barrier.known_leader is True
            assert beside_follower.barrier_now("default") is None

        await eventually(lambda: remote.barrier("default"))
        assert remote.barrier_now("default") is None
        assert remote.barrier_now("stale") is None
        assert HELLO_FIELD not in remote.server_hello


async def test_a_stale_barrier_reports_the_time_since_the_last_contact(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        follower = cluster.followers()[0]
        link = cluster.session(follower)
        await eventually(lambda: link.barrier("stale"))
        await eventually(lambda: link._shared)
        await eventually(lambda: follower.node.raft.applied_all)

        with clock_at(now_ns := boottime_ns()):
            follower.parts.shared_barrier.publish()
            _, contact_ms = follower.node.contact()
        with clock_at(now_ns + 30_000_000):
            assert link._shared.now("stale", follower.node.store.index).last_contact_ms == contact_ms + 30


async def test_a_write_needs_a_barrier_that_reports_it(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        reader = cluster.session(server)
        writer = cluster.session(server)
        earlier = await shared(reader)

        await writer.write(SetKey("k", b""))

        await eventually(lambda: grants_default(server))
        assert reader.barrier_now("default") is None
        assert reader.barrier_now("stale") is None
        assert (await shared(reader)).index > earlier.index


async def test_a_token_needs_a_barrier_only_after_an_acl_change(tmp_path: Path) -> None:
    async with acl_cluster(tmp_path, agents=2) as (server, (reader, writer)):
        link = reader.agent.servers
        policy = await manage(writer, "PUT", "acl/policy", {"Name": "p", "Rules": 'operator = "read"'})
        token = await manage(writer, "PUT", "acl/token", {"Policies": [{"Name": "p"}]})
        for request, is_needed in (
            (("PUT", "kv/a", "x"), False),
            (("PUT", f"acl/policy/{policy['ID']}", {"Name": "p", "Rules": 'operator = "deny"'}), True),
            (("DELETE", f"acl/token/{token['AccessorID']}"), True),
        ):
            await shared(link)
            await manage(writer, *request)
            await manage(writer, "PUT", "kv/b", "x")
            record = await eventually(lambda: record_of(server))
            with clock_at(record.default_until_ns - 1):
                assert (link.barrier_now("default", only_permissions=True) is None) is is_needed


@pytest.mark.parametrize("size", [1, 3])
async def test_the_record_is_withdrawn_before_an_entry_is_applied(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    async with Cluster(tmp_path, size) as cluster:
        link = cluster.session(await cluster.leading())
        seen = []
        for server in cluster.servers.values():
            before(monkeypatch, server.node.store, "apply_all", lambda _, at=server: seen.append(record_of(at)))

        for _ in range(5):
            await shared(link)
            await link.write(SetKey("k", b""))

        assert len(seen) >= 5
        assert set(seen) == {None}


async def test_no_record_while_a_follower_is_ahead_of_the_leaders_state(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leading()
        follower = cluster.followers()[0]
        link = cluster.session(leader)
        await shared(link)

        with monkeypatch.context() as patch:
            patch.setattr(leader.node.raft._applying, "run", lambda: None)  # as while a snapshot copies the state
            write = asyncio.ensure_future(link.write(SetKey("k", b"")))
            await eventually(lambda: "k" in follower.node.tables.kv.rows)
            assert "k" not in leader.node.tables.kv.rows
            assert link.barrier_now("default") is None

        await write
        await shared(link)


async def test_the_lease_is_withdrawn_before_leadership_is_offered(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leading()
        granted = []

        def look(_peer: str, message: dict[str, Any]) -> None:
            if message["type"] == "timeout_now":
                granted.append(grants_default(leader))

        before(monkeypatch, leader.node.raft._links, "post", look)
        await shared(cluster.session(leader))

        while not granted:
            with suppress(Timeout):  # on a busy machine, the other server may be too slow
                await leader.node.raft.transfer()

        assert set(granted) == {False}


async def test_the_lease_is_withdrawn_when_the_leader_steps_down(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leading()
        link = cluster.session(leader)

        async with sharing(link):
            leader.node.raft._syncobj.step_down()

            assert link.barrier_now("default") is None


async def test_the_record_expires_with_the_lease(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        leader = await cluster.leading()
        link = cluster.session(leader)
        raft = leader.node.raft

        async with sharing(link):
            end_ns = raft.lease_end_ns()
            with clock_at(end_ns - 1):
                leader.parts.shared_barrier.publish()
                assert link.barrier_now("default") is not None
            with clock_at(end_ns):
                assert link.barrier_now("default") is None


async def test_the_record_of_a_paused_or_killed_process_expires(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        link = cluster.session(await cluster.leading())

        async with sharing(link):
            with clock_at(boottime_ns() + publishing._RECORD_NS):  # the server has not run since
                assert link.barrier_now("default") is None
                assert link.barrier_now("stale") is None


async def test_a_restarted_server_waits_until_the_previous_record_has_expired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(publishing, "_RECORD_NS", 300_000_000)  # longer than a start takes
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        started = []
        last = await eventually(lambda: record_of(server))  # a killed process would leave this behind
        await cluster.stop("s1")
        before(monkeypatch, RaftLog, "start", lambda _: started.append(boottime_ns()))

        await cluster.start("s1")

        await eventually(lambda: started)
        assert started[0] >= last.stale_until_ns


async def test_the_agent_follows_a_restarted_server(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        link = cluster.session(await cluster.leading())
        await shared(link)

        await cluster.stop("s1")
        assert link.barrier_now("default") is None
        assert link.barrier_now("stale") is None
        assert not list(tmp_path.rglob(SOCKET_NAME))
        await cluster.start("s1")
        server = await cluster.leading()

        assert (await shared(link)).index == server.node.store.index


async def test_the_record_follows_a_snapshot_from_the_leader(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        link = cluster.session(server)

        async with sharing(link, "stale"):
            loading = server.node.loader()
            for chunk in filter(None, server.node.capture()):
                loading.feed(chunk)
            swap = loading.finish()
            loading._loader.index += 1

            swap()

            assert link.barrier_now("stale", only_permissions=True) is None
            assert link.barrier_now("stale") is None


async def test_the_record_names_the_first_expiry_of_a_token(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        link = cluster.session(server)
        expiry_ms = server.node.wall_ms() + 3_600_000
        server.node.tables.ends.update([(expiry_ms + 1000, "later"), (expiry_ms, "first")])
        server.parts.shared_barrier.publish()

        async with sharing(link):
            with monkeypatch.context() as patch:
                patch.setattr(time, "time", lambda: (expiry_ms + 0.5) / 1000)
                assert link.barrier_now("default") is None
                assert link.barrier_now("stale") is None


async def test_the_record_is_renewed_between_slow_heartbeats(tmp_path: Path) -> None:
    cluster = Cluster(tmp_path, size=1)
    server = await cluster.start("s1", heartbeat_s=1.0, election_min_s=4.0, election_max_s=7.0)
    try:
        await eventually(lambda: grants_default(server))
        server.node.raft._role.on_read_state = lambda: None
        until_ns = boottime_ns() + 2 * publishing._RECORD_NS

        await eventually(lambda: (record := record_of(server)) and record.default_until_ns > until_ns)
    finally:
        await cluster.stop("s1")


def no_memory(*_: object) -> int:
    raise OSError(errno.ENOSYS, "Function not implemented")


@pytest.mark.parametrize("obstacle", ["no memfd", "no socket", "another process or clock"])
async def test_barriers_are_sent_if_the_memory_cannot_be_shared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, obstacle: str
) -> None:
    if obstacle == "no memfd":
        monkeypatch.setattr(syscalls, "memfd_create", no_memory)
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        if obstacle == "no socket":
            next(tmp_path.rglob(SOCKET_NAME)).unlink()
        elif obstacle == "another process or clock":
            monkeypatch.setattr(shared_barrier, "greeting", lambda record_id: b"another")
        link = cluster.session(server)
        warned = []
        monkeypatch.setattr(link._quiet, "warn", lambda event, **_: warned.append(event))

        assert (await eventually(lambda: link.barrier("default"))).known_leader

        if obstacle == "no memfd":
            assert HELLO_FIELD not in link.server_hello
        else:
            await eventually(lambda: warned)
        assert link._shared is None
