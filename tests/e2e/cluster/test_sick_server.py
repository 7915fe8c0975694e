"""One follower of three runs, but is not current."""

import asyncio
import signal
from contextlib import ExitStack

import pytest

from rostra.agent.cluster.membership.join import discover
from rostra.runtime.tls.identity import NodeIdentity
from tests.support.processes import ROSTRA, Agent, ProcessCluster, Processes, dig_short, eventually, freeze, send
from tests.support.repeating import repeating
from tests.support.slow_sync import SlowSync, compiled

pytestmark = [pytest.mark.slow, pytest.mark.long, pytest.mark.e2e, pytest.mark.alone]

SERVERS = ["s1", "s2", "s3"]
HUNG_MS = 20_000


def server_of(agent: Agent) -> str:
    return agent.api.get("/v1/agent/self").json()["Stats"]["agent"]["connected_to"]


def conditions(agent: Agent) -> str:
    return agent.api.get("/v1/agent/conditions").text


def servers_known_to(agent: Agent, cluster: ProcessCluster) -> int:
    identity = NodeIdentity.open(cluster.agents["c1"].data_dir, "c1", [cluster.secret])
    return len(asyncio.run(discover([agent.host], identity, port=cluster.ports.serf)))


@pytest.mark.parametrize("illness", ["hung disk", "frozen process"])
def test_agents_leave_a_sick_follower_and_no_read_fails(processes: Processes, illness: str) -> None:
    library = compiled(processes.directory) or pytest.skip("needs a C compiler")
    disks = {name: SlowSync(library, processes.directory / f"{name}.disk") for name in SERVERS}
    cluster = ProcessCluster(processes, SERVERS, ["c1"])
    for name, disk in disks.items():
        cluster.start(name, env=disk.env)
    cluster.start("c1")
    cluster.wait_until_healthy()
    client = cluster.agents["c1"]
    sick = cluster.agents[server_of(client)]
    leader = cluster.others(sick)[0]
    cluster.lead(leader.name)
    eventually("the new cluster's servers are known", lambda: servers_known_to(sick, cluster) == len(SERVERS))
    pid = int(sick.api.get("/v1/agent/self").json()["Stats"]["core"]["pid"])

    def publish(address: str) -> None:
        assert leader.api.put("/v1/agent/service/register", {"Name": "db", "Address": address}).status == 200

    def resolves(agent: Agent, address: str) -> bool:
        return dig_short(agent.host, cluster.ports.dns, "db.service.consul") == [address]

    publish("10.0.0.1")
    eventually("the first address", lambda: resolves(client, "10.0.0.1") and resolves(sick, "10.0.0.1"))

    if illness == "hung disk":
        disks[sick.name].slow(HUNG_MS)
    else:
        send(pid, signal.SIGSTOP)
    try:
        for key in "abc":  # more than the leader sends without an acknowledgement
            assert leader.api.write_key(f"large/{key}", "x" * 300_000)
        assert leader.api.write_key("key", "new")
        publish("10.0.0.2")
        for agent in (sick, client):
            assert agent.api.keys("key") == {"key": "new"}
            eventually("the second address", lambda agent=agent: resolves(agent, "10.0.0.2"))
            assert server_of(agent) != sick.name
        assert sick.api.get("/v1/status/leader").json().startswith(leader.host)
        assert f"has left server {sick.name}" in sick.api.get("/v1/agent/dns/db.service.consul").text
        for agent in cluster.agents.values():
            eventually("the leader's verdict", lambda agent=agent: f"finds server {sick.name}" in conditions(agent))
    finally:
        disks[sick.name].normal()
        send(pid, signal.SIGCONT)

    eventually("the return to its own server", lambda: server_of(sick) == sick.name, 60)
    assert not [line for line in leader.process.lines if "node failed" in line]


def test_open_pages_of_the_web_ui_do_not_keep_an_agent_at_a_sick_server(processes: Processes) -> None:
    library = compiled(processes.directory) or pytest.skip("needs a C compiler")
    disks = {name: SlowSync(library, processes.directory / f"{name}.disk") for name in SERVERS}
    cluster = ProcessCluster(processes, SERVERS, ["c1"])
    for name, disk in disks.items():
        cluster.start(name, env=disk.env)
    cluster.start("c1")
    cluster.wait_until_healthy()
    client = cluster.agents["c1"]
    sick = cluster.agents[server_of(client)]
    leader = cluster.others(sick)[0]
    cluster.lead(leader.name)
    statuses: list[int] = []

    def poll() -> None:
        statuses.append(client.api.get("/v1/rostra/timeline?since=1h&limit=200").status)

    with ExitStack() as stack:
        for _ in range(4):
            stack.enter_context(repeating(poll, pause_s=0.1))
        stack.callback(disks[sick.name].normal)
        disks[sick.name].slow(3 * HUNG_MS)
        for key in "abc":
            assert leader.api.write_key(f"large/{key}", "x" * 300_000)
        assert leader.api.write_key("key", "new")
        assert client.api.keys("key") == {"key": "new"}
        assert server_of(client) != sick.name
    assert set(statuses) == {200}


def test_agent_that_starts_beside_its_frozen_server_uses_the_servers_that_it_knew(processes: Processes) -> None:
    cluster = ProcessCluster(processes, SERVERS, ["c1"])
    cluster.start()
    cluster.wait_until_healthy()
    agent = cluster.agents["s3"]
    assert agent.process.stop() == 0
    server = processes.start([*ROSTRA, "server", *(flag for flag in agent.argv[1:] if flag != "-server")])
    eventually("the server's unit runs", (agent.data_dir / "server-unit").exists, 30)
    processes.restart(agent)
    cluster.wait_until_healthy()
    cluster.lead("s1")
    eventually("the servers are known", lambda: servers_known_to(agent, cluster) == len(SERVERS))
    assert cluster.agents["s1"].api.write_key("key", "value")
    assert agent.process.stop() == 0

    freeze(server.pid)
    try:
        processes.restart(agent)
        eventually("a read through another server", lambda: agent.api.keys("key") == {"key": "value"}, 20)
        assert server_of(agent) != agent.name
    finally:
        send(server.pid, signal.SIGCONT)

    eventually("the return to its own server", lambda: server_of(agent) == agent.name, 60)
