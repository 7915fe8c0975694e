"""Nodes whose certificates expired longer ago than their peers accept."""

import time

import pytest

from rostra.runtime.observability import conditions
from rostra.server.ca import cluster_ca_rotation, mesh_ca, own_certificate
from rostra.server.ca.issue import ROOT_TTL_S, create_cluster_ca
from rostra.server.state.membership.cluster_ca import BeginClusterCa
from rostra.server.state.membership.join_token import SetJoinToken, UseJoinToken
from tests.support.ca.cluster_ca import DAY_S, has_begun, is_done, issue_node_certificate
from tests.support.cluster.faults import condition, store_chain
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture(autouse=True)
def no_conditions():
    conditions.reset()


async def stop_until_lapsed(cluster, name):
    server = cluster.servers[name]
    await cluster.stop(name)
    lapsed = issue_node_certificate(server, server.host.identity, ended_s_ago=35 * DAY_S)
    (cluster.directory / name / "tls" / "issued.pem").write_text(lapsed)


async def test_servers_renew_without_a_leader_or_a_secret(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await has_begun(cluster)
        for name in cluster.names:
            await stop_until_lapsed(cluster, name)
        for name in cluster.names:
            server = await cluster.start(name, secrets=())
            await eventually(lambda server=server: server.host.identity.expires_at > time.time())
        await cluster.leading()


async def test_server_that_was_removed_while_down_waits_for_an_operator(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await has_begun(cluster)
        leader = await cluster.leading()
        removed = cluster.followers()[0]
        name = removed.node.name
        node = leader.node
        invitation = {"ca_pem": leader.host.identity.cluster_cas[0], "expires_ms": node.wall_ms() + 60_000}
        await node.own_write(SetJoinToken("old", {**invitation, "role": "server"}))
        await node.own_write(UseJoinToken("old", name, removed.host.identity.key_hash))
        await stop_until_lapsed(cluster, name)
        await cluster.call("raft.remove-peer", {"name": name})
        await cluster.call("member.force-leave", {"name": name, "prune": True})

        await cluster.start(name, secrets=())

        await eventually(cluster.waiting, 30)
        rounds = leader.parts.autopilot.rounds
        await eventually(lambda: leader.parts.autopilot.rounds > rounds + 1)
        assert name not in [member.name for member in node.raft.members]


async def test_server_without_the_ca_says_how_to_rejoin(tmp_path):
    async with Cluster(tmp_path, size=1) as cluster:
        await has_begun(cluster)
        server = cluster.servers["s1"]
        lapsed = issue_node_certificate(server, server.host.identity, ended_s_ago=35 * DAY_S)
        del server.node.tables.cluster.rows[""]
        (tmp_path / "s1" / "tls" / "issued.pem").write_text(lapsed)
        server.host.identity._secrets = ()
        server.host.identity.reload()
        server.parts.own_certificate.trust_changed()

        found = await eventually(lambda: condition(own_certificate.PART))

        assert "expired at" in found.problem
        assert "rostra join-token create -role=server -node=s1" in found.remedy


async def test_expired_mesh_root_is_reported_instead_of_its_intermediate(tmp_path):
    async with Cluster(tmp_path, size=1) as cluster:
        await has_begun(cluster)
        age_s = ROOT_TTL_S + DAY_S
        await store_chain(await cluster.leading(), root_ahead_s=-age_s, ahead_s=-age_s)

        found = await eventually(lambda: condition(mesh_ca.PART))

        assert found.problem.startswith("the root expired at")
        assert found.remedy == "rostra connect ca rotate"


async def test_expired_cluster_ca_is_reported_and_can_be_rotated(tmp_path):
    async with Cluster(tmp_path, size=1) as cluster:
        await has_begun(cluster)
        server = await cluster.leading()
        created_ms = server.node.wall_ms() - (ROOT_TTL_S + 400 * DAY_S) * 1000
        await server.node.own_write(BeginClusterCa(*create_cluster_ca(created_ms)))

        found = await eventually(lambda: condition(cluster_ca_rotation.PART))

        assert "expired at" in found.problem
        assert server.host.identity.expires_at > time.time()
        await cluster.call("cluster-ca.rotate", {})
        await eventually(lambda: is_done(server) and not condition(cluster_ca_rotation.PART))
