"""Keys that an earlier release ignored keep accepting values of another type whose meaning is clear."""

import pytest

from rostra.agent.config import ConfigErrors, load

AES_128 = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"
AES_256 = "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"


@pytest.mark.parametrize(
    ("text", "name", "value"),
    [
        ('connect { enabled = "false" }', "mesh_enabled", False),
        ('auto_reload_config = "true"', "auto_reload", True),
        ('tls { grpc { verify_incoming = "true" } }', "grpc_verify", True),
        ('autopilot { cleanup_dead_servers = "false" }', "autopilot_cleanup", False),
        ('autopilot { max_trailing_logs = "300" }', "autopilot_trailing", 300),
    ],
)
def test_quoted_value_applies_with_a_warning(text, name, value):
    config = load(["-dev", f"-hcl={text}"])
    assert getattr(config, name) == value
    assert any("without quotes" in warning for warning in config.warnings)


def test_cipher_suites_may_be_a_list():
    config = load(["-dev", f'-hcl=tls_cipher_suites = ["{AES_128}", "{AES_256}"]'])
    assert config.https_ciphers == config.grpc_ciphers == f"{AES_128},{AES_256}"


def test_quoted_value_without_a_clear_meaning_is_refused():
    with pytest.raises(ConfigErrors, match=r"connect\.enabled: must be true or false"):
        load(["-dev", '-hcl=connect { enabled = "maybe" }'])
