"""Anybody who knows `encrypt` may enrol, but cannot take over a live node's name or grow a list without limit."""

import contextlib
import json
import time
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from rostra.agent.cluster.membership.token_join import join
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.join_token import parse_join_token
from rostra.server.leader import failure_detector, node_health
from rostra.server.members import enrolment
from rostra.server.members.enrolment import BURST, EnrolmentLimiter
from rostra.server.node.server_pool import dial
from rostra.server.wiring.server import Server
from rostra.wire.errors import Conflict, Denied, NoLeader, RostraError
from rostra.wire.feature_level import LEVEL
from rostra.wire.rpc import RpcClient, hello
from tests.support.cluster.enrolment import identity_of, pinging, row
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


async def enter(server: Server, identity: NodeIdentity) -> RpcClient:
    """Connect as a node that responds to no probe. Raises the server's refusal."""
    said = {"name": identity.node_name, "node_id": identity.node_id, "address": "127.0.0.1", "serf_port": 1}
    connection, _, _ = await dial(
        "127.0.0.1", server.rpc_port, identity.client_context(), hello("rpc", **said), key_hash=None, timeout_s=30.0
    )
    caller = RpcClient(connection)
    connection.on_frame = caller.on_frame
    connection.on_lost = caller.on_lost
    return caller


async def comes_in(server: Server, identity: NodeIdentity) -> None:
    """Retry until the node is admitted: a refusal is cached for a second."""

    async def is_in() -> bool:
        with contextlib.suppress(Conflict):
            return (await enter(server, identity)).open
        return False

    await eventually(is_in, 20)


async def fails(cluster: Cluster, name: str) -> None:
    """Wait until the node, silent and unresponsive to probes, is marked failed on every server."""

    def is_silent() -> bool:
        server = cluster.leader()
        assert server is not None
        return server.parts.leader.health._liveness.silence_s(
            row(server, name), server.node.clock()
        ) > failure_detector.BACK_S and not any(
            name in dict(c.endpoint.agents.heard()) for c in cluster.servers.values()
        )

    def has_failed(server: Server) -> bool:
        check = server.node.tables.checks.get((name, "serfHealth"))  # the catalog follows in a later log entry
        return row(server, name).status == "failed" and (check is None or check.status != "passing")

    await eventually(is_silent, 20)
    await eventually(lambda: all(map(has_failed, cluster.servers.values())), 20)


@pytest.fixture(autouse=True)
def impatient(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(failure_detector, "GRACE_S", 0.0)
    monkeypatch.setattr(failure_detector, "ROUND_S", 0.0)
    monkeypatch.setattr(failure_detector, "VERDICT_S", 0.0)
    monkeypatch.setattr(failure_detector, "RETRY_S", 0.0)


async def leader_and_others(cluster: Cluster) -> tuple[Server, list[Server]]:
    found = await cluster.leading()
    return found, cluster.followers()


async def test_failed_nodes_name_stays_taken_while_it_is_connected(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        first, (second, third) = await leader_and_others(cluster)
        victim = identity_of(cluster, "c2", "victim")
        thief = identity_of(cluster, "c2", "thief")
        session = await enter(second, victim)  # and it says nothing more: its loop stands still
        await fails(cluster, "c2")
        for server in (first, second, third):
            name = second.settings.node_name
            with pytest.raises(Conflict, match=f"and that node has a connection to server {name}: choose another"):
                await enter(server, thief)
        assert session.open
        assert row(first, "c2").key_hash == victim.key_hash
        async with pinging(session):
            await eventually(lambda: row(first, "c2").status == "alive")


async def test_name_takeover_ends_the_old_keys_connection_and_writes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    async with Cluster(tmp_path) as cluster:
        first, (second, _) = await leader_and_others(cluster)
        victim = identity_of(cluster, "c2", "victim")
        thief = identity_of(cluster, "c2", "thief")
        session = await enter(second, victim)
        await fails(cluster, "c2")

        async def nobody(_member: Any) -> str:
            return ""

        monkeypatch.setattr(first.parts.enrolment, "sign_of_life", nobody)  # the server that has it could not be asked
        stolen = await enter(first, thief)
        await eventually(lambda: not session.open)
        with pytest.raises(RostraError):
            await session.call("write", ("c", 1, 1), "kv.set", {"key": "k", "value": b"x"}, "")
        assert dict(second.endpoint.agents.heard()).get("c2") is None
        async with pinging(stolen):
            for server in (first, second):
                with pytest.raises(Conflict, match=r"'c2' went to another node key .* run `rostra force-leave c2`"):
                    await enter(server, victim)
        said = [json.loads(line) if line.startswith("{") else line for line in capsys.readouterr().err.splitlines()]
        audit = next(str(line) for line in said if "node name reassigned to another key" in str(line))
        assert victim.key_hash in audit
        assert thief.key_hash in audit
        assert "127.0.0.1" in audit
        assert any(
            "closed the connection of a node whose name now belongs to another key" in str(line) for line in said
        )

        stolen._connection.abort("the thief is gone")
        await fails(cluster, "c2")
        await eventually(lambda: not first.endpoint.agents.holds("c2", thief.key_hash))
        await comes_in(second, victim)
        await eventually(lambda: row(second, "c2").key_hash == victim.key_hash)


@pytest.mark.smoke
async def test_join_token_for_the_name_overrides_a_silent_connection(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 2) as cluster:
        servers = cluster.servers.values()
        await eventually(lambda: all(c.node.level.in_force == LEVEL and c.host.identity.is_enrolled for c in servers))
        former = identity_of(cluster, "c2", "former")
        sessions = [await eventually(partial(enter, server, former)) for server in servers]  # then it lost power
        await fails(cluster, "c2")
        made = await cluster.call("join-token.create", {"ttl_ms": 3_600_000, "node": "c2"})
        await eventually(lambda: not any(c.endpoint.agents.holds("c2", former.key_hash, 2.0) for c in servers))
        await eventually(lambda: join(parse_join_token(made["token"]), tmp_path / "rebuilt", "c2"))
        await eventually(lambda: all(row(server, "c2").key_hash != former.key_hash for server in servers))
        await eventually(lambda: not any(session.open for session in sessions))


@pytest.mark.smoke
async def test_heartbeat_with_another_key_is_ignored(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server = cluster.servers["s1"]
        await enter(server, identity_of(cluster, "c2", "c2"))
        await eventually(lambda: row(server, "c2") is not None)
        server.parts.leader.health._liveness.heard_at.clear()
        server.parts.leader.health.heard([("c2", "f" * 64), ("nobody", "")])
        assert server.parts.leader.health._liveness.heard_at == {}
        server.parts.leader.health.heard([("c2", row(server, "c2").key_hash)])
        server.parts.leader.health.heard([("c2", "")])  # as for an agent on a server's host
        assert list(server.parts.leader.health._liveness.heard_at) == [("c2", row(server, "c2").key_hash)]


async def test_follower_reports_have_keys_and_are_validated(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        first, (second, _) = await leader_and_others(cluster)
        caller = await eventually(lambda: second.parts.peers.client(first.host.identity.node_id))
        for args in ({"names": ("c2",), "keys": ()}, {"names": ("c2",), "keys": 7}, {"names": (7,), "keys": ([],)}):
            with contextlib.suppress(RostraError):
                await caller.call("act", "heard", args)
        session = await enter(second, identity_of(cluster, "c3", "c3"))
        async with pinging(session):
            await eventually(lambda: row(first, "c3") is not None)
            key = "c3", row(first, "c3").key_hash
            first.parts.leader.health._liveness.heard_at.pop(key, None)
            await eventually(lambda: key in first.parts.leader.health._liveness.heard_at)


# -- how many ---------------------------------------------------------------------------------------------------------


def test_enrolment_is_rate_limited_by_address_after_a_burst() -> None:
    pace = EnrolmentLimiter()
    assert [pace.allow("10.0.0.1", 0.0) for _ in range(BURST + 1)] == [True] * BURST + [False]
    assert pace.allow("10.0.0.2", 0.0)
    assert [pace.allow("10.0.0.1", 1.0) for _ in range(2)] == [True, False]
    assert not pace.allow("10.0.0.1", 1.9)
    assert [pace.allow("10.0.0.1", 10_000.0) for _ in range(BURST + 1)] == [True] * BURST + [False]


def test_ipv6_network_is_one_source_and_sources_are_limited() -> None:
    pace = EnrolmentLimiter()
    assert sum(pace.allow(f"2001:db8::{n:x}", 0.0) for n in range(2 * BURST)) == BURST
    assert pace.allow("2001:db8:0:1::1", 0.0)
    for n in range(2 * enrolment.SOURCES_MAX):
        pace.allow(f"10.{n >> 16}.{n >> 8 & 255}.{n & 255}", 1.0)
    assert len(pace._buckets) <= enrolment.SOURCES_MAX


async def test_abandoned_names_are_limited_and_expire(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(enrolment, "BURST", 6)
    monkeypatch.setattr(enrolment, "EACH_SECOND", 0.001)
    monkeypatch.setattr(node_health, "UNUSED_S", 0.2)
    async with Cluster(tmp_path, 1) as cluster:
        server = cluster.servers["s1"]
        for n in range(6):
            (await enter(server, identity_of(cluster, f"x{n}", f"x{n}")))._connection.abort("gone")
        with pytest.raises(Conflict, match=r"6 new node names have come from 127\.0\.0\.1 .* tries again by itself"):
            await enter(server, identity_of(cluster, "x6", "x6"))
        assert row(server, "x6") is None
        await eventually(lambda: not [n for n in server.node.store.tables.members.rows if n.startswith("x")], 5)
        assert not [n for n in server.node.store.tables.nodes.rows if n.startswith("x")]
        assert row(server, "s1").status == "alive"


async def test_refusal_for_too_many_unused_names_gives_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(enrolment, "UNUSED_MAX", 2)
    async with Cluster(tmp_path, 1) as cluster:
        server = cluster.servers["s1"]
        sessions = [await enter(server, identity_of(cluster, f"x{n}", f"x{n}")) for n in range(2)]
        with pytest.raises(Conflict, match=r"2 node names are enrolled but unused \(limit 2\): .*force-leave"):
            await enter(server, identity_of(cluster, "c1", "c1"))
        assert all(s.open for s in sessions)
        anchors = list(server.host.identity.anchor_hashes)
        await sessions[0].call("act", "node.report", {"anchors": anchors}, "")  # what every agent does at once
        await comes_in(server, identity_of(cluster, "c1", "c1"))
        # A node that already has a name is admitted, however many are unused.
        assert (await enter(server, identity_of(cluster, "x1", "x1"))).open


@pytest.mark.long
async def test_thousand_enrolments_from_one_address_keep_only_the_burst(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server = cluster.servers["s1"]
        refused = 0
        began = time.monotonic()
        for n in range(1000):
            try:
                (await enter(server, identity_of(cluster, f"x{n}", f"x{n}")))._connection.abort("gone")
            except Conflict, Denied, NoLeader:
                refused += 1
        allowed = BURST + time.monotonic() - began + 1
        assert 1000 - refused <= allowed
        assert len(server.node.store.tables.members.rows) <= allowed + 1
