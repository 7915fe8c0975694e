"""A cluster with default-deny ACLs: revoked permissions take effect everywhere at once."""

import json
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest
from dnslib import RCODE, DNSRecord

from tests.support.acl.default_deny import CLOSED, MANAGEMENT
from tests.support.mesh.two_services import register
from tests.support.processes import Answer, EchoServer, ProcessCluster, Processes, dig, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


@pytest.fixture(scope="module")
def closed(module_processes: Processes) -> ProcessCluster:
    cluster = ProcessCluster(module_processes, ["s1", "s2", "s3"], ["c1"], CLOSED)
    cluster.start()
    for name in cluster.agents:
        eventually(f"{name} is registered", lambda name=name: name in _nodes(cluster), 40)  # type: ignore[misc]
    return cluster


def _nodes(cluster: ProcessCluster) -> list[str]:
    answer = ask(cluster, "s1", "GET", "/v1/catalog/nodes")
    return [node["Node"] for node in json.loads(answer.body)] if answer.status == 200 else []


def ask(
    cluster: ProcessCluster, name: str, method: str, path: str, body: Any = None, token: str = MANAGEMENT
) -> Answer:
    separator = "&" if "?" in path else "?"
    return cluster.agents[name].api.request(method, f"{path}{separator}token={token}", body, timeout_s=30)


def reader(cluster: ProcessCluster) -> tuple[str, str]:
    """(the ID of a policy that reads keys, the secret of a token with it)."""
    rules = (
        'key_prefix "" { policy = "read" } service_prefix "" { policy = "read" } agent_prefix "" { policy = "read" }'
    )
    policy = json.loads(ask(cluster, "s1", "PUT", "/v1/acl/policy", {"Name": "reader", "Rules": rules}).body)["ID"]
    token = json.loads(ask(cluster, "s2", "PUT", "/v1/acl/token", {"Policies": [{"ID": policy}]}).body)["SecretID"]
    return policy, token


@pytest.mark.parametrize("at", ["s1", "c1"])
def test_service_registered_with_its_own_token_can_be_deregistered(closed: ProcessCluster, at: str) -> None:
    def is_listed() -> bool:
        return "passing-by" in ask(closed, at, "GET", "/v1/catalog/services").json()

    assert ask(closed, at, "PUT", "/v1/agent/service/register", {"Name": "passing-by"}).status == 200
    eventually("the catalog has it", is_listed)
    gone = ask(closed, at, "PUT", "/v1/agent/service/deregister/passing-by")
    assert gone.status == 200
    assert gone.headers["X-Rostra-Sync-Error"] in (None, "the servers did not answer in time")  # and no refusal
    eventually("the catalog has it no more", lambda: not is_listed())


@pytest.mark.parametrize("at", ["s1", "c1"])
def test_revoked_permission_ends_blocking_queries_and_invalidates_cached_responses(
    closed: ProcessCluster, at: str
) -> None:
    policy, token = reader(closed)
    assert ask(closed, "s1", "PUT", "/v1/kv/a", b"1").status == 200
    read = eventually("the token is known", lambda: _granted(ask(closed, at, "GET", "/v1/kv/a", token=token)), 10)
    for _ in range(3):  # the answer is stored by then
        assert ask(closed, at, "GET", "/v1/kv/a", token=token).status == 200
        assert ask(closed, at, "GET", "/v1/agent/self", token=token).status == 200
    parked: list[Answer] = []
    wait = threading.Thread(
        target=lambda: parked.append(
            ask(closed, at, "GET", f"/v1/kv/a?index={read.headers['X-Consul-Index']}&wait=60s", token=token)
        )
    )
    wait.start()
    assert ask(closed, "s3", "DELETE", f"/v1/acl/policy/{policy}").status == 200
    refused = ask(closed, at, "GET", "/v1/kv/a", token=token)
    assert refused.status == 403
    assert "lacks permission 'key:read'" in refused.body.decode()
    assert ask(closed, at, "GET", "/v1/agent/self", token=token).status == 403
    wait.join(20)
    assert [answer.status for answer in parked] == [403]


def test_filtered_list_is_flagged_for_callers_with_a_token(closed: ProcessCluster) -> None:
    rules = 'key_prefix "many/a" { policy = "read" } node "s1" { policy = "read" }'
    policy = json.loads(ask(closed, "s1", "PUT", "/v1/acl/policy", {"Name": "some", "Rules": rules}).body)["ID"]
    token = json.loads(ask(closed, "s1", "PUT", "/v1/acl/token", {"Policies": [{"ID": policy}]}).body)["SecretID"]
    for at in range(40):
        assert ask(closed, "s1", "PUT", f"/v1/kv/many/{'ab'[at == 39]}{at}", b"").status == 200

    def hides(path: str, at: str = "c1", token: str = token) -> bool:
        answer = ask(closed, at, "GET", path, token=token)
        assert answer.status == 200, answer
        return answer.headers.get("X-Consul-Results-Filtered-By-ACLs") == "true"

    eventually("the token is known", lambda: _granted(ask(closed, "c1", "GET", "/v1/kv/many/a0", token=token)), 10)
    assert all(hides(path) for path in ("/v1/kv/many/?recurse", "/v1/kv/many/?recurse&index=1", "/v1/catalog/nodes"))
    assert hides("/v1/agent/members")
    assert hides("/v1/kv/many/?recurse", "s1")
    assert not any(hides(path) for path in ("/v1/kv/many/a?recurse", "/v1/kv/many/a0"))
    assert not any(hides(path, token=MANAGEMENT) for path in ("/v1/kv/many/?recurse", "/v1/agent/members"))
    assert not hides("/v1/catalog/nodes", token="")


def test_services_connect_with_least_privilege_tokens(closed: ProcessCluster) -> None:
    identities = [{"ServiceName": "web"}, {"ServiceName": "api"}]
    token = json.loads(ask(closed, "s1", "PUT", "/v1/acl/token", {"ServiceIdentities": identities}).body)["SecretID"]
    agent = closed.agents["c1"]
    api = EchoServer(agent.host, "api")
    eventually("the token is known", lambda: _granted(ask(closed, "c1", "GET", "/v1/acl/token/self", token=token)), 10)
    mesh = register(agent, api, token=token)
    assert not mesh.greeted()  # no intention allows it
    allow = {"SourceName": "web", "DestinationName": "api", "Action": "allow"}
    assert ask(closed, "s2", "POST", "/v1/connect/intentions", allow).status == 200
    eventually("web reaches api", mesh.greeted, 20)
    api.close()


def test_dns_answers_with_the_agents_default_token(closed: ProcessCluster) -> None:
    agent = closed.agents["c1"]
    assert ask(closed, "s1", "PUT", "/v1/catalog/register", {"Node": "far", "Address": "10.9.9.9"}).status == 200
    assert "10.9.9.9" not in dig(agent.host, agent.ports.dns, "far.node.consul")
    token = {"Token": MANAGEMENT}
    assert ask(closed, "c1", "PUT", "/v1/agent/token/default", token).status == 200
    try:
        eventually("DNS knows the node", lambda: "10.9.9.9" in dig(agent.host, agent.ports.dns, "far.node.consul"), 10)
    finally:
        assert ask(closed, "c1", "PUT", "/v1/agent/token/default", {"Token": ""}).status == 200
    eventually("and then not", lambda: "10.9.9.9" not in dig(agent.host, agent.ports.dns, "far.node.consul"), 10)


def test_no_dns_query_fails_while_the_default_token_is_replaced(closed: ProcessCluster) -> None:
    agent = closed.agents["c1"]
    instance = {"Node": "steady", "Address": "10.9.9.8", "Service": {"Service": "steady"}}
    assert ask(closed, "s1", "PUT", "/v1/catalog/register", instance).status == 200
    questions = [("steady.service.consul", "A"), ("steady.node.consul", "A"), ("8.9.9.10.in-addr.arpa", "PTR")]

    def replace_token() -> str:
        token = ask(closed, "s1", "PUT", "/v1/acl/token", {"Policies": [{"Name": "global-management"}]}).json()
        assert ask(closed, "c1", "PUT", "/v1/agent/token/default", {"Token": token["SecretID"]}).status == 200
        return token["AccessorID"]

    def rotate(previous: str) -> None:
        for _ in range(20):
            current = replace_token()
            assert ask(closed, "s1", "DELETE", f"/v1/acl/token/{previous}").status == 200
            previous = current

    results = Counter[tuple[str, int]]()
    try:
        with ThreadPoolExecutor(1) as pool:
            rotating = pool.submit(rotate, replace_token())
            while not rotating.done():
                for question in questions:
                    packet = DNSRecord.question(*question).send(agent.host, agent.ports.dns, timeout=30)
                    reply = DNSRecord.parse(packet)
                    results[RCODE[reply.header.rcode], len(reply.rr)] += 1
            rotating.result()
    finally:
        assert ask(closed, "c1", "PUT", "/v1/agent/token/default", {"Token": ""}).status == 200
    assert set(results) == {("NOERROR", 1)}, results


def _granted(answer: Answer) -> Answer:
    assert answer.status == 200, answer.body
    return answer


def test_request_without_a_token_gets_no_data(closed: ProcessCluster) -> None:
    for name in ("s2", "c1"):
        api = closed.agents[name].api
        assert api.request("GET", "/v1/catalog/services").body == b"{}"
        assert api.request("GET", "/v1/kv/a").status == 403
        assert api.request("PUT", "/v1/kv/a", b"2").status == 403
        assert api.request("GET", "/v1/agent/metrics").status == 403
        assert api.request("PUT", "/v1/agent/service/register", {"Name": "x"}).status == 403
        assert api.request("GET", "/v1/status/leader").status == 200
