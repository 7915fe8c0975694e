"""Between `rostra init -join` and the start of its agent, a host's node stays as a migration has copied it."""

import pytest

from rostra.server.leader import node_health
from rostra.server.node.server_pool import dial
from rostra.server.state.discovery.catalog import SERF_HEALTH, Register
from rostra.server.state.membership.failure import serf_health
from rostra.server.state.transfer.migration import BeginMigration, NoteMigration
from rostra.wire.rpc import hello
from tests.support.cluster.enrolment import identity_of
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


async def enrol(cluster, name):
    identity = identity_of(cluster, name, name)
    greeting = hello("rpc", name=name, node_id=identity.node_id, address="127.0.0.1", serf_port=1)
    port = cluster.servers["s1"].rpc_port
    connection, _, _ = await dial("127.0.0.1", port, identity.client_context(), greeting, key_hash=None, timeout_s=30)
    connection.abort("gone")


async def test_name_without_an_agent_neither_fails_nor_removes_its_copied_node(tmp_path, monkeypatch):
    monkeypatch.setattr(node_health, "UNUSED_S", 0.2)
    async with Cluster(tmp_path, 1) as cluster:
        leader = await cluster.leading()
        node = leader.node
        tables = node.tables
        await eventually(lambda: node.level.in_force >= BeginMigration.since)
        # Without usable credentials, the leader does not try to reach Consul.
        await node.own_write(BeginMigration((), (await leader.parts.seal_keys.sealer())("migration", "{}")))
        await node.own_write(NoteMigration(tables.migration.get("").writer, agents=("copied",)))
        for name in ("copied", "other"):
            service = {"id": "web", "name": "web"}
            await node.own_write(Register(name, "127.0.0.1", service=service, checks=(serf_health(True),)))
        check = tables.checks.get(("copied", SERF_HEALTH))

        for name in ("copied", "other"):
            await enrol(cluster, name)
        await eventually(lambda: tables.members.get("copied").status == "failed" and not tables.members.get("other"))

        assert tables.checks.get(("copied", SERF_HEALTH)) == check
        assert ("copied", "web") in tables.services.rows
        assert ("other", "web") not in tables.services.rows

        await node.own_write(NoteMigration(tables.migration.get("").writer, agents=()))
        await eventually(lambda: not tables.members.get("copied"))
