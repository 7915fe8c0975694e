"""Streams of imports between real servers in one process."""

from __future__ import annotations

from pathlib import Path

import pytest

from rostra.agent.cluster.cache import Results
from rostra.agent.cluster.wanted_imports import WantedImports
from rostra.runtime.tasks import Tasks
from rostra.server.federation.imports import importer, wants
from rostra.server.run import Server
from rostra.server.state.catalog import Deregister
from rostra.server.state.imported import (
    IMPORTED,
    UNKNOWN,
    ImportedGateways,
    ImportedInstances,
    ImportedServices,
    ImportStatuses,
)
from rostra.server.state.link import DeleteLink
from tests.support.imports import ask, register, register_proxy
from tests.support.sites import Sites
from tests.support.waiting import eventually


@pytest.fixture(autouse=True)
def _short_pauses(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(importer, "STALE_AFTER_S", 0.0)
    monkeypatch.setattr("rostra.server.federation.imports.exporter.START_EVERY_S", 0.0)
    monkeypatch.setattr("rostra.server.federation.imports.exporter.HEARTBEAT_S", 0.2)


def statuses(server: Server, query: ImportedInstances) -> list[str]:
    return [checks[0].status for _, _, checks in ask(server, query).values()]


def states(server: Server) -> dict[str, str]:
    return {row.service: row.state for row in ask(server, ImportedServices()).values()}


def stored(server: Server, site: str) -> int:
    return server._federation.imports._running[site].importer.rows_stored


async def test_datacenter_imports_what_its_agents_watch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Sites(tmp_path, {"dc1": 1, "dc2": 1}) as sites:
        here, there = await sites["dc1"].leading(), await sites["dc2"].leading()
        for name in ("web", "db"):
            await register_proxy(there, name)
        await register(there, "gateway", kind="mesh-gateway", tagged_addresses={"wan": {"address": "gw", "port": 443}})
        session, tasks = sites["dc1"].session(here), Tasks("agent")
        results, web = Results(session), ImportedInstances("dc2", "web", connect=True)
        tasks.supervise("wants", WantedImports(results).run)
        try:
            live = results.live(web)  # before the link exists
            results.live(ImportedInstances("dc2", "typo", connect=True))
            await sites.link("dc1", "dc2")
            await eventually(lambda: live.rows and states(here) == {"web": IMPORTED, "typo": UNKNOWN})
            await register_proxy(there, "web", status="critical")
            await eventually(lambda: [row[2][0][3] for row in live.rows.values()] == ["critical"])
        finally:
            await tasks.stop()
            await results.close()
        [(_, gateway, _)] = ask(here, ImportedGateways("dc2")).values()
        assert gateway.tagged_addresses == {"wan": {"address": "gw", "port": 443}}
        assert not ask(here, ImportedInstances("dc2", "db", connect=True))

        await register_proxy(there, "web", node="n2")
        await register_proxy(there, "web", node="n3")
        await eventually(lambda: len(ask(here, web)) == 3)
        sites.cut("dc1", "dc2")
        await eventually(lambda: ask(here, ImportStatuses())["dc2"].stale_since_ms)
        before = stored(here, "dc2")
        await there.node.own_write(Deregister("n3"))
        await register_proxy(there, "web")
        assert statuses(here, web) == ["critical", "passing", "passing"]
        sites.heal("dc1", "dc2")
        await eventually(lambda: ask(here, ImportStatuses())["dc2"].is_current)
        assert statuses(here, web) == ["passing", "passing"]
        assert stored(here, "dc2") == before + 2

        monkeypatch.setattr(wants, "SWEEP_EVERY_S", 0.0)
        monkeypatch.setattr(wants, "WANT_EXPIRES_S", 0.0)
        await eventually(lambda: not states(here) and not ask(here, web))
        await here.node.own_write(DeleteLink("dc2"))
        assert not ask(here, ImportedGateways("dc2"))
        await eventually(lambda: not here.node.tables.imported.rows)
