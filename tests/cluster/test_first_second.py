"""Once a server names a leader, a new cluster takes every write."""

import asyncio
from pathlib import Path

import pytest

from rostra.server.node.feature_gate import ClusterLevel
from rostra.server.state.mesh.config_entry import ChangeEntries
from rostra.wire.caller import Caller
from rostra.wire.codec import encode_value
from rostra.wire.feature_level import LEVEL, OLDEST_LEVEL
from tests.support.acl_cluster import MANAGEMENT_TOKEN
from tests.support.servers import Cluster
from tests.support.waiting import eventually

ENTRY = ChangeEntries(({"Kind": "service-defaults", "Name": "web", "Protocol": "http"},))


@pytest.mark.parametrize("size", [1, pytest.param(3, marks=pytest.mark.slow)])
async def test_leader_is_named_and_writes_are_released_once_the_cluster_is_prepared(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, size: int
) -> None:
    may_raise = asyncio.Event()
    raise_level = ClusterLevel.raise_it

    async def raise_late(level: ClusterLevel) -> None:
        await may_raise.wait()
        await raise_level(level)

    monkeypatch.setattr(ClusterLevel, "raise_it", raise_late)
    cluster = Cluster(tmp_path, size)
    try:
        for name in cluster.names:
            await cluster.start(name, acl_enabled=True, acl_default_allow=False, acl_management=MANAGEMENT_TOKEN)
        for server in cluster.servers.values():
            server.learn([f"127.0.0.1:{one.rpc_port}" for one in cluster.servers.values()])
        await eventually(lambda: all(one.node.store.cluster_id for one in cluster.servers.values()))
        server = min(cluster.servers.values(), key=lambda one: one.node.is_leader)
        node = server.node
        session = cluster.session(server)
        early = asyncio.ensure_future(node.write(("c", 1, 1), *encode_value(ENTRY), caller=Caller(MANAGEMENT_TOKEN)))
        assert await session.call("status.leader", {}) == ""
        assert node.tables.level <= OLDEST_LEVEL

        may_raise.set()
        async with asyncio.timeout(20):
            while not await session.call("status.leader", {}):
                pass
        assert node.tables.level == LEVEL
        assert node.tables.roots.rows
        assert node.can(Caller(MANAGEMENT_TOKEN)).acl_write()
        assert server.host.identity.is_enrolled
        assert await early
    finally:
        await cluster.__aexit__(None, None, None)
