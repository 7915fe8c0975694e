"""A malformed value stops the agent, unless Consul accepts it or its meaning is clear."""

from dataclasses import replace

import pytest

from tests.support.agent.config import error_of, nested, of


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("advertise_addr_ipv4", "0.0.0.0"),
        ("advertise_addr_wan_ipv4", "0.0.0.0"),
        ("dns_config.max_stale", "-5s"),
        ("retry_join_wan", ["provider=unknown"]),
        ("start_join_wan", ["provider=unknown"]),
        ("primary_gateways", ["provider=unknown"]),
    ],
)
def test_unusable_value_that_consul_accepts_is_replaced_with_a_warning(key, value):
    config = of(nested(key, value), "-server")
    (concern,) = config.concerns
    assert f"{key}: " in concern
    assert config == replace(of("", "-server"), warnings=config.warnings, concerns=(concern,))


@pytest.mark.parametrize(
    ("key", "value", "name", "applies"),
    [
        ("enable_syslog", 1, "enable_syslog", True),
        ("connect.enabled", 0, "mesh_enabled", False),
        ("tls.grpc.verify_incoming", 1, "grpc_verify", True),
        ("ports.expose_min_port", "21600", "expose_min_port", 21600),
        ("auto_encrypt.dns_san", "a.example", "auto_encrypt_dns_san", ("a.example",)),
        ("serf_lan_allowed_cidrs", "127.0.0.0/8", "node_networks", ("127.0.0.0/8",)),
    ],
)
def test_value_with_a_clear_meaning_applies_with_a_warning(key, value, name, applies):
    config = of(nested(key, value))
    assert getattr(config, name) == applies
    assert len(config.concerns) == 1


def test_numeric_recovery_token_is_refused_and_not_shown():
    error = error_of("acl_agent_master_token = 918273")
    assert "acl_agent_master_token" in error
    assert "918273" not in error


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("tls.grpc.verify_incoming", "yes"),
        ("tls.grpc.verify_incomming", True),
        ("tls_cipher_suites", 1),
        ("ca_path", True),
        ("acl_datacenter", True),
        ("serf_lan_allowed_cidrs", ["lan"]),
        ("serf_lan", "eth1"),
        ("primary_datacenter", ["dc0"]),
        ("primary_datacenter", "dc0 "),
        ("autopilot.min_quorum", "three"),
        ("tls.internal_rpc", "verify_incoming"),
        ("log_file", [1.5]),
        ("retry_join_wan", 7),
    ],
)
def test_malformed_value_is_an_error(key, value):
    assert key in error_of(nested(key, value))
