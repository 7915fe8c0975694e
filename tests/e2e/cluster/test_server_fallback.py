"""A server's agent while its server process, which has its own unit, is stopped."""

import signal

import pytest

from tests.support.processes import ROSTRA, ProcessCluster, Processes, eventually, send

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

AUTOPILOT = "/v1/operator/autopilot/configuration"


def test_agent_uses_another_server_until_its_own_is_back(processes: Processes) -> None:
    cluster = ProcessCluster(processes, ["s1", "s2", "s3"])
    cluster.start()
    cluster.wait_until_healthy()
    agent = cluster.agents["s3"]
    assert agent.process.stop() == 0
    server_command = [*ROSTRA, "server", *(flag for flag in agent.argv[1:] if flag != "-server")]
    server = processes.start(server_command)
    eventually("its socket exists", (agent.data_dir / "server/core.sock").exists, 20)
    processes.restart(agent)

    def stats() -> dict:
        return agent.api.get("/v1/agent/self").json()["Stats"]

    for stop_signal in (signal.SIGTERM, signal.SIGKILL):
        cluster.wait_until_healthy()
        eventually("the agent uses its own server", lambda: stats()["core"]["state"] == "up", 20)
        send(server.pid, stop_signal)
        server.wait(20)

        assert agent.api.write_key("key", stop_signal.name)
        assert agent.api.keys("key") == {"key": stop_signal.name}
        assert stats()["core"]["state"] == "away"
        eventually("it reports no other server's Raft state as its own", lambda: "raft" not in stats(), 20)

        assert agent.api.put(AUTOPILOT, {"AutoAdmitServers": False}).status == 200

        server = processes.start(server_command)
        admitting = agent.api.put(AUTOPILOT, {"AutoAdmitServers": True}, timeout_s=60)
        assert admitting.status == 200 or "needs this host's server process" in admitting.text
        eventually("the agent has returned", lambda: "raft" in stats(), 30)
        assert agent.api.keys("key") == {"key": stop_signal.name}
