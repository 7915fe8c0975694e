"""How the bootstrap of `rostra connect envoy` reaches the agent, and which name it verifies."""

import json

import pytest


@pytest.fixture
def agent_cluster(rostra_cli, agent, tmp_path):
    assert rostra_cli("tls", "ca", "create").status == 0
    agent.on("GET", "/v1/agent/service/p", {"ID": "p", "Kind": "connect-proxy", "Service": "p"})
    agent.on("GET", "/v1/catalog/datacenters", ["dc1"])

    def bootstrap(*flags):
        done = rostra_cli("connect", "envoy", "-bootstrap", "-proxy-id=p", "-grpc-ca-file=consul-agent-ca.pem", *flags)
        assert done.status == 0, done.err
        return json.loads(done.out)["static_resources"]["clusters"][0]

    return bootstrap


@pytest.fixture(autouse=True)
def in_empty_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("flags", "name"),
    [
        (["-grpc-addr=unix://alloc/tmp/consul_grpc.sock"], None),
        (["-grpc-addr=unix:///run//grpc.sock"], None),
        (["-grpc-addr=unix://alloc/tmp/consul_grpc.sock", "-tls-server-name=n1"], "n1"),
        (["-grpc-addr=https://localhost:8503"], "localhost"),
    ],
)
def test_name_is_verified_only_if_there_is_one(agent_cluster, flags, name):
    tls = agent_cluster(*flags)["transport_socket"]["typed_config"]
    trust = tls["common_tls_context"]["validation_context"]
    assert "BEGIN CERTIFICATE" in trust.pop("trusted_ca")["inline_string"]
    assert tls.get("sni") == name
    assert f'"{name}"' in json.dumps(trust) if name else not trust


def test_socket_path_of_the_agent_is_used_unchanged(agent_cluster, agent):
    agent.on("GET", "/v1/agent/self", {"DebugConfig": {"GRPCAddrs": ["unix:///run/tcp/grpc.sock"]}})
    assert '"/run/tcp/grpc.sock"' in json.dumps(agent_cluster()["load_assignment"])


@pytest.mark.parametrize(
    ("kind", "has_limit"),
    [("connect-proxy", False), ("terminating-gateway", False), ("ingress-gateway", True), ("api-gateway", True)],
)
def test_only_gateways_for_outside_clients_limit_cancelled_streams(rostra_cli, agent, kind, has_limit):
    agent.on("GET", "/v1/agent/service/p", {"ID": "p", "Kind": kind, "Service": "p"})
    agent.on("GET", "/v1/catalog/datacenters", ["dc1"])
    done = rostra_cli("connect", "envoy", "-bootstrap", "-proxy-id=p", "-grpc-addr=localhost:8502")
    runtime = json.loads(done.out)["layered_runtime"]["layers"][0]["static_layer"]
    assert ("overload.premature_reset_total_stream_count" not in runtime) == has_limit
