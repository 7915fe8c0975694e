"""The limits of what a node may do to the catalog with its key alone."""

import asyncio
from pathlib import Path
from unittest.mock import Mock

import pytest

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.registration.anti_entropy import AntiEntropy
from rostra.agent.registration.local import LocalAgent
from rostra.agent.registration.own_node import deregister, fail_check, read_table
from rostra.agent.registration.sync_plan import NodeIdentity
from rostra.agent.wiring.departure import Departure
from rostra.server.state.discovery.catalog import Register
from rostra.server.state.discovery.health_guard import SetGuard
from rostra.server.state.engine.rows import CheckRow, ServiceRow
from rostra.wire.errors import BadRequest, Conflict, Denied
from rostra.wire.feature_level import LEVEL
from tests.support.servers import Cluster
from tests.support.waiting import eventually


async def test_node_can_only_make_its_own_instances_worse(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("rostra.server.methods.own_node.PAGE_ROWS_MAX", 2)
    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        link = cluster.session(server)
        own = server.node.name
        tables = server.node.store.tables
        await eventually(lambda: server.node.level.in_force == LEVEL and (own, "consul") in tables.services.rows)
        for node, name in [("other", "db"), *((own, name) for name in "abcde")]:
            check = {"id": name, "name": "original", "service_id": name, "status": "passing"}
            service = {"id": name, "name": "web"}
            await link.write(Register(node, skip_node_update=True, service=service, checks=(check,)))

        async def report(check_id: str, service_id: str, status: str = "critical") -> bool:
            return await fail_check(link, CheckRow("other", check_id, "new", status, service_id=service_id))

        assert set(await read_table(link, "services", ServiceRow)) == {*"abcde", "consul"}
        assert not await report("db", "db")
        assert await deregister(link, "db")
        assert tables.checks.rows["other", "db"].status == "passing"
        assert (own, "db") not in tables.checks.rows

        assert await report("a", "a", "warning")
        assert await report("A", "A")
        assert not await report("a", "a", "warning")
        assert tables.checks.rows[own, "a"][2:4] == ("original", "critical")
        assert not await report("one more", "a")
        with pytest.raises(BadRequest, match="warning or critical"):
            await report("a", "a", "passing")
        for check_id, service_id in (("a", "b"), ("serfHealth", ""), ("_node_maintenance", "b"), ("x", "consul")):
            with pytest.raises(Denied):
                await report(check_id, service_id)
        for service_id in ("", "consul"):
            assert not await deregister(link, service_id)

        await link.write(SetGuard(50, window_ms=3_600_000))
        for name in "bcde":
            assert await report(name, name)
        assert (own, "e") in tables.held
        assert await report("_service_maintenance:e", "e")
        assert (own, "e") not in tables.held


@pytest.mark.slow
async def test_failed_check_reaches_the_catalog_during_a_slow_leave(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    is_refused = asyncio.Event()

    async def slow_leave(name: str, key_hash: str) -> None:
        await is_refused.wait()
        raise Conflict("the quorum needs this server")

    async with Cluster(tmp_path, size=1) as cluster:
        server = await cluster.leading()
        checks = server.node.store.tables.checks.rows
        await eventually(lambda: server.node.level.in_force == LEVEL and ("s1", "serfHealth") in checks)
        monkeypatch.setattr(server.parts.leader.health, "leave", slow_leave)
        departure = Departure(Mock(), Mock())
        link = departure.link = cluster.session(server)
        local = LocalAgent(node="s1")
        results = Results(link)
        identity = NodeIdentity("s1", server.node.node_id, "127.0.0.1", "dc1", {}, {})
        sync = AntiEntropy(local, link, results, identity, is_server=True)
        await local.start()
        await sync.start()
        try:
            await local.register_service({"Name": "web", "Check": {"TTL": "1h", "Status": "passing"}})
            assert not await sync.settled(within_s=60)
            leaving = asyncio.create_task(departure.leave(sync))
            await eventually(sync.writing.locked)

            await local.set_ttl_status("service:web", "critical", "down")

            await eventually(lambda: checks["s1", "service:web"].status == "critical")
            assert not leaving.done()
            is_refused.set()
            with pytest.raises(Conflict):
                await leaving
            await eventually(lambda: checks["s1", "service:web"].output == "down")
        finally:
            await sync.stop()
            await local.stop()
            await results.close()
