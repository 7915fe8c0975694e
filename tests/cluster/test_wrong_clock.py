"""Servers with wrong wall clocks, and the certificates that such a clock leaves behind."""

import shutil
import time

import pytest
from cryptography import x509

from rostra.acl.identity import ServiceIdentity
from rostra.runtime.observability import conditions
from rostra.runtime.tls.csr import create_csr
from rostra.runtime.tls.identity import is_of_newer_ca
from rostra.runtime.tls.validity import validity_of
from rostra.server.ca import issue, mesh_ca, rotation
from rostra.server.leader import token_expiry
from rostra.server.leader.history_pruning import HistoryPruning
from rostra.server.members import clock_monitor
from rostra.server.state.access.acl import SetToken
from rostra.server.state.history.commands import EnableHistory
from rostra.server.state.history.versions import KV
from rostra.server.state.key_value.kv import SetKey
from rostra.server.state.membership.cluster_ca import BeginClusterCa, trust_of
from rostra.server.state.mesh.authority import authority_of
from rostra.wire.caller import Caller
from rostra.wire.errors import Denied, RostraError
from rostra.wire.methods.ca import CA_ROTATE
from tests.support.acl_cluster import AclCluster
from tests.support.cluster.clients import Client
from tests.support.cluster.faults import condition, store_chain
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow

JUMP_S = 200 * 86_400


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    monkeypatch.setattr(mesh_ca, "LOOK_S", 0.05)
    monkeypatch.setattr(clock_monitor, "POLL_S", 0.05)
    monkeypatch.setattr(clock_monitor, "TRANSFER_AFTER_S", 0.5)
    monkeypatch.setattr(token_expiry, "SEARCH_S", 0.0)
    conditions.reset()


def set_clock(server, ahead_s):
    server.node.trusted_clock.host_time = lambda: time.time() + ahead_s


async def write_expiring_data(node):
    await eventually(lambda: node.tables.accessors and node.tables.has_history)
    await eventually(lambda: not node.trusted_clock.awaits_comparison)
    await node.own_write(SetToken("daily", {}, secret="daily", ttl_ms=86_400_000))
    await node.own_write(EnableHistory("app/"))
    await node.own_write(SetKey("app/key", b"1"))
    await node.own_write(SetKey("app/key", b"2"))


async def assert_nothing_is_deleted(node):
    await token_expiry.TokenExpiry(node).run_once()
    await HistoryPruning(node).run_once()
    assert "daily" in node.tables.tokens.rows
    assert node.tables.versions[KV].by_age


async def sign(cluster, at=""):
    trust_domain = authority_of(cluster.leader().node.tables).active.trust_domain
    _, csr_pem = create_csr(ServiceIdentity(trust_domain, "dc1", "web").uri)
    return (await cluster.call("connect.sign", {"service": "web", "csr_pem": csr_pem}, at=at))["cert_pem"]


async def test_leader_with_a_wrong_clock_changes_nothing_and_steps_down(tmp_path):
    async with AclCluster(tmp_path) as cluster:
        server = await cluster.leading()
        node = server.node
        await write_expiring_data(node)
        root = authority_of(node.tables).active
        set_clock(server, JUMP_S)
        await node.own_write(SetToken("new", {}, secret="new", ttl_ms=60_000))
        await assert_nothing_is_deleted(node)
        await eventually(lambda: cluster.leader() not in (None, server))
        assert node.tables.tokens.rows["new"].created_ms / 1000 < time.time() + 60
        assert node.can(Caller("daily"))
        assert authority_of(node.tables).active == root


@pytest.mark.smoke
async def test_single_server_refuses_an_expired_token_but_delays_deletions(tmp_path):
    async with AclCluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        node = server.node
        await write_expiring_data(node)
        set_clock(server, JUMP_S)
        await assert_nothing_is_deleted(node)
        with pytest.raises(Denied, match="expired"):
            node.can(Caller("daily"))
        assert "jumped 200 days forward" in (await eventually(lambda: condition("clock"))).problem
        await node.own_write(SetToken("brief", {}, secret="brief", ttl_ms=200))
        set_clock(server, 0)
        assert node.can(Caller("daily"))
        await eventually(lambda: "brief" not in node.tables.tokens.rows)


async def test_single_server_that_starts_with_a_wrong_clock_delays_deletions(tmp_path):
    async with AclCluster(tmp_path, size=1) as cluster:
        await cluster.stop("s1")
        (tmp_path / "s1/server/last-time").write_text(f"{int(time.time() - JUMP_S) * 1000}\n")
        server = await cluster.start("s1")
        assert server.node.trusted_clock.read().earliest_ms / 1000 < time.time() - JUMP_S / 2


async def test_follower_with_a_wrong_clock_signs_valid_leaves(tmp_path):
    async with Cluster(tmp_path) as cluster:
        await eventually(lambda: cluster.leader().node.tables.roots.rows)
        follower = cluster.followers()[0]
        await eventually(lambda: not follower.node.trusted_clock.awaits_comparison)
        set_clock(follower, JUMP_S)
        assert validity_of(await sign(cluster, follower.node.name)).problem(time.time()) == ""


@pytest.mark.parametrize("root_ahead_s", [0, JUMP_S])
async def test_chain_from_the_future_is_reported_and_replaced(tmp_path, root_ahead_s):
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        server.parts.mesh_ca._repair_at = float("inf")
        stored = await store_chain(server, root_ahead_s=root_ahead_s, ahead_s=JUMP_S)
        with pytest.raises(RostraError, match="is not valid until"):
            await sign(cluster)
        assert (await eventually(lambda: condition("mesh CA"))).is_critical
        server.parts.mesh_ca._repair_at = 0.0
        await eventually(lambda: not condition("mesh CA"))
        assert validity_of(await sign(cluster)).problem(time.time()) == ""
        # Had the clock been wrong instead, the new chain would be as good as the stored one.
        repaired = authority_of(server.node.tables).active
        assert [one.ends_ms for one in rotation.lives(repaired)] == [one.ends_ms for one in rotation.lives(stored)]
        chain = x509.load_pem_x509_certificates((stored.intermediates_pem[0] + repaired.cert_pem).encode())
        chain[0].verify_directly_issued_by(chain[1])


async def test_cluster_ca_from_the_future_is_replaced(tmp_path):
    async with Cluster(tmp_path, size=1) as cluster, Client(cluster, "c1") as client:
        node = (await cluster.leading()).node
        await eventually(lambda: client.identity.is_enrolled and node.tables.roots.rows)
        cert_pem, key_pem = issue.create_cluster_ca(node.wall_ms() + JUMP_S * 1000)
        await node.own_write(BeginClusterCa(cert_pem, key_pem))
        await eventually(lambda: len(anchors := trust_of(node.tables).anchors) == 1 and cert_pem not in anchors)
        await eventually(lambda: client.identity.trusts(*trust_of(node.tables)))
        assert validity_of(trust_of(node.tables).ca_pem).problem(time.time()) == ""
        assert not is_of_newer_ca(client.identity.key_path.parents[1], cert_pem)


async def test_node_certificate_from_the_future_is_replaced(tmp_path):
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        set_clock(server, JUMP_S)
        async with Client(cluster, "c1") as client:
            await eventually(lambda: condition("node certificate"))
            set_clock(server, 0)
            client.certificate.kick()
            await eventually(lambda: client.identity.valid_from < time.time())


@pytest.mark.parametrize("problem", ["unseals", "does not match"])
async def test_unusable_signing_key_is_reported_with_a_remedy_that_works(tmp_path, problem):
    async with Cluster(tmp_path, size=1) as cluster:
        await store_chain(await cluster.leading(), has_wrong_key=problem != "unseals")
        if problem == "unseals":
            await cluster.stop("s1")
            shutil.rmtree(tmp_path / "s1/seal-keys")
            await cluster.start("s1")
        found = await eventually(lambda: condition("mesh CA"))
        assert problem in found.problem
        assert "rostra connect ca rotate" in found.remedy
        await cluster.call(CA_ROTATE, {"step": "begin", "force": ["s1"]})  # this server has no agent to wait for
        await eventually(lambda: not condition("mesh CA"))
