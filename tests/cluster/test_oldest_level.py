"""Nodes below the oldest supported feature level are refused in both directions, and the leader fails them."""

import math
from contextlib import asynccontextmanager

import pytest

from rostra.agent.cluster.membership.join import AgentInfo, JoinListener
from rostra.runtime.observability import conditions
from rostra.runtime.tls.identity import NodeIdentity
from rostra.server.leader import failed_sessions, failure_detector
from rostra.server.node import refused_nodes
from rostra.server.node.feature_gate import ClusterLevel
from rostra.server.node.server_pool import dial
from rostra.server.state.key_value.session import CreateSession, DestroySession
from rostra.server.state.membership.cluster import BindNode
from rostra.wire.errors import Denied
from rostra.wire.feature_level import LEVEL, OLDEST_LEVEL, UPGRADE_REMEDY
from rostra.wire.rpc import hello
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

OLD = {"level": OLDEST_LEVEL - 1, "version": "0.6.0"}
HELD = {"level": OLDEST_LEVEL - 1, "supported_level": OLDEST_LEVEL, "hold": (OLDEST_LEVEL - 1, "hold.hcl:1:1")}


def identity_of(cluster, name, directory=""):
    return NodeIdentity.open(cluster.directory / f"agent-{directory or name}", name, [cluster.secret])


@asynccontextmanager
async def member(cluster, name, version="0.7.0"):
    """A client that responds to probes, and is connected to no server."""
    identity = identity_of(cluster, name)
    listener = JoinListener(identity, lambda: AgentInfo(identity.node_id, name, "client", "dc1"), tuple, timeout_s=60)
    port = await listener.start("127.0.0.1", 0)
    try:
        node = (await cluster.leading()).node
        await node.own_write(
            BindNode(name, identity.key_hash, "client", "127.0.0.1", identity.node_id, serf_port=port, version=version)
        )
        await eventually(lambda: serf_health(cluster, name).status == "passing")
        yield identity
    finally:
        await listener.stop()


def serf_health(cluster, name):
    return cluster.servers["s1"].node.tables.checks.rows[name, "serfHealth"]


def condition():
    return next((one for one in conditions.current() if one.part == refused_nodes.PART), None)


async def refusal(server, identity, protocol="rpc", **about):
    greeting = hello(protocol, name=identity.node_name, address="127.0.0.1", **about)
    with pytest.raises(Denied) as refused:
        await dial("127.0.0.1", server.rpc_port, identity.client_context(), greeting, key_hash=None, timeout_s=60)
    return refused.value.message


@pytest.mark.smoke
async def test_client_that_a_follower_refuses_fails_until_it_is_upgraded(tmp_path, monkeypatch):
    monkeypatch.setattr(failed_sessions, "failure_timeout_s", lambda member: math.inf)
    async with Cluster(tmp_path, 2) as cluster, member(cluster, "c1") as identity:
        node = (await cluster.leading()).node
        await node.own_write(CreateSession("held", "c1"))
        message = await refusal(cluster.followers()[0], identity, **OLD)
        assert message.startswith("c1 runs 0.6.0, at feature level 10, but")
        assert message.endswith(UPGRADE_REMEDY)

        await eventually(lambda: serf_health(cluster, "c1").status == "critical")
        assert "held" in node.tables.sessions.rows, "a lock outlasts its node by the failure timeout"
        await node.own_write(DestroySession("held"))
        await eventually(lambda: serf_health(cluster, "c1").output == f"Agent refused: {message}")
        assert node.tables.members.rows["c1"].status == "failed"
        assert condition().is_critical
        assert "c1 runs 0.6.0" in condition().problem

        cluster.session(cluster.servers["s1"], "c1")
        await eventually(lambda: serf_health(cluster, "c1").status == "passing" and condition() is None)


async def test_only_a_nodes_own_key_can_fail_it(tmp_path):
    async with Cluster(tmp_path, 1) as cluster, member(cluster, "c1") as own, member(cluster, "c2") as other:
        server = cluster.servers["s1"]
        await refusal(server, identity_of(cluster, "c1", "impostor"), **OLD)
        await refusal(server, own, "knock", **OLD)
        greeting = hello("rpc", name="c1", **OLD)
        with pytest.raises(Denied, match="the certificate belongs to 'c2'"):
            await dial("127.0.0.1", server.rpc_port, other.client_context(), greeting, key_hash=None, timeout_s=60)

        await refusal(server, other, **OLD)
        await eventually(lambda: serf_health(cluster, "c2").output.startswith("Agent refused"))
        assert serf_health(cluster, "c1").status == "passing"


async def test_client_of_an_old_release_fails_even_if_it_never_connects(tmp_path, monkeypatch):
    monkeypatch.setattr(failure_detector, "GRACE_S", 0.0)
    monkeypatch.setattr(failure_detector, "RETRY_S", 0.0)
    async with Cluster(tmp_path, 1) as cluster, member(cluster, "old", "0.6.0"):
        await eventually(lambda: serf_health(cluster, "old").status == "critical", 30)


async def test_every_protocol_refuses_an_old_or_held_peer_and_admits_the_oldest_level(tmp_path):
    async with Cluster(tmp_path, 1) as cluster:
        server = cluster.servers["s1"]
        identity = identity_of(cluster, "n1")
        for protocol in ("rpc", "peer", "raft", "bootstrap", "join", "knock", "link-join"):
            assert "n1 runs 0.6.0" in await refusal(server, identity, protocol, **OLD)
            held = await refusal(server, identity, protocol, version="0.7.0", **HELD)
            assert "n1 runs 0.7.0 with max_feature_level = 10 (hold.hcl:1:1)" in held
        greeting = hello("rpc", name="n1", address="127.0.0.1", level=OLDEST_LEVEL, version="0.7.0")
        connection, _, _ = await dial(
            "127.0.0.1", server.rpc_port, identity.client_context(), greeting, key_hash=None, timeout_s=60
        )
        connection.close()


async def test_agent_refuses_a_server_that_is_held_too_low(tmp_path, monkeypatch):
    async with Cluster(tmp_path, 1) as cluster:
        monkeypatch.setattr(ClusterLevel, "hello_fields", lambda self: HELD)
        for name in ("", "c1"):
            link = cluster.session(cluster.servers["s1"], name)
            await eventually(lambda link=link: "s1 runs test with max_feature_level = 10" in link.last_error)
            assert not link.connected


@pytest.mark.parametrize("hold", [0, OLDEST_LEVEL])
async def test_new_cluster_is_not_refused(tmp_path, monkeypatch, hold):
    cluster = Cluster(tmp_path, 2)
    start = cluster.start
    monkeypatch.setattr(cluster, "start", lambda name: start(name, max_feature_level=hold))
    async with cluster:
        await eventually(lambda: {one.node.level.in_force for one in cluster.servers.values()} == {hold or LEVEL})
        assert condition() is None
