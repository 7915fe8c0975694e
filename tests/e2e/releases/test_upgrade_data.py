"""A secured cluster that an earlier release has filled keeps its data and its protection through an upgrade."""

import time
from collections.abc import Mapping
from contextlib import closing

import jwt
import pytest

from rostra.wire.feature_level import LEVEL
from tests.support.hosts.rebuild import secrets_in
from tests.support.mesh.two_services import register
from tests.support.processes import (
    Agent,
    EchoServer,
    Ports,
    ProcessCluster,
    Processes,
    eventually,
)
from tests.support.releases import VERSIONS, release
from tests.support.upgrades.data import (
    COMMON_READS,
    ISSUER_KEY,
    SECURED_READS,
    call,
    differences,
    fill,
    fill_secured,
    init,
    read_all,
    restart,
)

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


@pytest.mark.parametrize("version", VERSIONS)
def test_cluster_with_acls_keeps_its_data_and_permissions(processes: Processes, version: str) -> None:
    old = release(version, processes.directory)
    ports = Ports.free("127.0.0.1")
    server, printed = init(processes, "s1", ports, old)
    management, join_token = secrets_in(printed)
    client, _ = init(processes, "c1", ports, old, join_token)
    unused_join_token = call(server, "PUT", "operator/join-token", {}, management)["Token"]
    fill(server, management)
    reader = fill_secured(server, management)
    identities = {"ServiceIdentities": [{"ServiceName": "web"}, {"ServiceName": "api"}]}
    services_token = call(server, "PUT", "acl/token", identities, management)["SecretID"]
    reads = COMMON_READS + SECURED_READS

    def assert_permissions() -> None:
        for agent in (server, client):
            assert agent.api.get(f"/v1/kv/app/binary?raw&token={reader}").body == bytes(range(256))
            assert agent.api.get(f"/v1/kv/secret/password?token={reader}").status == 403
            assert agent.api.put(f"/v1/kv/app/new?token={reader}", b"1").status == 403
            assert agent.api.get("/v1/kv/app/binary").status == 403

    with closing(EchoServer(client.host, "api")) as api:
        mesh = register(client, api, token=services_token)
        eventually("web reaches api", mesh.greeted, 30)
        before = read_all(server, reads, management)
        assert all(before.values())
        snapshot = server.api.get(f"/v1/snapshot?token={management}").body

        for agent in (server, client):  # after the server, the old client runs with a new server
            restart(processes, agent, {})
            eventually("both agents know a leader", lambda: server.answers() and client.answers(), 30)
            assert differences(before, read_all(agent, reads, management)) == []
            assert_permissions()
            eventually("web reaches api", mesh.greeted, 30)
            eventually("the agent's token still serves DNS", lambda: client.dig("s1.node.consul") == [server.host])

        eventually(
            "the new level", lambda: call(server, "GET", "operator/features", None, management)["Level"] == LEVEL
        )
        bearer = jwt.encode({"sub": "job", "iat": time.time(), "exp": time.time() + 600}, ISSUER_KEY, "ES256")
        login = call(client, "POST", "acl/login", {"AuthMethod": "jobs", "BearerToken": bearer})
        assert client.api.get(f"/v1/kv/app/binary?token={login['SecretID']}").status == 200
        server.said("audit", "verify", f"-token={management}")
        init(processes, "c2", ports, {}, unused_join_token)
        server.said("intention", "create", f"-token={management}", "-replace", "-deny", "web", "api")
        eventually("the deny takes effect", lambda: not mesh.greeted())
        versions = call(server, "GET", "rostra/history/intention?source=web&destination=api", None, management)[
            "Versions"
        ]
        assert [(one["Action"], one["Value"]["Action"]) for one in versions] == [
            ("changed", "deny"),
            ("created", "allow"),
        ]

        call(server, "PUT", "snapshot", snapshot, management)
        eventually("the old snapshot's intention allows the call again", mesh.greeted, 30)
        assert_permissions()


@pytest.mark.long
def test_cluster_with_a_shared_secret_keeps_its_data_and_intentions(processes: Processes) -> None:
    """Without ACLs, a cluster is secured by `encrypt`, mutual TLS and intentions."""
    cluster = ProcessCluster(processes, ["s1"], ["c1"])
    cluster.start(env=release(VERSIONS[0], processes.directory))
    cluster.wait_until_healthy()
    server = cluster.agents["s1"]
    client = cluster.agents["c1"]
    fill(server)
    call(server, "POST", "connect/intentions", {"SourceName": "*", "DestinationName": "*", "Action": "deny"})
    with closing(EchoServer(client.host, "api")) as api:
        mesh = register(client, api)
        eventually("web reaches api", mesh.greeted, 30)
        before = read_all(server, COMMON_READS)
        for agent in (server, client):
            restart(processes, agent, {})
            cluster.wait_until_healthy()
            assert differences(before, read_all(agent, COMMON_READS)) == []
            eventually("web reaches api", mesh.greeted, 30)
        server.said("intention", "delete", "web", "api")
        eventually("the stored deny for all takes effect", lambda: not mesh.greeted())


@pytest.mark.parametrize("version", VERSIONS)
def test_released_metrics_keep_their_names(processes: Processes, version: str) -> None:
    def start(name: str, environment: Mapping[str, str]) -> Agent:
        agent = processes.agent(name, "-dev", env=environment)
        eventually("the agent is ready", agent.is_registered, 15)
        agent.api.write_key("a", "1")
        return agent

    def names(agent: Agent) -> set[str]:
        metrics = call(agent, "GET", "agent/metrics")
        return {metric["Name"] for kind in ("Gauges", "Counters", "Samples") for metric in metrics[kind]}

    old = start("old", release(version, processes.directory))
    new = start("new", {})
    # Some gauges are set periodically. The capacity gauges have the longest interval, so they appear last.
    eventually("the release reports its capacity", lambda: "consul.server.bounds.memory" in names(old), 60)
    released = names(old) - {"consul.part.status"}  # it exists only while a part has a problem

    def none_is_missing() -> bool:
        assert released - names(new) == set()
        return True

    eventually("every released metric appears", none_is_missing, 60)
