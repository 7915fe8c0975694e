"""`config_entries.bootstrap` keeps its denies if an entry is refused, and `rostra validate` predicts the result."""

import json
from pathlib import Path

import pytest

from rostra.agent import config
from rostra.runtime.observability import conditions
from rostra.server.leader.bootstrap_entries import PART, BootstrapEntries
from rostra.server.state.mesh.config_entry import ChangeEntries, all_entries
from rostra.server.state.mesh.intention import SetIntention
from rostra.server.wiring.server import Server
from rostra.wire.errors import Timeout
from tests.support.mesh_entries import entry
from tests.support.servers import Cluster
from tests.support.waiting import eventually

pytestmark = [pytest.mark.slow, pytest.mark.cluster]

DENY_ALL = entry("service-intentions", "*", Sources=[{"Name": "*", "Action": "deny"}])
OF_PEER = {"Name": "web", "Peer": "east", "Action": "allow"}
DB = entry("service-intentions", "db", Sources=[OF_PEER, {"Name": "a", "Action": "deny"}])
LACKS_PROVIDER = DB | {"JWT": {"Providers": [{"Name": "missing"}]}}
SPLITTER = entry("service-splitter", "db", Splits=[{"Weight": 100}])


async def restart(cluster: Cluster, *entries: dict) -> tuple[Server, str]:
    """Return the server after it has handled these entries, and the warnings about its configuration."""
    file = cluster.directory / "entries.json"
    file.write_text(json.dumps({"config_entries": {"bootstrap": entries}}))
    loaded = config.load(["-dev", f"-config-file={file}"])
    await cluster.stop("s1")
    server = await cluster.start("s1", first_entries=loaded.first_entries.reveal())
    await eventually(lambda: server.parts.leader.has_prepared)
    return server, "\n".join(loaded.warnings)


def actions(server: Server, name: str) -> dict[str, str]:
    sources = all_entries(server.node.tables)["service-intentions", name]["Sources"]
    return {source["Name"]: source["Action"] for source in sources}


def problem() -> str:
    return "".join(one.problem for one in conditions.current() if one.part == PART)


async def test_peer_source_is_written_and_does_not_block_the_next_leader(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        for _ in range(2):
            server, _ = await restart(cluster, DENY_ALL, DB | {"Sources": [OF_PEER]})
            assert actions(server, "*") == {"*": "deny"}
            assert actions(server, "db") == {"web": "allow"}


async def test_refused_entry_is_reported_until_an_operator_writes_it(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        http = entry("service-defaults", "api", Protocol="http")
        server, warnings = await restart(cluster, SPLITTER, SPLITTER | {"Name": "api"}, http, DENY_ALL)
        assert actions(server, "*") == {"*": "deny"}
        assert ("service-splitter", "api") in all_entries(server.node.tables)
        await eventually(lambda: "service-splitter/db is not written" in problem())
        assert problem() in warnings
        await server.node.own_write(ChangeEntries((SPLITTER, http | {"Name": "db"})))
        await eventually(lambda: not problem())


@pytest.mark.parametrize(("is_edited", "action"), [(False, "allow"), (True, "deny")])
async def test_substitute_denies_and_is_replaced_unless_edited(tmp_path: Path, is_edited: bool, action: str) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server, warnings = await restart(cluster, LACKS_PROVIDER)
        assert actions(server, "db") == {"a": "deny", "web": "deny"}
        await eventually(problem)
        assert problem() in warnings
        if is_edited:
            await server.node.own_write(SetIntention("b", "db", "deny"))
        server, _ = await restart(cluster, DB)
        assert actions(server, "db")["web"] == action


async def test_allow_is_not_written_without_the_extensions_of_its_destination(tmp_path: Path) -> None:
    arguments = {"Config": {"GrpcService": {"Target": {"URI": "localhost:1"}}}}
    extensions = [{"Name": "builtin/ext-authz", "Arguments": arguments}]
    refused = entry("service-defaults", "db", MutualTLSMode="permissive", EnvoyExtensions=extensions)
    async with Cluster(tmp_path, 1) as cluster:
        server, _ = await restart(cluster, refused, DB)
        assert actions(server, "db") == {"a": "deny", "web": "deny"}


async def test_deny_in_a_duplicate_entry_is_written(tmp_path: Path) -> None:
    async with Cluster(tmp_path, 1) as cluster:
        server, _ = await restart(cluster, DB, DENY_ALL | {"Name": "db"})
        assert actions(server, "db") == {"a": "deny", "web": "allow", "*": "deny"}


@pytest.mark.parametrize("step", ["members.roster.Roster.sync_rows", "ca.mesh_ca.MeshCa.found"])
async def test_deny_is_written_although_another_initial_step_fails(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, step: str
) -> None:
    async def fail(*_: object) -> None:
        raise Timeout("the step fails")

    monkeypatch.setattr(f"rostra.server.{step}", fail)
    cluster = Cluster(tmp_path, 1)
    server = await cluster.start("s1", first_entries=json.dumps([DENY_ALL]))
    try:
        await eventually(lambda: server.node.store.cluster_id and not server.node.is_initializing)
        assert actions(server, "*") == {"*": "deny"}
    finally:
        await cluster.stop("s1")


async def test_configured_mesh_root_waits_for_the_denies(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    write_missing = BootstrapEntries.write_missing
    had_root = []

    async def fail_at_first(entries: BootstrapEntries) -> None:
        had_root.append(bool(cluster.servers["s1"].node.tables.roots.rows))
        if len(had_root) < 6:
            raise Timeout("the step fails")
        await write_missing(entries)

    monkeypatch.setattr(BootstrapEntries, "write_missing", fail_at_first)
    monkeypatch.setattr("rostra.server.ca.mesh_ca.LOOK_S", 0.01)
    cluster = Cluster(tmp_path, 1)
    ca_config = json.dumps({"Provider": "consul", "Config": {"LeafCertTTL": "48h"}})
    server = await cluster.start("s1", first_entries=json.dumps([DENY_ALL]), ca_config=ca_config)
    try:
        await eventually(lambda: server.parts.leader.has_prepared and server.node.tables.roots.rows, 20)
        assert not any(had_root)
    finally:
        await cluster.stop("s1")
