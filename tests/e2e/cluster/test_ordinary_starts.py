"""Starts that are usual in containers and fleets: new host names and addresses, late servers, one bootstrap_expect."""

import shutil
import sys
from dataclasses import replace

import pytest

from rostra.runtime.tls.join_token import parse_join_token
from rostra.runtime.tls.secret import generate_secret
from tests.support.processes import Agent, Ports, Processes, eventually, new_host, run

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

PORTS = Ports.free("127.0.0.1")
WITH_HOST_NAME = """
import os, socket, sys
from rostra.cli.main import main
socket.gethostname = lambda: os.environ["HOSTNAME"]
sys.exit(main())
"""
ALONE = ("-server", "-bootstrap-expect=1")


def start(processes: Processes, volume: str, host_name: str, *flags: str, host: str = "") -> Agent:
    """Start an agent without a node name, on the data directory `volume`, by default with a new address."""
    host = host or new_host()
    data_dir = processes.directory / volume
    argv = ["agent", *flags, f"-bind={host}", f"-client={host}", f"-data-dir={data_dir}", *PORTS.flags]
    env = {"HOSTNAME": host_name, "XDG_STATE_HOME": str(processes.directory / f"home-{host_name}")}
    process = processes.start([sys.executable, "-c", WITH_HOST_NAME, *argv], env=env)
    return Agent(host_name, host, PORTS, process, argv, data_dir, processes.env)


def wait_for_members(agent: Agent, **expected: Agent) -> None:
    def are_alive() -> bool:
        alive = {one["Name"]: one["Addr"] for one in agent.api.get("/v1/agent/members").json() if one["Status"] == 1}
        assert alive == {name: one.host for name, one in expected.items()}
        return True

    eventually("exactly these members are alive", are_alive, 40)


def wait_for_log(agent: Agent, text: str) -> None:
    eventually(f"it logs {text!r}", lambda: text in agent.process.log, 30)


@pytest.mark.long
def test_recreated_nodes_keep_their_names_and_a_first_join_waits_for_a_moved_server(processes: Processes) -> None:
    server = start(processes, "server", "s1", *ALONE)
    wait_for_members(server, s1=server)
    token = parse_join_token(server.said("join-token", "create"))
    token = replace(token, servers=((token.servers[0][0], "ab" * 16),))  # as if its server had been replaced
    server.process.stop()
    host = new_host()
    joining = (f'-hcl=join_token = "{token}"', f"-retry-join=exec=echo {host}", "-retry-interval=1s")
    client = start(processes, "client", "c1", *joining)
    stopped = start(processes, "stopped", "c2", *joining)
    limited = start(processes, "limited", "c3", *joining, "-retry-max=1")
    wait_for_log(stopped, "cannot join; retrying")
    assert stopped.process.stop() == 0
    assert limited.process.wait(20) == 1
    assert "retry_max" in limited.process.log

    run(["chmod", "-R", "g+rw", processes.directory / "server"])
    server = start(processes, "server", "s1-again", *ALONE, host=host)
    wait_for_members(server, s1=server, c1=client)
    assert 'keeps its name "s1"' in server.process.log
    assert (processes.directory / "server/tls/node.key").stat().st_mode & 0o777 == 0o600

    wait_for_members(client, s1=server, c1=client)
    client.process.stop()
    client = start(processes, "client", "c1-again", *joining)
    wait_for_members(client, s1=server, c1=client)

    run(["cp", "-a", processes.directory / "client", processes.directory / "clone"])
    wait_for_log(start(processes, "clone", "clone", *joining), "so its clone at")


@pytest.mark.long
def test_cluster_with_one_bootstrap_expect_is_recreated_and_never_bootstrapped_again(processes: Processes) -> None:
    encrypt = f"-encrypt={generate_secret()}"
    expecting = ("-server", "-bootstrap-expect=3", encrypt)
    agents: list[Agent] = []
    for suffix in ("", "-again"):
        for agent in agents:
            agent.process.kill_tree()
        s1 = start(processes, "s1", f"s1{suffix}", *expecting)
        joining = (encrypt, f"-retry-join={s1.host}")
        s2 = start(processes, "s2", f"s2{suffix}", "-server", *joining)
        s3 = start(processes, "s3", f"s3{suffix}", "-server", *joining)
        client = start(processes, "c1", f"c1{suffix}", *joining)
        agents = [s1, s2, s3, client]
        for agent in agents:
            wait_for_members(agent, s1=s1, s2=s2, s3=s3, **{client.name: client})

    s1.process.stop()
    shutil.rmtree(processes.directory / "s1")
    added = [start(processes, name, name, "-server", *joining) for name in ("s4", "s5")]
    wiped = start(processes, "s1", "wiped", *expecting, host=s1.host)
    for agent in (wiped, *added):
        wait_for_log(agent, "waiting to be admitted")
        assert "cluster proposed" not in agent.process.log
