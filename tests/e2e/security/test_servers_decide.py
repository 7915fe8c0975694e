"""The servers decide whether ACLs are on, and the default policies. An agent's own settings can only be stricter."""

import json
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from tests.support.acl.default_deny import CLOSED, MANAGEMENT
from tests.support.mesh.two_services import register
from tests.support.processes import EchoServer, ProcessCluster, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

AGENT_TOKEN = f'-hcl=acl {{ tokens {{ agent = "{MANAGEMENT}" }} }}'
SNAPSHOT = "/v1/agent/connect/proxy/api-sidecar-proxy"
CHECK = "/v1/connect/intentions/check?source=web&destination=api"


def started(processes, server_flags, client_flags):
    cluster = ProcessCluster(processes, ["s1"], ["c1"])
    cluster.start("s1", flags=server_flags)
    own_node = f"/v1/health/node/s1?token={MANAGEMENT}"
    eventually("the server knows the token", lambda: cluster.agents["s1"].api.get(own_node).json(), 30)
    cluster.start("c1", flags=client_flags)
    server, client = cluster.agents.values()
    eventually("the client is a member", lambda: client.api.get(f"/v1/health/node/c1?token={MANAGEMENT}").json(), 30)
    return cluster, server, client


def restart(cluster, name, *flags):
    cluster.agents[name].process.stop()
    cluster.start(name, flags=flags)
    return cluster.agents[name]


def snapshot_of(agent):
    return agent.api.get(f"{SNAPSHOT}?token={MANAGEMENT}").json()


@pytest.mark.parametrize("block", ["", "enabled = true", "enabled = false"])
def test_lax_agent_opens_nothing_also_after_a_start_without_servers(processes, block):
    flags = [AGENT_TOKEN, f"-hcl=acl {{ {block} }}", "-hcl=offline_start { mesh = true }"]
    _, server, client = started(processes, [CLOSED], flags)
    with closing(EchoServer(client.host, "api")) as api:
        mesh = register(client, api, token=MANAGEMENT)
        assert snapshot_of(client)["DefaultAllow"] is False
        assert client.api.get(SNAPSHOT).status == 403
        assert client.api.put("/v1/agent/service/deregister/api").status == 403
        assert client.api.get(f"{CHECK}&token={MANAGEMENT}").json() == {"Allowed": False}
        intention = {"SourceName": "web", "DestinationName": "api", "Action": "allow"}
        created = client.api.request("POST", f"/v1/connect/intentions?token={MANAGEMENT}", intention).json()
        eventually("an intention opens the mesh", mesh.greeted, 30)
        client.api.request("DELETE", f"/v1/connect/intentions/{created['ID']}?token={MANAGEMENT}").json()
        eventually("the default closes it", lambda: not mesh.greeted())

        client.process.stop()
        server.process.stop()
        processes.restart(client)

        assert eventually("the stored snapshot", lambda: snapshot_of(client), 30)["DefaultAllow"] is False
        assert client.api.get(SNAPSHOT).status == 403


def test_running_agent_follows_the_servers_in_both_directions(processes):
    cluster, _, client = started(processes, [], [AGENT_TOKEN])
    with closing(EchoServer(client.host, "api")) as api:
        mesh = register(client, api, token=MANAGEMENT)
        eventually("the open mesh carries a call", mesh.greeted, 30)

        restart(cluster, "s1", CLOSED.replace('"deny"', '"allow"'))
        eventually("ACLs are on", lambda: client.api.get(f"/v1/acl/tokens?token={MANAGEMENT}").json(), 30)
        assert client.api.get("/v1/agent/self").status == 200
        assert mesh.greeted()

        restart(cluster, "s1", CLOSED)
        eventually("requests are denied", lambda: client.api.get("/v1/agent/self").status == 403, 30)
        eventually("calls are denied", lambda: not mesh.greeted())

        restart(cluster, "s1", "-hcl=acl { enabled = false }")
        eventually("requests are allowed", lambda: client.api.get(SNAPSHOT).status == 200, 30)
        eventually("calls are allowed", mesh.greeted, 30)
        assert client.api.get("/v1/acl/tokens").status == 401


def test_request_that_waits_for_the_first_server_gets_no_key(processes):
    cluster = ProcessCluster(processes, ["s1"], ["c1"])
    cluster.start("c1", flags=[AGENT_TOKEN])
    client = cluster.agents["c1"]
    with closing(EchoServer(client.host, "api")) as api, ThreadPoolExecutor() as pool:
        register(client, api, token=MANAGEMENT, supervise=False)

        def first_result():
            while (status := client.api.get(SNAPSHOT, timeout_s=60).status) >= 500:
                pass
            return status

        waiting = pool.submit(first_result)
        cluster.start("s1", flags=[CLOSED])
        assert waiting.result(60) == 403


def test_stricter_agent_keeps_its_defaults(processes):
    _, server, client = started(processes, [CLOSED.replace('"deny"', '"allow"')], [CLOSED])
    assert server.api.get("/v1/agent/self").status == 200
    assert client.api.get("/v1/agent/self").status == 403
    assert client.api.get(f"/v1/agent/self?token={MANAGEMENT}").status == 200
    assert client.api.get(f"{CHECK}&token={MANAGEMENT}").json() == {"Allowed": False}


def test_default_for_intentions_applies_without_acls(processes):
    _, _, client = started(processes, ['-hcl=default_intention_policy = "deny"'], [])
    assert client.api.get(CHECK).json() == {"Allowed": False}
    assert client.api.get("/v1/agent/self").status == 200


def test_server_that_loses_its_acl_block_keeps_enforcing(processes):
    cluster = ProcessCluster(processes, ["s1"])
    cluster.start(flags=[CLOSED])
    eventually("a write", lambda: cluster.agents["s1"].api.put(f"/v1/kv/a?token={MANAGEMENT}", b"1").json(), 30)

    server = restart(cluster, "s1")

    eventually("a read", lambda: server.api.get(f"/v1/kv/a?token={MANAGEMENT}").json(), 30)
    assert server.api.get("/v1/kv/a").status == 403
    assert "acl.enabled" in server.process.log


def test_new_server_without_acls_is_not_admitted(processes):
    cluster = ProcessCluster(processes, ["s1"], ["s2"])
    cluster.start("s1", flags=[CLOSED])
    server = cluster.agents["s1"]
    settings = json.dumps({"AutoAdmitServers": True}).encode()
    url = f"/v1/operator/autopilot/configuration?token={MANAGEMENT}"
    eventually("servers are admitted automatically", lambda: server.api.put(url, settings).status == 200, 30)

    def peers():
        return len(server.api.get(f"/v1/operator/raft/configuration?token={MANAGEMENT}").json()["Servers"])

    cluster.start("s2", flags=["-server"])
    eventually("it says why", lambda: "acl.enabled = true" in cluster.agents["s2"].process.log, 30)
    assert peers() == 1

    restart(cluster, "s2", "-server", CLOSED)
    eventually("it is admitted with the block", lambda: peers() == 2, 30)


def test_less_strict_server_is_reported_and_takes_the_others_value_once_its_setting_is_gone(processes):
    cluster = ProcessCluster(processes, ["s1", "s2", "s3"])
    cluster.start(flags=[CLOSED])

    def problems(name):
        found = cluster.agents[name].api.get(f"/v1/agent/conditions?token={MANAGEMENT}").json()["Conditions"]
        return [(one["Status"], one["Problem"]) for one in found if one["Part"] == "access policy"]

    eventually("a write", lambda: cluster.agents["s1"].api.put(f"/v1/kv/a?token={MANAGEMENT}", b"1").json(), 30)
    assert problems("s1") == []

    restart(cluster, "s3", CLOSED.replace('"deny"', '"allow"'))
    expected = ("critical", 'the servers\' ACL settings differ: s3 lacks acl.default_policy = "deny"')
    for name in cluster.agents:
        eventually(f"{name} reports it", lambda name=name: expected in problems(name), 30)
    eventually("it is stored", (processes.directory / "s3/server/access-policy.deny-requests").exists)

    server = restart(cluster, "s3", AGENT_TOKEN)
    eventually("it denies again", lambda: server.api.get("/v1/kv/a").status == 403, 30)
    eventually("the servers agree", lambda: problems("s1") == problems("s3") == [], 30)
