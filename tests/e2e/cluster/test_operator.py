"""Operator commands on three servers: list, transfer leadership, remove and add a peer; also with Consul's CLI."""

import json
import os
import re
import shutil
from typing import Any

import pytest

from tests.support.processes import Agent, Done, ProcessCluster, Processes, eventually, run

CONSUL = os.environ.get("ROSTRA_CONSUL_BIN", "")
pytestmark = [pytest.mark.slow, pytest.mark.e2e]
RAFT = "/v1/operator/raft/configuration"
MEMBERS = "/v1/agent/members"


@pytest.fixture(scope="module")
def steady(module_processes: Processes) -> ProcessCluster:
    """Its lead moves because an operator says so, not because the machine is busy."""
    cluster = ProcessCluster(module_processes, ["s1", "s2", "s3"], ["c1"], "-hcl=performance { raft_multiplier = 5 }")
    cluster.start()
    return cluster


@pytest.fixture
def cluster(steady: ProcessCluster) -> ProcessCluster:
    """The module's cluster, whole: what an earlier test stopped is started again."""
    cluster = steady
    for name, agent in cluster.agents.items():
        if agent.process.popen.poll() is not None:
            cluster.start(name)
    cluster.wait_until_healthy()
    eventually("all servers are well", lambda: health(cluster).status == 200, 20)
    return cluster


def client(cluster: ProcessCluster) -> Agent:
    return cluster.agents["c1"]


def servers(agent: Agent, query: str = "") -> dict[str, dict[str, Any]]:
    return {row["Node"]: row for row in agent.api.get(RAFT + query).json()["Servers"]}


def health(cluster: ProcessCluster) -> Any:
    return client(cluster).api.get("/v1/operator/autopilot/health")


def waits(agent: Agent, name: str) -> bool:
    """Return whether the server is listed as pending, with nothing that blocks its admission."""
    listed = agent.rostra("operator", "raft", "list-peers")
    return listed.status == 0 and f"is waiting to be admitted: rostra operator raft add-peer {name}" in listed.err


def consul(agent: Agent, *words: str) -> Done:
    return run([CONSUL, *words], env={**agent.env, "CONSUL_HTTP_ADDR": agent.api.address})


def leads(cluster: ProcessCluster, name: str) -> bool:
    return cluster.leader().name == name and servers(client(cluster))[name]["Leader"]


def test_every_agent_lists_the_same_servers(cluster: ProcessCluster) -> None:
    leader = cluster.leading().name
    for agent in cluster.agents.values():
        for query in ("", "?stale", "?consistent"):
            found = servers(agent, query)
            assert set(found) == {"s1", "s2", "s3"}
            assert [name for name, row in found.items() if row["Leader"]] == [leader]
            assert all(row["Voter"] is True and row["ProtocolVersion"] == "3" for row in found.values())
            assert found["s1"]["Address"] == f"{cluster.hosts['s1']}:{cluster.ports.server}"
    lines = client(cluster).said("operator", "raft", "list-peers").splitlines()
    assert lines[0].split() == ["Node", "ID", "Address", "State", "Voter", "RaftProtocol"]
    assert sorted(line.split()[0] for line in lines[1:]) == ["s1", "s2", "s3"]


def test_leadership_transfers_to_a_named_server_or_away_from_the_leader(cluster: ProcessCluster) -> None:
    target = cluster.others(cluster.leading())[0].name
    server_id = servers(client(cluster))[target]["ID"]
    done = client(cluster).rostra("operator", "raft", "transfer-leader", f"-id={server_id}")
    assert done.status == 0, done
    assert done.out == "Success\n", done
    eventually("the named server leads", lambda: leads(cluster, target))
    client(cluster).api.write_key("moved", "1")
    assert client(cluster).rostra("operator", "raft", "transfer-leader").status == 0
    eventually("another one leads", lambda: not leads(cluster, target))
    refused = client(cluster).rostra("operator", "raft", "transfer-leader", "-id=nobody")
    assert refused.status == 1
    assert "was not found in the Raft configuration" in refused.err


def test_health_is_429_while_a_server_is_away_and_200_when_it_is_back(cluster: ProcessCluster) -> None:
    well = eventually("all are well", lambda: health(cluster).json())
    assert well["Healthy"] is True
    assert well["FailureTolerance"] == 1
    assert len(well["Servers"]) == 3
    for row in well["Servers"]:
        assert re.fullmatch(r"[0-9.]+(ns|µs|ms|s)", row["LastContact"]), row
        assert re.fullmatch(r"20\d\d-\d\d-\d\dT\d\d:\d\d:\d\dZ", row["StableSince"]), row
        assert row["Voter"] is True
        assert row["SerfStatus"] == "alive"
        assert row["Healthy"] is True
    away = cluster.others(cluster.leading())[0]
    away.process.kill_tree()

    def is_noticed() -> bool:  # a server that is held up ails for a moment, too
        answer = health(cluster)
        assert [row["Name"] for row in json.loads(answer.body)["Servers"] if not row["Healthy"]] == [away.name]
        return bool(answer.status == 429)

    eventually("the loss is noticed", is_noticed)
    said = client(cluster).said("operator", "autopilot", "state")
    assert re.search(r"Healthy: +false\n", said)
    cluster.start(away.name)
    eventually("it is well again", lambda: health(cluster).status == 200, 20)


def test_autopilot_configuration_is_cluster_wide_and_supports_cas(cluster: ProcessCluster) -> None:
    agent = client(cluster)
    assert agent.said("operator", "autopilot", "set-config", "-max-trailing-logs=300") == "Configuration updated!\n"
    for other in cluster.agents.values():
        assert "MaxTrailingLogs = 300\n" in other.said("operator", "autopilot", "get-config")
    path = "/v1/operator/autopilot/configuration"
    read = agent.api.get(path).json()
    assert agent.api.put(f"{path}?cas={read['ModifyIndex']}", {**read, "MaxTrailingLogs": 250}).json() is True
    assert agent.api.put(f"{path}?cas={read['ModifyIndex']}", read).json() is False
    assert agent.api.get(path).json()["MaxTrailingLogs"] == 250


@pytest.mark.skipif(not CONSUL, reason="ROSTRA_CONSUL_BIN names no consul binary")
def test_consul_cli_works(cluster: ProcessCluster) -> None:
    agent = client(cluster)
    theirs, ours = (f("operator", "raft", "list-peers") for f in (lambda *w: consul(agent, *w), agent.rostra))
    assert theirs.status == ours.status == 0
    assert theirs.out == ours.out
    assert consul(agent, "operator", "raft", "list-peers", "-stale").status == 0
    done = consul(agent, "operator", "autopilot", "set-config", "-min-quorum=3", "-last-contact-threshold=300ms")
    assert done.status == 0, done
    assert done.out == "Configuration updated!\n", done
    theirs = consul(agent, "operator", "autopilot", "get-config")
    assert theirs.out + "AutoAdmitServers = false\n" == agent.said("operator", "autopilot", "get-config")
    assert "LastContactThreshold = 300ms\nMaxTrailingLogs = 250\nMinQuorum = 3\n" in theirs.out
    assert consul(agent, "operator", "autopilot", "set-config", "-min-quorum=0").status == 0
    done = consul(agent, "operator", "raft", "remove-peer", "-address=1.2.3.4:8300")
    assert done.status == 1
    assert 'address "1.2.3.4:8300" was not found in the Raft configuration' in done.err


def test_removed_leader_transfers_leadership_first_and_can_rejoin(cluster: ProcessCluster) -> None:
    agent = client(cluster)
    removed = cluster.leading()
    agent.said("operator", "autopilot", "set-config", "-server-stabilization-time=1s")
    server_id = servers(agent)[removed.name]["ID"]
    agent.said("operator", "raft", "remove-peer", f"-id={server_id}")
    others = {"s1", "s2", "s3"} - {removed.name}
    # The agent may have been connected to the very server that went.
    eventually("it is out of the list", lambda: set(servers(agent)) == others)
    eventually("writes go on", lambda: agent.api.write_key("after-the-removal", "1"))
    eventually("it waits", lambda: waits(agent, removed.name), 20)
    admitted = cluster.agents[others.pop()].rostra("operator", "raft", "add-peer", f"-id={server_id}")
    assert admitted.status == 0, admitted
    assert admitted.out.endswith("as learner\n"), admitted
    eventually("it votes again", lambda: servers(agent)[removed.name]["Voter"], 30)
    eventually("it has what was written without it", lambda: removed.api.keys("after-the-removal", "&stale"), 10)


def test_server_that_lost_its_disk_is_removed_and_admitted_as_new(cluster: ProcessCluster) -> None:
    agent = client(cluster)
    agent.said("operator", "autopilot", "set-config", "-server-stabilization-time=1s")
    agent.api.write_key("kept", "1")
    leader = cluster.leading()
    lost = cluster.others(leader)[0]
    old = servers(agent)[lost.name]
    lost.process.kill_tree()
    assert lost.data_dir is not None
    shutil.rmtree(lost.data_dir)
    assert agent.said("operator", "raft", "remove-peer", f"-id={old['ID']}") == f'Removed peer with id "{old["ID"]}"\n'
    eventually("it is out of the list", lambda: set(servers(agent)) == {"s1", "s2", "s3"} - {lost.name})
    gone = agent.rostra("operator", "raft", "remove-peer", f"-address={old['Address']}")
    assert gone.status == 1
    assert "was not found in the Raft configuration" in gone.err

    cluster.start(lost.name)
    eventually("it waits", lambda: waits(agent, lost.name), 20)
    assert lost.name not in servers(agent)
    refused = agent.rostra("operator", "raft", "add-peer", lost.name)  # the agent of a client makes no servers
    assert refused.status == 1
    assert "403" in refused.err
    admitted = leader.rostra("operator", "raft", "add-peer", lost.name)
    assert admitted.status == 0, admitted
    assert admitted.out.endswith("as learner\n"), admitted

    new = eventually("it votes", lambda: (row := servers(agent)[lost.name])["Voter"] and row, 30)
    assert new["ID"] != old["ID"]
    cluster.wait_until_healthy()
    assert cluster.agents[lost.name].api.keys("kept", "&stale") == {"kept": "1"}
    agent.said("operator", "autopilot", "set-config", "-server-stabilization-time=10s")


def test_without_quorum_only_stale_queries_succeed(cluster: ProcessCluster) -> None:
    left = cluster.leading()
    eventually("a leader is known", lambda: left.api.get(MEMBERS).headers.get("X-Consul-KnownLeader") == "true")
    for other in cluster.others(left):
        other.process.kill_tree()

    def leaderless() -> bool:
        return left.api.get(RAFT + "?stale").json()["Servers"] and not any(
            row["Leader"] for row in servers(left, "?stale").values()
        )

    def members_are_old() -> bool:
        headers = left.api.get(MEMBERS).headers
        return headers.get("X-Consul-KnownLeader") == "false" and int(headers.get("X-Consul-LastContact", "0")) > 0

    eventually("the lead is given up", leaderless)
    eventually("the list of members says how old it is", members_are_old)
    eventually("?stale is advised", lambda: "use ?stale" in left.api.get(RAFT, timeout_s=40).text, 40)
    assert set(servers(left, "?stale")) == {"s1", "s2", "s3"}
    assert left.api.get(RAFT, timeout_s=40).status == 500
    done = left.rostra("operator", "raft", "list-peers")
    assert done.status == 1
    assert "No cluster leader" in done.err
    assert left.rostra("operator", "raft", "list-peers", "-stale").status == 0
    removal = left.api.request("DELETE", "/v1/operator/raft/peer?id=nobody", timeout_s=40)
    assert removal.status == 500
    assert removal.headers["X-Rostra-Outcome"] == "not-done"
