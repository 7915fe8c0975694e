"""The cluster CA is exchanged while the cluster works, and who has only the former one is out."""

import asyncio
import time
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import pytest

from rostra.runtime.observability import conditions
from rostra.runtime.tls.identity import NodeIdentity
from rostra.runtime.tls.secret import parse_secrets
from rostra.server.raft.log import RaftLog
from rostra.server.state.key_value.kv import SetKey
from rostra.server.state.membership.cluster import CLUSTER_CA_KEY
from rostra.server.state.membership.cluster_ca import awaited, trust_of
from rostra.wire.errors import Conflict, Denied, NoLeader, RostraError
from tests.support.ca.cluster_ca import DAY_S, has_begun, is_done, issue_node_certificate
from tests.support.cluster.clients import Client, line
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


async def test_ca_rotation_is_transparent(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster, Client(cluster, "c1") as with_secret:
        await has_begun(cluster)
        await eventually(lambda: with_secret.identity.is_enrolled)
        server = await cluster.leading()
        tables = server.node.store.tables
        before = tables.cluster.rows[""].ca_cert_pem, str(server.node.store.secret(CLUSTER_CA_KEY))
        async with Client(cluster, "c2") as first:
            await eventually(lambda: first.identity.is_enrolled)
        async with Client(cluster, "c2", secrets=[]) as bare:
            await eventually(lambda: tables.members.rows["c2"].issuer != "")
            nodes = [
                *(server.host.identity for server in cluster.servers.values()),
                with_secret.identity,
                bare.identity,
            ]
            await bare.session.call("cluster-ca.rotate", {})
            with pytest.raises(Conflict, match="is being changed already"):
                await bare.session.call("cluster-ca.rotate", {})
            written = 0
            while not is_done(server):
                written += await bare.session.write(SetKey(f"k{written}", b""))
            assert written
            assert tables.cluster.rows[""].ca_cert_pem != before[0]
            assert await bare.session.call("cluster-ca.status", {}) | {"since_ms": 0, "ca": ""} == {
                "ca": "",
                "step": "",
                "since_ms": 0,
                "trusts_secret": True,
                "awaited": (),
                "more": 0,
            }
            await eventually(lambda: all(node.trusts(*trust_of(tables)) for node in nodes))
            # Who holds a CA's key can make what certificates it likes.
            thief = NodeIdentity.open(tmp_path / "thief", "c3", parse_secrets([cluster.secret]))
            thief.install_certificate(
                issue_node_certificate(server, thief, ca=before), before[0], trust_enrolment=False
            )
            thief.anchors_pem = trust_of(tables).ca_pem
            with pytest.raises((OSError, RostraError)):
                async with line(server, thief):
                    pass
            # By the secret's CA, every node vouches for the former one: that is no secret, and must not help.
            thief.install_certificate(issue_node_certificate(server, thief, ca=before), before[0])
            with pytest.raises(Denied, match="of a former cluster CA"):
                async with line(server, thief):
                    pass
            thief.install_certificate(issue_node_certificate(server, thief), trust_of(tables).ca_pem)
            async with line(server, thief):
                pass


@pytest.fixture
async def replaying(tmp_path, monkeypatch):
    """A restarted server that has loaded a snapshot from before a rotation, but not the Raft log after it."""
    async with Cluster(tmp_path, size=1) as cluster:
        await has_begun(cluster)
        stopped = await cluster.leading()
        tables = stopped.node.tables
        previous_ca = tables.cluster.rows[""].ca_cert_pem, str(stopped.node.store.secret(CLUSTER_CA_KEY))
        assert await stopped.node.raft._snapshots.take()
        await cluster.call("cluster-ca.rotate", {})
        await eventually(lambda: is_done(stopped) and stopped.host.identity.trusts(*trust_of(tables)))
        await cluster.stop("s1")
        may_replay = asyncio.Event()
        restore = RaftLog._restore

        async def restore_and_wait(raft):
            await restore(raft)
            await may_replay.wait()

        monkeypatch.setattr(RaftLog, "_restore", restore_and_wait)
        server = await cluster.start("s1")
        await eventually(lambda: trust_of(server.node.tables).ca_pem == previous_ca[0])
        node = NodeIdentity.open(tmp_path / "c1", "c1", parse_secrets([cluster.secret]))
        yield SimpleNamespace(server=server, stopped=stopped, previous_ca=previous_ca, node=node)
        may_replay.set()
        await cluster.leading()


async def test_replaying_server_does_not_return_to_the_previous_ca(replaying):
    await replaying.server.parts.own_certificate._certify()

    assert replaying.server.host.identity.trusts(*trust_of(replaying.stopped.node.tables))


async def test_replaying_server_refuses_only_the_previous_ca(replaying):
    node = replaying.node
    previous_ca = replaying.previous_ca
    node.install_certificate(issue_node_certificate(replaying.stopped, node, ca=previous_ca), previous_ca[0])
    with pytest.raises(Denied, match="of a former cluster CA"):
        async with line(replaying.server, node):
            pass

    node.install_certificate(
        issue_node_certificate(replaying.stopped, node), trust_of(replaying.stopped.node.tables).ca_pem
    )
    with suppress(NoLeader):  # unlike Denied, this does not make an agent discard its certificate
        async with line(replaying.server, node):
            pass


async def test_rotation_waits_for_absent_node_until_force_leave(tmp_path: Path) -> None:
    async with Cluster(tmp_path) as cluster:
        await has_begun(cluster)
        server = await cluster.leading()
        tables = server.node.store.tables
        async with Client(cluster, "c1") as client:
            await eventually(lambda: tables.members.rows["c1"].issuer != "")
            session = cluster.session(server)
        await session.call("cluster-ca.rotate", {})
        await eventually(lambda: [member.name for member in awaited(tables, tables.members.rows.values())] == ["c1"])
        await eventually(lambda: tables.members.rows["c1"].status == "failed", 20)
        await session.call("member.force-leave", {"name": "c1", "prune": False})
        await eventually(lambda: is_done(server))
        async with Client(cluster, "c1") as client:  # with `encrypt` it finds back by itself
            await eventually(lambda: client.identity.trusts(*trust_of(tables)))


async def test_recently_expired_certificate_can_be_renewed(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        await has_begun(cluster)
        server = await cluster.leading()
        async with Client(cluster, "c1") as client:
            await eventually(lambda: client.identity.is_enrolled)
            identity = client.identity
        anchors = trust_of(server.node.store.tables).ca_pem
        identity.install_certificate(
            issue_node_certificate(server, identity, ended_s_ago=29 * DAY_S), anchors, trust_enrolment=False
        )
        async with Client(cluster, "c1", secrets=[]) as late:
            await eventually(lambda: late.identity.renew_at > time.time())
        (tmp_path / "client-c1" / "tls" / "issued.pem").write_text(
            issue_node_certificate(server, identity, ended_s_ago=31 * DAY_S)
        )
        lapsed = Client(cluster, "c1", secrets=[])
        with pytest.raises(NoLeader):
            async with line(server, lapsed.identity):
                pass
        await lapsed.certificate._fall_back()
        assert any("join-token create -node=c1" in one.remedy for one in conditions.current())


async def test_the_secret_can_be_dropped_once_nobody_needs_it(tmp_path: Path) -> None:
    async with Cluster(tmp_path, size=1) as cluster:
        await has_begun(cluster)
        server = await cluster.leading()
        session = cluster.session(server)
        async with Client(cluster, "c1") as client:
            await eventually(lambda: server.node.store.tables.members.rows["c1"].issuer != "")
            await session.call("cluster-ca.trust-secret", {"trusts": False})
            await eventually(lambda: len(client.identity.anchor_hashes) == len(server.host.identity.anchor_hashes) == 1)
            other = NodeIdentity.open(tmp_path / "other", "c2", parse_secrets([cluster.secret]))
            with pytest.raises((OSError, RostraError)):
                async with line(server, other):
                    pass
            await session.call("cluster-ca.trust-secret", {"trusts": True})
            await eventually(lambda: len(server.host.identity.anchor_hashes) == 2)
            async with line(server, other):
                with pytest.raises(Conflict, match="1 nodes have no certificate"):
                    await session.call("cluster-ca.trust-secret", {"trusts": False})
