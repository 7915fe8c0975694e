"""While its Rostra agent does not run, the node of a host that is not attached stays as a migration has copied it."""

import pytest

from rostra.server.leader import node_health
from rostra.server.node.server_pool import dial
from rostra.server.state.discovery.catalog import SERF_HEALTH, Register
from rostra.server.state.key_value.session import CreateSession, DestroySession
from rostra.server.state.membership.failure import serf_health
from rostra.server.state.transfer.migration import (
    CUTTING_OVER,
    FINAL,
    WRITING_BEHIND,
    BeginMigration,
    NoteMigration,
    SetPhase,
)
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
        write = await begin_migration(leader)
        await write(NoteMigration, agents=("copied",))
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

        await write(NoteMigration, agents=())
        await eventually(lambda: not tables.members.get("copied"))


async def begin_migration(leader):
    """Return a function that writes a command of the migration's writer."""
    node = leader.node
    # Without usable credentials, the leader does not try to reach Consul.
    await node.own_write(BeginMigration((), (await leader.parts.seal_keys.sealer())("migration", "{}")))
    return lambda command, **fields: node.own_write(command(node.tables.migration.get("").writer, **fields))


async def test_failed_server_keeps_its_copied_health_and_loses_its_own_instance(tmp_path):
    async with Cluster(tmp_path, 3) as cluster:
        leader = await cluster.leading()
        tables = leader.node.tables
        name = cluster.followers()[0].node.name
        write = await begin_migration(leader)
        await write(NoteMigration, agents=(name,))
        await eventually(lambda: (name, "consul") in tables.services.rows)

        await cluster.stop(name)
        await eventually(lambda: (name, "consul") not in tables.services.rows, 30)

        assert tables.members.get(name).status == "failed"
        assert tables.checks.get((name, SERF_HEALTH)).status == "passing"
        await cluster.start(name)
        await eventually(lambda: (name, "consul") in tables.services.rows, 30)


async def test_failure_counts_for_own_sessions_and_once_the_migration_is_final(tmp_path):
    async with Cluster(tmp_path, 1) as cluster:
        leader = await cluster.leading()
        node = leader.node
        write = await begin_migration(leader)
        for phase in (CUTTING_OVER, WRITING_BEHIND):
            await write(SetPhase, name=phase)
        await write(NoteMigration, agents=("s1",))
        await eventually(lambda: node.tables.checks.get(("s1", SERF_HEALTH)))
        failed = node.tables.members.get("s1")._replace(status="failed")
        session_id = "5b0c7a3e-91d4-4f26-8a17-c3e6d2f09b45"

        await node.own_write(CreateSession(session_id, "s1"))
        assert not node_health.is_only_in_consul(node, failed)
        await node.own_write(DestroySession(session_id))
        assert node_health.is_only_in_consul(node, failed)
        await write(SetPhase, name=FINAL)
        assert not node_health.is_only_in_consul(node, failed)
