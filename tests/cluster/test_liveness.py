"""Failure detection with real servers and probing agents. The rules themselves have unit tests without a clock."""

import asyncio
import socket
import uuid
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.cluster.connection.known_servers import KnownServers
from rostra.agent.cluster.membership.join import AgentInfo, JoinListener, serve_indirect_probes
from rostra.agent.cluster.membership.token_join import join
from rostra.runtime.concurrency.tasks import Tasks
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.join_token import parse_join_token
from rostra.server.leader import duties, failure_detector, node_health, probing
from rostra.server.leader.failure_detector import Round
from rostra.server.rpc.arguments import Peer
from rostra.server.state.discovery.catalog import Deregister
from rostra.server.state.engine.rows import MemberRow
from rostra.server.state.key_value.session import CreateSession
from rostra.server.state.membership.cluster import BindNode
from rostra.server.wiring.server import Server
from rostra.wire.errors import Conflict, Denied, NoLeader, Timeout
from rostra.wire.feature_level import LEVEL
from rostra.wire.transport.frames import unpack
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


def status(server: Server, name: str) -> tuple[str, str]:
    """(of the member, of its serfHealth). Raises KeyError."""
    tables = server.node.store.tables
    return tables.members.rows[name].status, tables.checks.rows[name, "serfHealth"].status


def identity_of(cluster: Cluster, name: str) -> NodeIdentity:
    return NodeIdentity.open(cluster.directory / f"agent-{name}", name, [cluster.secret])


async def listening(cluster: Cluster, name: str) -> tuple[JoinListener, MemberRow]:
    """A member that answers probes, and has no session."""
    identity = identity_of(cluster, name)
    server = cluster.servers["s1"]
    listener = JoinListener(identity, lambda: AgentInfo(identity.node_id, name, "client", "dc1"), tuple, timeout_s=60)
    port = await listener.start("127.0.0.1", 0)
    bind = BindNode(name, identity.key_hash, "client", "127.0.0.1", identity.node_id, serf_port=port)
    await eventually(lambda: server.node.own_write(bind))
    return listener, await eventually(lambda: server.node.store.tables.members.rows[name])


async def never(*_: Any) -> bool:
    """The probe of a server that has no way to the node."""
    return False


async def is_vouched_for(server: Server, round_: Round) -> bool:
    alive = asyncio.Event()
    await server.parts.probing.carry_out(round_, alive.set, lambda: None)
    return alive.is_set()


@pytest.mark.smoke
async def test_indirect_probe_reaches_node_that_leader_cannot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(tmp_path, 2) as cluster, Tasks("test") as tasks:
        listener, member = await listening(cluster, "far")
        for server in cluster.servers.values():
            monkeypatch.setattr(server.parts.probing, "answers", never)
        follower = await eventually(lambda: cluster.leader() and cluster.followers()[0])
        session = cluster.session(follower)
        tasks.start("witness", serve_indirect_probes(session, identity_of(cluster, "near")))
        monkeypatch.setattr(failure_detector, "GRACE_S", 0.0)

        async def is_heard() -> bool:
            server = await cluster.leading()
            await server.node.own_write(BindNode(*(getattr(member, field) for field in BindNode.__match_args__)))
            await asyncio.sleep(duties.TICK_S)  # where it has failed before the witness came, it is alive again now
            return server.parts.leader.health._liveness.silence_s(member, server.node.clock()) < float("inf")

        try:
            await eventually(is_heard, 20)
        finally:
            await listener.stop()
        known = KnownServers(None)
        await eventually(lambda: known.fleet == 3 or known.learn(session))


@pytest.mark.smoke
async def test_prober_cannot_forge_proofs_or_order_probes(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster, Tasks("test") as tasks:
        server = cluster.servers["s1"]
        liar = cluster.session(cluster.servers["s1"])
        listener, member = await listening(cluster, "dead")
        await listener.stop()
        stale = listener._prover.prove(b"an earlier nonce")
        told = []

        async def lie() -> None:
            while True:
                with suppress(NoLeader, Timeout):  # on a busy machine it loses its session
                    async for order in liar.download("probe.orders", {}):
                        told.append(await liar.call("probe.proof", {"nonce": unpack(order)[3], "proof": stale}))

        tasks.start("lie", lie())
        answers = []

        async def has_lied() -> bool:
            answers.append(await is_vouched_for(server, Round(member, (server.node.node_id,))))
            return bool(told)

        await eventually(has_lied)
        assert not any(answers)
        with pytest.raises(Denied, match="only servers may request a probe"):
            await liar.call("probe.ask", {"name": "dead", "nonce": b"n" * 16})


@pytest.mark.smoke
async def test_open_port_of_stalled_agent_shows_host_is_up(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server = cluster.servers["s1"]
        told = list[str]()
        monkeypatch.setattr(server.parts.probing, "answers", never)

        async def probed(port: socket.socket) -> list[str]:
            member = MemberRow("slow", "i", "client", "127.0.0.1", "k", serf_port=port.getsockname()[1])
            await server.parts.probing.carry_out(
                Round(member, (), True), lambda: told.append("alive"), lambda: told.append("up")
            )
            return told

        with socket.socket() as port:
            port.bind(("127.0.0.1", 0))
            assert await probed(port) == []
            port.listen()  # and nobody accepts
            assert await eventually(lambda: probed(port)) == ["up"]


async def test_port_check_succeeds_although_the_leader_misses_its_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probing, "PROBE_S", 0.0)
    with socket.create_server(("127.0.0.1", 0)) as port:
        member = MemberRow("slow", "i", "client", "127.0.0.1", "k", serf_port=port.getsockname()[1])
        await eventually(lambda: probing.is_port_open(member))


async def test_leader_postpones_the_trials_of_many_silent_nodes_with_open_ports(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failure_detector, "GRACE_S", 0.0)
    async with Cluster(tmp_path, 1) as cluster:
        server = cluster.servers["s1"]
        names = [f"n{n}" for n in range(failure_detector.SEVERAL)]
        await eventually(lambda: status(server, "s1"))
        with socket.create_server(("127.0.0.1", 0), backlog=512) as port:  # and nobody accepts
            binds = (BindNode(name, name, "client", "127.0.0.1", serf_port=port.getsockname()[1]) for name in names)
            await asyncio.gather(*map(server.node.own_write, binds))
            await eventually(lambda: server.parts.leader.health._liveness.slow == len(names))
            assert {server.node.tables.members.rows[name].status for name in names} == {"alive"}


async def test_the_node_of_a_server_fails_with_its_agent_and_stays_a_voter(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("GRACE_S", "ROUND_S", "VERDICT_S", "RETRY_S"):
        monkeypatch.setattr(failure_detector, name, 0.0)
    async with Cluster(tmp_path, 2) as cluster:
        server = cluster.servers["s1"]
        await eventually(lambda: status(server, "s1") == status(server, "s2") == ("alive", "passing"))
        for name in cluster.servers:  # of the leader, and of a follower
            monkeypatch.setattr(cluster.servers[name].parts.probing, "answers", never)
            (tmp_path / name / "agent.lock").touch()
        await eventually(lambda: status(server, "s1") == status(server, "s2") == ("failed", "critical"))

        await eventually(
            lambda: any(one.metrics(one.node.tables)["counts"]["probe_rounds"] for one in cluster.servers.values())
        )

        async def is_refused() -> bool:
            leader = await cluster.leading()
            with pytest.raises(Conflict, match="its server process is running"):
                await leader.parts.leader.health.force_leave(leader.node.name, prune=False)
            return True

        await eventually(is_refused)
        for one in cluster.servers.values():
            cluster.session(one)
        await eventually(lambda: status(server, "s1") == status(server, "s2") == ("alive", "passing"))
        await eventually(lambda: cluster.suffrages() == {"s1": "voter", "s2": "voter"})


async def test_join_token_takes_over_name_of_dead_node_only(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failure_detector, "GRACE_S", 3600.0)  # nobody fails by waiting
    async with Cluster(tmp_path, 1) as cluster:
        server = cluster.servers["s1"]
        tables = server.node.store.tables
        await eventually(lambda: server.node.level.in_force == LEVEL and server.host.identity.is_enrolled)
        listener, former = await listening(cluster, "db")
        await eventually(lambda: status(server, "db") == ("alive", "passing"))
        await server.node.own_write(CreateSession(id=str(uuid.uuid4()), node="db"))

        async def joins(**token: Any) -> Any:
            made = await cluster.call("join-token.create", {"ttl_ms": 3_600_000, **token})
            return await eventually(lambda: join(parse_join_token(made["token"]), tmp_path / "rebuilt", "db"))

        async def knocks(**token: Any) -> str:
            """Return the refusal that `doctor` would get with such a join token, or ""."""
            made = await cluster.call("join-token.create", {"ttl_ms": 3_600_000, **token})
            peer = Peer("key", "127.0.0.1", name="db", node_id="id", join_token=made["id"])
            return await server.endpoint._refusal(peer)

        monkeypatch.setattr(server.parts.enrolment, "_probe", lambda member: server.parts.probing.answers(member, 60.0))
        try:
            with pytest.raises(Conflict, match=r"and that node responds at 127\.0\.0\.1"):
                await joins(node="db")
            assert "and that node responds at" in await knocks(node="db")
        finally:
            await listener.stop()
        monkeypatch.setattr(server.parts.enrolment, "_probe", never)
        with pytest.raises(Conflict, match="is considered alive"):
            await joins()
        assert "is considered alive" in await knocks()
        assert await knocks(node="db") == ""
        assert tables.sessions.rows
        await joins(node="db")
        rebuilt = tables.members.rows["db"]
        assert rebuilt.key_hash != former.key_hash
        assert not tables.sessions.rows
        await eventually(lambda: tables.nodes.rows["db"].id == rebuilt.node_id)
        await eventually(lambda: status(server, "db") == ("alive", "passing"))


async def test_members_in_all_slices_are_registered_and_repaired(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(failure_detector, "GRACE_S", 3600.0)
    for name, value in {"SLICE": 4, "COMPARED_SLICES": 2, "WRITES_PER_ROUND": 8}.items():
        monkeypatch.setattr(node_health, name, value)
    monkeypatch.setattr(duties, "TICK_S", 0.02)
    async with Cluster(tmp_path, 1) as cluster:
        server = cluster.servers["s1"]
        names = [f"n{n}" for n in range(39)]
        await eventually(lambda: status(server, "s1"))
        await asyncio.gather(*(server.node.own_write(BindNode(name, name, "client", "127.0.0.1")) for name in names))
        await eventually(lambda: all(status(server, name) == ("alive", "passing") for name in names))
        await asyncio.gather(*(server.node.own_write(Deregister(node=name)) for name in names))
        await eventually(lambda: all(status(server, name) == ("alive", "passing") for name in names))
