"""An upgraded host keeps the drain time of the release that it ran, even if it had no proxy."""

from __future__ import annotations

import json

import pytest

from tests.support.processes import Agent, ProcessCluster, Processes, eventually, free_port
from tests.support.releases import release

pytestmark = [pytest.mark.slow, pytest.mark.e2e, pytest.mark.long]


def drains(agent: Agent, name: str) -> bool:
    sidecar = {"Port": free_port(agent.host), "Proxy": {"Config": {"supervise": False}}}
    agent.api.done("/v1/agent/service/register", {"Name": name, "Connect": {"SidecarService": sidecar}})
    agent.api.put(f"/v1/agent/service/deregister/{name}")
    return f"deregistered proxy is draining: proxy={name}" in agent.process.log


@pytest.mark.parametrize(("version", "expected"), [("0.5.0.dev0", False), ("0.5.0.dev1", True)])
def test_default_outlasts_upgrade_restart_and_reload(processes: Processes, version: str, expected: bool) -> None:
    cluster = ProcessCluster(processes, ["s1"], ["c1"])
    cluster.start(env=release(version, processes.directory))
    cluster.wait_until_healthy()
    for name in ("upgraded", "restarted"):
        for node in ("s1", "c1"):
            cluster.agents[node].process.stop()
            cluster.start(node)
            eventually("the agent is back", cluster.agents[node].is_registered, 30)
        for agent in cluster.agents.values():
            assert drains(agent, name) == expected, agent.name
    for agent in cluster.agents.values():
        agent.api.put("/v1/agent/reload")
        assert drains(agent, "reloaded") == expected, agent.name
    own = cluster.ports
    settings = {
        "server": True,
        "data_dir": f"{processes.directory}/s1",
        "bind_addr": cluster.hosts["s1"],
        "client_addr": cluster.hosts["s1"],
        "ports": {"http": own.http, "dns": own.dns, "serf_lan": own.serf, "server": own.server},
    }
    file = processes.directory / "s1.json"
    file.write_text(json.dumps(settings))
    report = cluster.agents["s1"].rostra("doctor", f"-config-file={file}").out
    assert ('drain_timeout = "30s"' in " ".join(report.split())) != expected
