"""Operator commands on running agents: reload, join and leave."""

import json
import signal
import uuid
from functools import partial
from pathlib import Path

import pytest

from tests.support.processes import Agent, ProcessCluster, Processes, dig, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


def statuses(agent: Agent) -> dict[str, str]:
    lines = agent.said("members").splitlines()[1:]
    return {line.split()[0]: line.split()[2] for line in lines}


def test_reload_applies_changed_files(processes: Processes, tmp_path: Path) -> None:
    file = tmp_path / "a.hcl"
    file.write_text('service { name = "one" }')
    agent = processes.dev("r1", f"-config-dir={tmp_path}")
    file.write_text('service { name = "two" port = 2 } dns_config { service_ttl { "*" = "7s" } }')
    agent.process.send(signal.SIGHUP)
    eventually("the change is in the catalog", lambda: agent.api.passing("two") and not agent.api.passing("one"))
    answer = partial(dig, agent.host, agent.ports.dns, "+noall", "+answer", "two.service.consul", "SRV")
    eventually("DNS is told after that", lambda: answer().split()[1:4] == ["7", "IN", "SRV"])
    file.write_text('service { name = "three" } datacenter = "dc2"')
    done = agent.rostra("reload")
    assert done.status == 0
    assert done.out == "Configuration reload triggered\n"
    assert done.err == "datacenter (needs a restart) was ignored\n"
    eventually("the catalog has it", lambda: agent.api.passing("three") == ["three"])
    file.write_text('service { name = "four" ')
    refused = agent.rostra("reload")
    assert refused.status == 1, refused.err
    assert f"{file}:1:25: expected '}}'" in refused.err, refused.err
    agent.process.send(signal.SIGHUP)
    eventually("the fault is in the log", lambda: "nothing was applied" in agent.process.log)
    assert agent.api.passing("three") == ["three"]


def test_reload_applies_tokens_limits_watches_and_log_settings(processes: Processes, tmp_path: Path) -> None:
    secret = str(uuid.uuid4())
    seen = tmp_path / "seen"
    closed = f'acl {{ enabled = true default_policy = "deny" tokens {{ initial_management = "{secret}" }} }}'
    agent = processes.agent("r2", "-dev", f"-config-dir={tmp_path}", f"-hcl={closed}")
    eventually("nobody may write", lambda: agent.api.put("/v1/kv/a", b"1").status == 403, 20)
    settings = {
        "acl": {"tokens": {"default": secret}},
        "limits": {"kv_max_value_size": 4},
        "watches": [{"type": "key", "key": "a", "args": ["touch", str(seen)]}],
        "log_json": True,
    }
    (tmp_path / "a.json").write_text(json.dumps(settings))
    agent.process.send(signal.SIGHUP)
    eventually("the token counts", lambda: agent.api.put("/v1/kv/a", b"1").status == 200)
    assert agent.api.put("/v1/kv/a", b"12345").status == 413
    eventually("the watch runs", seen.exists)
    eventually("the log is JSON", lambda: '"configuration reloaded"' in agent.process.log)


def test_join_connects_an_agent_that_knows_no_server(cluster: ProcessCluster, module_processes: Processes) -> None:
    server = cluster.agents["s1"]
    alone = module_processes.agent(
        "c2", f"-encrypt={cluster.secret}", ports=cluster.ports, data_dir=module_processes.directory / "c2"
    )
    eventually("its HTTP answers", lambda: alone.api.get("/v1/agent/services").json() == {})
    wrong = alone.rostra("join", f"{server.host}:1")
    assert wrong.status == 1
    assert "Failed to join any nodes." in wrong.err
    assert alone.said("join", f"{server.host}:{server.ports.serf}").startswith("Successfully joined cluster")
    eventually("it is a member", lambda: statuses(server)["c2"] == "alive")
    assert alone.said("leave") == "Graceful leave complete\n"
    assert alone.process.wait(60) == 0


def test_a_client_that_leaves_is_out_of_the_catalog_until_it_comes_back(cluster: ProcessCluster) -> None:
    client = cluster.agents["c1"]
    server = cluster.agents["s1"]
    client.api.done("/v1/agent/service/register", {"Name": "web"})
    eventually("the catalog has it", lambda: server.api.passing("web") == ["web"])
    assert client.said("leave") == "Graceful leave complete\n"
    assert server.api.passing("web") == []
    eventually("the list of members follows", lambda: statuses(server)["c1"] == "left")
    assert client.process.wait(60) == 0
    assert server.api.get("/v1/catalog/node/c1").text == "null"
    cluster.start("c1")
    eventually("it is back", lambda: statuses(server)["c1"] == "alive" and server.api.passing("web") == ["web"])


def test_leaving_leader_is_removed_and_leave_without_quorum_is_refused(cluster: ProcessCluster) -> None:
    leader = cluster.leading()
    first, second = cluster.others(leader)
    assert leader.said("leave") == "Graceful leave complete\n"
    assert leader.process.wait(10) == 0
    eventually("the others go on", lambda: first.api.write_key("a", "1"), 20)
    eventually("it has left", lambda: statuses(first)[leader.name] == "left")
    listed = [line.split()[0] for line in first.said("operator", "raft", "list-peers").splitlines()[1:]]
    assert set(listed) == {first.name, second.name}
    second.process.kill_tree()
    eventually("it is missed", lambda: "No cluster leader" in first.rostra("leave").err, 20)
    assert first.process.popen.poll() is None
