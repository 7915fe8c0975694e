"""A secured cluster that an earlier release has filled keeps its data and its protection through an upgrade."""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from contextlib import closing
from typing import Any

import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from rostra.wire.feature_level import LEVEL
from tests.e2e.cluster.test_rebuild import secrets_in
from tests.e2e.mesh.test_mesh import register
from tests.support.processes import (
    ROSTRA,
    Agent,
    Cluster,
    Done,
    EchoServer,
    Ports,
    Processes,
    eventually,
    new_host,
    run,
)
from tests.support.releases import LEVEL_1, LEVELS, PREVIOUS_LEVEL_VERSION, VERSIONS, release, versions_with_long

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

#: From this feature level on, a release records the creation of an intention.
HISTORY_LEVEL = 6
ISSUER_KEY = ec.generate_private_key(ec.SECP256R1())
#: Reads of what every release stores, and of what only releases with ACLs store.
COMMON_READS = (
    "kv/?recurse",
    "catalog/service/external",
    "health/checks/external",
    "session/list",
    "connect/intentions",
    "connect/ca/roots",
)
SECURED_READS = (
    "acl/tokens",
    "acl/policies",
    "acl/policy/name/readers",
    "acl/roles",
    "acl/auth-methods",
    "acl/binding-rules",
    "config/service-defaults",
    "config/service-resolver",
    "connect/ca/configuration",
    "operator/autopilot/configuration",
    "query",
)


def call(agent: Agent, method: str, path: str, body: Any = None, token: str = "") -> Any:
    """Send a request that must succeed, and return its JSON."""
    answer = agent.api.request(method, f"/v1/{path}{'&' if '?' in path else '?'}token={token}", body)
    assert answer.status == 200, f"{method} {path}: {answer.status} {answer.text}"
    return json.loads(answer.body or "null")


def read_all(agent: Agent, paths: tuple[str, ...], token: str = "") -> dict[str, Any]:
    return {path: call(agent, "GET", path, token=token) for path in paths}


def differences(before: Any, after: Any, where: str = "") -> list[str]:
    """List the values of `before` that `after` lacks or has changed. A later release may add fields."""
    if isinstance(before, dict) and isinstance(after, dict):
        return [d for key, value in before.items() for d in differences(value, after.get(key), f"{where}.{key}")]
    if isinstance(before, list) and isinstance(after, list) and len(before) == len(after):
        return [d for n, pair in enumerate(zip(before, after)) for d in differences(*pair, f"{where}[{n}]")]
    return [] if before == after else [f"{where}: {before!r} became {after!r}"]


def fill(agent: Agent, token: str = "") -> None:
    """Write one of each kind of object that every release stores."""
    call(agent, "PUT", "kv/app/binary?flags=42", bytes(range(256)), token)
    call(agent, "PUT", "kv/secret/password", "pässword".encode(), token)
    service = {"Service": "external", "Port": 443, "Tags": ["v1"], "Meta": {"team": "a"}}
    check = {"CheckID": "up", "Name": "up", "Status": "passing", "ServiceID": "external"}
    node = {"Node": "elsewhere", "Address": "192.0.2.7", "Service": service, "Check": check}
    call(agent, "PUT", "catalog/register", node, token)
    session = call(agent, "PUT", "session/create", {"Node": "elsewhere", "NodeChecks": ["up"], "Name": "holder"}, token)
    assert call(agent, "PUT", f"kv/app/lock?acquire={session['ID']}", b"held", token) is True
    call(agent, "POST", "connect/intentions", {"SourceName": "web", "DestinationName": "api", "Action": "allow"}, token)


def restart(processes: Processes, agent: Agent, version: Mapping[str, str]) -> None:
    agent.process.stop()
    agent.env = {**processes.env, **version}
    agent.process = processes.start([*ROSTRA, *agent.argv], env=version)


def init(
    processes: Processes, name: str, ports: Ports, version: Mapping[str, str], join: str = ""
) -> tuple[Agent, Done]:
    """Set up a host with `rostra init` and start its agent. Returns the agent and the output of `init`."""
    host = new_host()
    config = processes.directory / f"{name}.d"
    data = processes.directory / name
    config.mkdir()
    numbers = {"http": ports.http, "dns": ports.dns, "server": ports.server, "serf_lan": ports.serf}
    (config / "ports.json").write_text(json.dumps({"client_addr": host, "ports": numbers}))
    env = {**processes.env, **version, "CONSUL_HTTP_ADDR": f"{host}:{ports.http}"}
    flags = [f"-node={name}", f"-bind={host}", f"-config-dir={config}", f"-data-dir={data}"]
    done = run([*ROSTRA, "init", *flags, *([f"-join={join}"] if join else [])], env=env, timeout_s=40)
    assert done.status == 0, done.err
    argv = ["agent", f"-config-dir={config}"]
    agent = Agent(name, host, ports, processes.start([*ROSTRA, *argv], env=version), argv, data, env)
    eventually(f"{name} knows a leader", agent.answers, 30)
    return agent, done


def fill_secured(server: Agent, management: str) -> str:
    """Write ACL objects, configuration entries and a rotated CA. Returns a token that may only read below `app/`."""

    def put(path: str, body: Any) -> Any:
        return call(server, "PUT", path, body, management)

    put("acl/policy", {"Name": "readers", "Rules": 'key_prefix "app/" { policy = "read" }'})
    put("acl/role", {"Name": "reading", "Policies": [{"Name": "readers"}]})
    reader = put("acl/token", {"Description": "reader", "Roles": [{"Name": "reading"}], "ExpirationTTL": "12h"})
    public_key = ISSUER_KEY.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()
    method = {"JWTValidationPubKeys": [public_key], "JWTSupportedAlgs": ["ES256"], "ClaimMappings": {"sub": "name"}}
    put("acl/auth-method", {"Name": "jobs", "Type": "jwt", "Config": method})
    put("acl/binding-rule", {"AuthMethod": "jobs", "BindType": "role", "BindName": "reading"})
    put("config", {"Kind": "service-defaults", "Name": "external", "Protocol": "http"})
    put("config", {"Kind": "service-resolver", "Name": "external", "ConnectTimeout": "7s"})
    call(server, "POST", "query", {"Name": "nearest", "Service": {"Service": "external"}}, management)
    server.said("connect", "ca", "rotate", f"-token={management}")
    return str(reader["SecretID"])


@pytest.mark.parametrize("version", versions_with_long("0.2.0.dev0", among=VERSIONS[1:]))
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
            ("created" if LEVELS[version] >= HISTORY_LEVEL else "existing", "allow"),
        ]

        call(server, "PUT", "snapshot", snapshot, management)
        eventually("the old snapshot's intention allows the call again", mesh.greeted, 30)
        assert_permissions()


@pytest.mark.nightly
def test_cluster_with_a_shared_secret_keeps_its_data_and_intentions(processes: Processes) -> None:
    """Release 0.1.0 has no ACLs. Its clusters are secured by `encrypt`, mutual TLS and intentions."""
    cluster = Cluster(processes, ["s1"], ["c1"])
    cluster.start(env=release("0.1.0", processes.directory))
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


@pytest.mark.nightly
def test_servers_of_level_1_must_be_upgraded_together_and_the_log_says_so(processes: Processes) -> None:
    cluster = Cluster(processes, ["s1", "s2", "s3"], ["c1"])
    cluster.start(env=release(LEVEL_1, processes.directory))
    cluster.wait_until_healthy()
    s1, s2, s3, client = cluster.agents.values()
    call(client, "PUT", "kv/before", b"1")

    restart(processes, s1, {})
    advice = "stop all servers, upgrade them, and start them together"
    for agent in (s1, s2, s3):
        eventually(f"the log of {agent.name} says what to do", lambda a=agent: advice in a.process.log, 30)
    eventually("the old servers still accept writes", lambda: s2.api.write_key("meanwhile", "2"), 30)

    for agent in (s1, s2, s3):
        agent.process.stop()
    cluster.start("s1", "s2", "s3")
    cluster.wait_until_healthy()
    assert client.api.write_key("after", "3")  # through a client agent that is still of level 1
    for agent in cluster.agents.values():
        assert agent.api.keys("") == {"before": "1", "meanwhile": "2", "after": "3"}
    eventually("the new level", lambda: call(s1, "GET", "operator/features")["Level"] == LEVEL)


@pytest.mark.parametrize("version", versions_with_long(PREVIOUS_LEVEL_VERSION, VERSIONS[-1], among=VERSIONS[3:]))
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
