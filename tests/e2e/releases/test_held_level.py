"""With `max_feature_level`, a cluster runs this version everywhere, and then returns to the release of that level."""

import re
import shutil
from collections.abc import Mapping
from contextlib import closing

import pytest

from rostra.wire.feature_level import LEVEL
from tests.support.hosts.rebuild import secrets_in
from tests.support.mesh.two_services import register
from tests.support.processes import Agent, EchoServer, Ports, ProcessCluster, Processes, eventually
from tests.support.releases import LEVELS, PREVIOUS_LEVEL_VERSION, VERSIONS, release
from tests.support.upgrades.data import (
    COMMON_READS,
    SECURED_READS,
    call,
    differences,
    fill,
    fill_secured,
    init,
    read_all,
    restart,
)
from tests.support.upgrades.fleet import CLIENTS, NEW, SERVERS, Fleet

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

PREVIOUS_LEVEL = LEVELS[PREVIOUS_LEVEL_VERSION]
UNREADABLE = re.compile(r"^.*(?:cannot read|damaged|Traceback|newer (?:version|Rostra)).*$", re.MULTILINE)


def switch(processes: Processes, agent: Agent, version: Mapping[str, str], level: int = 0) -> None:
    """Restart a host that `init` has set up, with or without the setting."""
    file = processes.directory / f"{agent.name}.d" / "hold.hcl"
    file.write_text(f"max_feature_level = {level}\n" if level else "")
    restart(processes, agent, version)
    eventually(f"{agent.name} knows a leader", agent.answers, 30)


def force_raft_snapshot(server: Agent, token: str = "") -> None:
    def has_snapshot() -> bool:
        call(server, "PUT", "kv/ballast", bytes(500_000), token)
        return any(server.data_dir.glob("server/raft/snapshot-*"))

    eventually("a Raft snapshot", has_snapshot, 60, 0)
    call(server, "DELETE", "kv/ballast", None, token)


@pytest.mark.long
@pytest.mark.parametrize("version", VERSIONS)
def test_three_held_servers_take_writes_and_go_back_under_load(processes: Processes, version: str) -> None:
    fleet = Fleet(processes, version)
    agents = fleet.cluster.agents
    with fleet.under_load():
        fleet.change(NEW, *SERVERS, *CLIENTS, flags=[f"-max-feature-level={LEVELS[version]}"])
        for name in SERVERS:
            fleet.lead(name)
            force_raft_snapshot(agents[name])
        assert fleet.features("c1")["Level"] == LEVELS[version]
        fleet.change(fleet.old, *SERVERS, *CLIENTS)
    for agent in agents.values():
        assert UNREADABLE.findall(agent.process.log) == []


@pytest.mark.parametrize("version", VERSIONS)
def test_release_reads_the_files_that_held_nodes_wrote(processes: Processes, version: str) -> None:
    old = release(version, processes.directory)
    ports = Ports.free("127.0.0.1")
    server, printed = init(processes, "s1", ports, old)
    token, join_token = secrets_in(printed)
    client, _ = init(processes, "c1", ports, old, join_token)
    for agent in (server, client):
        switch(processes, agent, NEW, LEVELS[version])
    reads = (*COMMON_READS, *SECURED_READS, "agent/services")
    with closing(EchoServer(client.host, "api")) as api:
        fill_secured(server, token)
        force_raft_snapshot(server, token)
        fill(server, token)
        mesh = register(client, api, token=token)
        call(client, "PUT", "agent/service/register", {"Name": "db", "Check": {"TTL": "1h"}}, token)
        call(client, "PUT", "agent/check/warn/service:db", None, token)
        if LEVELS[version] < 12:
            check = {"Name": "new", "HTTP": f"http://{client.host}:1/", "Interval": "1h", "ExpectedStatuses": [401]}
            for kind, body in (("check", check), ("service", {"Name": "new", "Check": check})):
                assert "needs feature level 12" in client.api.put(f"/v1/agent/{kind}/register?token={token}", body).text
        call(client, "PUT", "agent/service/maintenance/db?enable=true", None, token)
        eventually("web reaches api", mesh.greeted, 30)
        written = read_all(client, reads, token)
        snapshot = server.api.get(f"/v1/snapshot?token={token}").body

        for agent in (server, client):
            switch(processes, agent, old)

        assert differences(read_all(client, reads, token), written) == []
        eventually("web reaches api again", mesh.greeted, 30)
    checks = call(client, "GET", "agent/checks", None, token)
    assert checks.keys() >= {"service:db", "_service_maintenance:db"}
    assert checks["service:db"]["Status"] == "warning"
    eventually("the flow is listed", lambda: "web" in client.said("mesh", "edges", f"-token={token}"))
    server.said("audit", "verify", f"-token={token}")
    call(server, "PUT", "snapshot", snapshot, token)
    assert UNREADABLE.findall(server.process.log + client.process.log) == []


@pytest.mark.long
def test_new_cluster_is_held_until_the_setting_is_removed(processes: Processes) -> None:
    flag = f"-max-feature-level={PREVIOUS_LEVEL}"
    setting = f"s2 has max_feature_level = {PREVIOUS_LEVEL} (-max-feature-level)"
    newer_snapshot = processes.dev().api.get("/v1/snapshot").body
    cluster = ProcessCluster(processes, SERVERS)
    cluster.start("s1")
    cluster.start("s2", flags=[flag])
    cluster.start("s3", env=release(PREVIOUS_LEVEL_VERSION, processes.directory))
    cluster.wait_until_healthy()
    s1 = cluster.agents["s1"]

    def restart_s2(*flags: str) -> None:
        cluster.agents["s2"].process.stop()
        cluster.start("s2", flags=flags)
        cluster.wait_until_healthy()

    for leader in ("s3", "s1"):
        cluster.lead(leader)
        assert call(s1, "GET", "operator/features")["Level"] == PREVIOUS_LEVEL
    assert s1.api.put("/v1/snapshot", newer_snapshot).status == 409
    cluster.agents["s3"].process.stop()
    cluster.start("s3", env=NEW)
    cluster.wait_until_healthy()
    assert setting in s1.api.put("/v1/snapshot", newer_snapshot).text
    assert f"held by max_feature_level on s2 ({PREVIOUS_LEVEL})" in s1.rostra("operator", "feature", "list").err
    eventually("doctor names the others", lambda: "but not on s1, s3" in s1.rostra("doctor").out)

    restart_s2()
    eventually("the level rises", lambda: call(cluster.agents["s2"], "GET", "operator/features")["Level"] == LEVEL)

    restart_s2(flag)
    eventually("doctor says that it is too late", lambda: "which never falls" in s1.rostra("doctor").out)
    assert cluster.agents["s2"].api.write_key("a", "1")


@pytest.mark.long
def test_release_starts_on_the_data_of_a_held_rebuild(processes: Processes) -> None:
    old = release(PREVIOUS_LEVEL_VERSION, processes.directory)
    server, printed = init(processes, "s1", Ports.free("127.0.0.1"), old)
    token, _ = secrets_in(printed)
    switch(processes, server, NEW, PREVIOUS_LEVEL)
    key = processes.directory / "new.key"
    snapshot = str(processes.directory / "held.snap")
    fill(server, token)
    server.said("recovery-key", "create", "-replace", f"-token={token}", str(key))
    server.said("snapshot", "save", f"-token={token}", snapshot)
    server.process.stop()
    shutil.rmtree(server.data_dir)

    server.said("recover", "rebuild", f"-recovery-key={key}", f"-config-dir={processes.directory}/s1.d", snapshot)
    switch(processes, server, old)

    assert server.api.get(f"/v1/kv/app/binary?raw&token={token}").body == bytes(range(256))


@pytest.mark.long
def test_starting_server_does_not_disown_the_servers_that_joined_later(processes: Processes) -> None:
    ports = Ports.free("127.0.0.1")
    first, printed = init(processes, "s1", ports, NEW)
    token, _ = secrets_in(printed)
    for name in SERVERS[1:]:
        init(processes, name, ports, NEW, call(first, "PUT", "operator/join-token", {"Role": "server"}, token)["Token"])
    eventually("three voters", lambda: len(call(first, "GET", "status/peers")) == 3, 60)
    for batch in range(500):  # so that the start takes longer than a peer's retry interval
        call(first, "PUT", "txn", [{"KV": {"Verb": "set", "Key": f"{batch}/{n}"}} for n in range(128)], token)
    force_raft_snapshot(first, token)

    switch(processes, first, NEW)

    assert "not a server of this cluster" not in first.process.log
