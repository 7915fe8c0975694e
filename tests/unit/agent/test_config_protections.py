"""A new node does not start without a protection that its files ask for. A node with data starts, and says so."""

import json
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rostra.agent.config import SETTINGS, Config, ConfigErrors, load
from rostra.agent.config.protections import RESTRICTIONS
from tests.support.agent.config import BASE, error_of, nested, of

ACLS = 'acl { enabled = true default_policy = "deny" }'
#: For each restriction, a value that asks for it.
VALUES = {
    "acl_enabled": True,
    "acl_default_policy": "deny",
    "acl_lists_keys": True,
    "default_intention_policy": "deny",
    "token_management": "6f1c2a0e-8b47-4c1d-9a35-0d7e5b92c4f8",
    "https_verify": True,
    "rpc_verify": True,
    "grpc_verify": True,
    "node_networks": ["127.0.0.0/8"],
    "wan_networks": ["10.0.0.0/8"],
    "allow_write_http_from": ["127.0.0.0/8"],
    "http_block_endpoints": ["/v1/kv"],
    "check_targets": ["10.0.0.0/8"],
    "token_dirs": "/run/secrets",
}


def in_directory(directory: Path, files: dict[str, str], *flags: str) -> Config:
    for name, text in files.items():
        (directory / name).write_text(text)
    return load([*BASE, f"-config-dir={directory}", *flags])


def with_data(tmp_path: Path) -> str:
    """Return the flag for a data directory of a node that has run before."""
    (directory := tmp_path / "data").mkdir()
    (directory / "format").touch()
    return f"-data-dir={directory}"


@pytest.mark.parametrize("name", ["acl.hlc", "acl.HCL", "acl.hcl ", "acl.conf", "acl"])
def test_skipped_file_with_a_restriction_is_refused(tmp_path, name):
    with pytest.raises(ConfigErrors, match=r"not read, so its acl\.enabled, acl\.default_policy would not apply"):
        in_directory(tmp_path, {name: ACLS})


@pytest.mark.parametrize("name", ["acl.hcl.disabled", "acl.hcl.20260101", "acl.hcl.j2", "acl.bak", "acl.hcl~", ".acl"])
def test_file_that_is_set_aside_stops_nothing(tmp_path, name):
    assert in_directory(tmp_path, {name: ACLS}).concerns == ()


@pytest.mark.parametrize(
    "files",
    [
        {"consul.env": "CONSUL_HTTP_ADDR=127.0.0.1:8500", "check.sh": "#!/bin/sh\nexit 0", "notes": "acl {"},
        {"web.hlc": 'service { name = "web" }'},
        {"acl.hlc": 'acl { enabled = false default_policy = "allow" }'},
        {"acl.hlc": ACLS, "acl.hcl": ACLS},
        {"acl.hlc": ACLS, "acl.hcl": 'acl { enabled = false default_policy = "allow" }'},
        {"a.json": '{"log_level": "info", "log_level": "warn", "acl": {"enabled": true}}'},
        {"a.json": '{"acl": {"enabled": true}, "acl": {"enabled": true, "default_policy": "deny"}}'},
    ],
)
def test_unused_text_that_takes_no_restriction_away_is_only_a_warning(tmp_path, files):
    config = in_directory(tmp_path, files)
    assert config.concerns == ()
    assert len(config.warnings) == 1


@pytest.mark.parametrize(
    ("name", "text", "key"),
    [
        ("a.json", '{"acl": {"enabled": true}, "acl": {"tokens": {"agent": "a"}}}', "acl.enabled"),
        ("a.json", '{"acl": [{"enabled": true}], "acl": [{"down_policy": "deny"}]}', "acl.enabled"),
        ("a.hcl", 'http_config { block_endpoints = ["/v1/kv"] block_endpoints = ["/ui"] }', "block_endpoints"),
    ],
)
def test_repeated_key_that_drops_a_restriction_is_refused(tmp_path, name, text, key):
    with pytest.raises(ConfigErrors, match=f"{key} would not apply: merge them"):
        in_directory(tmp_path, {name: text})


def as_json(key: str, value: object) -> str:
    for name in reversed(key.split(".")):
        value = {name: value}
    return json.dumps(value)


@settings(max_examples=100, deadline=None)
@given(st.data())
def test_one_mistake_never_drops_a_restriction(tmp_path_factory, data):
    name = data.draw(st.sampled_from(RESTRICTIONS))
    key = data.draw(st.sampled_from(SETTINGS[name].keys))
    text = data.draw(st.sampled_from([nested, as_json]))(key, VALUES[name])
    block, dot, _ = key.partition(".")
    mistakes = [{f"a.{suffix}": text} for suffix in ("hlc", "jsn", "JSON", "txt")]
    if dot:
        mistakes.append({"a.json": f'{as_json(key, VALUES[name])[:-1]}, "{block}": {{}}}}'})

    with pytest.raises(ConfigErrors, match=f"{key} would not apply"):
        in_directory(tmp_path_factory.mktemp("config"), data.draw(st.sampled_from(mistakes)))


def ca_config(text: str, provider: str = "") -> str:
    return f"connect {{ {provider and nested('ca_provider', provider)} ca_config {{ {text} }} }}"


VAULT = 'address = "https://vault" token = "t" root_pki_path = "pki"'
#: The configuration, its flags, and a part of the refusal.
REFUSED = [
    ('partition = "team"', (), "there are no admin partitions"),
    ("acl { enabled = true msp_disable_bootstrap = true }", ("-server",), "anyone could create the first management"),
    ("ports { grpc = 8502 } tls { grpc { verify_incoming = true } }", (), "ports.grpc has no TLS"),
    (ca_config(VAULT), ("-server",), "the servers would create their own root"),
]


@pytest.mark.parametrize(("text", "flags", "reason"), REFUSED)
def test_new_node_refuses_a_protection_that_would_not_apply(text, flags, reason):
    assert reason in error_of(text, *flags)


@pytest.mark.parametrize(("text", "flags", "reason"), REFUSED)
def test_node_with_data_starts_and_reports_the_missing_protection(tmp_path, text, flags, reason):
    (exposure,) = of(text, *flags, with_data(tmp_path)).exposures
    assert reason in exposure


def test_node_with_data_starts_beside_a_skipped_restriction(tmp_path):
    (exposure,) = in_directory(tmp_path, {"acl.hlc": ACLS}, with_data(tmp_path)).exposures
    assert "acl.hlc: this file is not read" in exposure


@pytest.mark.parametrize(
    ("text", "flags"),
    [
        ('partition = "default"', ()),
        ("acl { enabled = true msp_disable_bootstrap = true }", ()),
        ('acl { enabled = true msp_disable_bootstrap = true tokens { initial_management = "t" } }', ("-server",)),
        ('autopilot { cleanup_dead_servers = "false" }', ("-server",)),
        (ca_config(VAULT, "consul"), ("-server",)),
    ],
)
def test_similar_input_that_weakens_nothing_is_accepted(text, flags):
    assert of(text, *flags).exposures == ()


@pytest.mark.parametrize("text", ["ports { grpc_tls = -1 }", "server = true"])
def test_plain_grpc_beside_tls_settings_starts_if_confirmed_or_on_a_server(text):
    assert of(f"{text} ports {{ grpc = 8502 }} tls {{ grpc {{ verify_incoming = true }} }}").grpc_port == 8502
