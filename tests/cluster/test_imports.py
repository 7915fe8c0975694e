"""Streams of imports between real servers in one process."""

import time
from functools import partial
from pathlib import Path

import pytest

from rostra.agent.cluster.caching.cache import Results
from rostra.agent.cluster.sites.wanted_imports import WantedImports
from rostra.mesh.chain import Options, compile_chain
from rostra.runtime.concurrency.tasks import Tasks
from rostra.server.federation.imports import importer, parts
from rostra.server.federation.imports.protocol import VERB, Quota
from rostra.server.state.discovery.catalog import Deregister
from rostra.server.state.discovery.health import ServiceInstances
from rostra.server.state.federation.exports import ExportedPeers
from rostra.server.state.federation.imported import (
    IMPORTED,
    NOT_EXPORTED,
    OVER_QUOTA,
    UNKNOWN,
    ImportedChain,
    ImportedGateways,
    ImportedInstances,
    ImportedServices,
    ImportStatuses,
)
from rostra.server.state.federation.link import DeleteLink, SetLink
from rostra.server.wiring.server import Server
from rostra.wire.caller import Caller
from rostra.wire.errors import BadRequest, Conflict, Denied
from rostra.wire.methods.imports import IMPORTS_WANT
from rostra.wire.transport.frames import pack
from tests.support.authorizers import Only
from tests.support.imports import ask, export, peer, register, register_proxy, write_entries
from tests.support.sites import Sites, connections
from tests.support.waiting import eventually

pytestmark = pytest.mark.slow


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
    return server.parts.federation.imports._running[site].importer.rows_stored


@pytest.mark.smoke
async def test_datacenter_imports_what_its_agents_watch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Sites(tmp_path, {"dc1": 1, "dc2": 1}) as sites:
        here = await sites["dc1"].leading()
        there = await sites["dc2"].leading()
        for name in ("web", "db"):
            await register_proxy(there, name)
        await register(there, "gateway", kind="mesh-gateway", tagged_addresses={"wan": {"address": "gw", "port": 443}})
        session = sites["dc1"].session(here)
        tasks = Tasks("agent")
        results = Results(session)
        web = ImportedInstances("dc2", "web", connect=True)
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

        monkeypatch.setattr(parts, "SWEEP_EVERY_S", 0.0)
        monkeypatch.setattr(parts, "WANT_EXPIRES_S", 0.0)
        await eventually(lambda: not states(here) and not ask(here, web))
        await here.node.own_write(DeleteLink("dc2"))
        assert not ask(here, ImportedGateways("dc2"))
        await eventually(lambda: not here.node.tables.imported.rows)


@pytest.mark.smoke
async def test_peer_gets_only_what_is_exported(tmp_path: Path) -> None:
    async with Sites(tmp_path, {"dc1": 1, "dc2": 1}) as sites:
        here = await sites["dc1"].leading()
        there = await sites["dc2"].leading()
        for name in ("web", "canary", "db"):
            await register(there, name)
            await register_proxy(there, name)
        await register(there, "exit", kind="terminating-gateway")
        failover = {"Targets": [{"Datacenter": "dc3"}, {"Service": "billing"}, {"Peer": "other"}], "NearestSites": True}
        await write_entries(
            there,
            {"Kind": "proxy-defaults", "Name": "global", "Config": {"protocol": "http", "key": "secret"}},
            {"Kind": "service-defaults", "Name": "web", "Meta": {"key": "secret"}},
            {
                "Kind": "service-splitter",
                "Name": "web",
                "Splits": [{"Weight": 90}, {"Weight": 10, "Service": "canary"}],
            },
            {"Kind": "service-resolver", "Name": "web", "ConnectTimeout": "3s", "Failover": {"*": failover}},
            {"Kind": "terminating-gateway", "Name": "exit", "Services": [{"Name": "billing"}]},
        )
        await peer(sites, "dc1", "dc2")
        await export(there, "dc1", "web", "consul")
        await eventually(lambda: states(here) == {"web": IMPORTED})

        entries = {key: row.entry for key, row in ask(here, ImportedChain("dc2", "web")).items()}
        targets = compile_chain("web", entries.get, Options("dc1", peer="dc2")).chain["Targets"]
        assert sorted(target["Service"] for target in targets.values()) == ["billing", "canary", "web"]
        names = ("web", "canary", "billing", "db", "consul")
        assert [name for name in names if ask(here, ImportedInstances("dc2", name))] == ["web"]
        assert [name for name in names if ask(here, ImportedInstances("dc2", name, True))] == list(names[:3])
        assert [name for name in names if ask(there, ExportedPeers(name))] == list(names[:3])
        [(_, _, [check])] = ask(here, ImportedInstances("dc2", "web")).values()
        assert check.id == "web:overall-check"
        assert check.status == "passing"
        assert not any(
            word in row.data for row in here.node.tables.imported.rows.values() for word in (b"secret", b"dc3")
        )
        assert not ask(here, ServiceInstances("web"))
        await eventually(lambda: ask(here, ImportedServices("dc2", "db"))["dc2", "db"].state == NOT_EXPORTED)
        assert not ask(here, ImportStatuses())["dc2"].problem

        await export(here, "dc2", "*")  # imports are not exported again
        await register(here, "own")
        await eventually(lambda: states(there) == {"own": IMPORTED})
        await here.node.own_write(Deregister("n1"))
        await eventually(lambda: not there.node.tables.imported.rows)

        await write_entries(there, {"Kind": "service-splitter", "Name": "web", "Splits": [{"Weight": 100}]})
        assert not ask(there, ExportedPeers("canary"))
        await eventually(lambda: not ask(here, ImportedInstances("dc2", "canary", True)))
        await export(there, "dc1")
        await eventually(lambda: not here.node.tables.imported.rows)

        stream = connections(here).control("dc2").byte_stream(VERB, tuple(Quota()))
        await stream.send(pack(("want", ["db"], [])))
        with pytest.raises(Denied, match="a peer gets only"):
            await stream.result()


async def test_exports_beyond_the_quota_are_withheld_until_there_is_room(tmp_path: Path) -> None:
    async with Sites(tmp_path, {"dc1": 1, "dc2": 1}) as sites:
        here = await sites["dc1"].leading()
        there = await sites["dc2"].leading()
        here.parts.federation.imports.quota = Quota(services=2, rows=3)
        for name, node in (("a", "n1"), ("a", "n2"), ("b", "n1"), ("b", "n2"), ("c", "n1")):
            await register(there, name, node=node)
        await export(there, "dc1", "*")
        await peer(sites, "dc1", "dc2")
        await eventually(lambda: "more than the quota of a link (2 services" in sites.row("dc1", "dc2").reason)
        assert states(here) == {"a": IMPORTED, "b": OVER_QUOTA}
        assert ask(here, ImportedServices("dc2", "c"))["dc2", "c"].state == OVER_QUOTA
        await register(there, "b", status="warning")  # the rows that fit stay current
        await eventually(lambda: statuses(here, ImportedInstances("dc2", "b")) == ["warning"])

        await export(there, "dc1", "b", "c")
        await eventually(lambda: states(here) == {"b": IMPORTED, "c": IMPORTED} and not sites.row("dc1", "dc2").reason)
        assert len(ask(here, ImportedInstances("dc2", "b"))) == 2


async def test_instances_with_too_many_tags_are_withheld_until_there_is_room(tmp_path: Path) -> None:
    async with Sites(tmp_path, {"dc1": 1, "dc2": 1}) as sites:
        here = await sites["dc1"].leading()
        there = await sites["dc2"].leading()
        here.parts.federation.imports.quota = Quota(tags=3)
        for name in "ab":
            await register(there, name, tags=("x", "y"))
        await export(there, "dc1", "*")
        await peer(sites, "dc1", "dc2")
        await eventually(lambda: states(here) == {"a": IMPORTED, "b": OVER_QUOTA})
        await eventually(lambda: "3 tags" in sites.row("dc1", "dc2").reason)

        await register(there, "a", tags=("x",))

        await eventually(lambda: states(here) == {"a": IMPORTED, "b": IMPORTED})
        assert here.node.tables.import_usage["dc2", "tags"] == 3


async def test_imports_pass_through_a_neighbour_and_outlive_the_leader(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with Sites(tmp_path, {"dc1": 3, "dc2": 1}) as sites:
        leader = await sites["dc1"].leading()
        there = await sites["dc2"].leading()
        monkeypatch.setattr(connections(leader), "control", lambda site: None)
        await register(there, "web")
        await export(there, "dc1", "web")
        await peer(sites, "dc1", "dc2")
        web = ImportedInstances("dc2", "web")
        await eventually(lambda: statuses(leader, web) == ["passing"])

        await sites["dc1"].stop(leader.node.name)
        await register(there, "web", status="critical")
        await eventually(lambda: all(statuses(one, web) == ["critical"] for one in sites["dc1"].servers.values()))


async def test_wanting_a_service_needs_permission_to_read_it(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with Sites(tmp_path, {"dc1": 1}) as sites:
        here = await sites["dc1"].leading()
        await here.node.own_write(SetLink("dc2", {"cluster_id": "two"}))
        monkeypatch.setattr(here.node, "_authorize", lambda caller: Only("web"))
        want = partial(sites["dc1"].session(here).call, IMPORTS_WANT, caller=Caller("token"))
        with pytest.raises(Denied):
            await want({"site": "dc2", "services": ["web", "db"]})
        with pytest.raises(Conflict, match="not a federated datacenter"):
            await want({"site": "dc3", "services": ["web"]})
        with pytest.raises(BadRequest, match="not the name of a service"):
            await want({"site": "dc2", "services": ["*"]})
        await want({"site": "dc2", "services": ["web"]})
        first = here.node.store.evaluate(ImportedServices()).index
        await want({"site": "dc2", "services": ["web"]})
        assert states(here) == {"web": UNKNOWN}
        assert here.node.store.evaluate(ImportedServices()).index == first


async def test_chain_is_exported_as_far_as_it_stays_in_the_datacenter(tmp_path: Path) -> None:
    async with Sites(tmp_path, {"dc1": 1, "dc2": 1}) as sites:
        here = await sites["dc1"].leading()
        there = await sites["dc2"].leading()
        resolver = {"Kind": "service-resolver", "ConnectTimeout": "3s"}
        await write_entries(
            there,
            resolver | {"Name": "secret"},
            resolver | {"Name": "api", "Failover": {"*": {"Targets": [{"Service": "secret", "Datacenter": "dc3"}]}}},
            resolver | {"Name": "web", "Redirect": {"Service": "web", "Datacenter": "dc2"}},
        )
        await export(there, "dc1", "api", "web")
        await peer(sites, "dc1", "dc2")
        await eventually(lambda: states(here) == {"api": IMPORTED, "web": IMPORTED})
        chains = {name: list(ask(here, ImportedChain("dc2", name))) for name in ("api", "web")}
        assert chains == {name: [("service-resolver", name)] for name in ("api", "web")}


@pytest.mark.parametrize("size", [1, 3])
async def test_idle_stream_writes_nothing_and_the_next_leader_knows_its_age(tmp_path: Path, size: int) -> None:
    async with Sites(tmp_path, {"dc1": size, "dc2": 1}) as sites:
        cluster = sites["dc1"]
        await peer(sites, "dc1", "dc2")
        here = await cluster.leading()
        await eventually(lambda: any(row.is_current for row in ask(here, ImportStatuses()).values()))
        status = here.node.tables.import_status.rows["dc2"]
        for server in cluster.servers.values():
            server.node._wall = lambda: time.time() + 600
        later_ms = here.node.wall_ms()
        times = [server.parts.federation.imports.confirmations for server in cluster.servers.values()]
        await eventually(lambda: all(one.latest_ms(status) > later_ms + 300 for one in times))
        assert here.node.tables.import_status.rows["dc2"] == status

        await cluster.stop(here.node.name)
        sites.cut("dc1", "dc2")
        if size == 1:
            await cluster.start(here.node.name)
        here = await cluster.leading()
        stale = await eventually(lambda: [row for row in ask(here, ImportStatuses()).values() if row.stale_since_ms])
        assert stale[0].stale_since_ms > later_ms
