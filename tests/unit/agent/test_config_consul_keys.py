"""Each of Consul's keys is obeyed, harmless, or gets a warning of its own; misspelt keys are errors."""

import json
import re
from pathlib import Path

import pytest

from rostra.agent.cluster.contact import HOLD_S
from rostra.agent.config import load
from rostra.agent.config.ignored import IGNORED
from rostra.agent.views.dns_source import dns_config
from rostra.cli.doctor.facts import Facts
from rostra.cli.doctor.findings import FAULT, HEALTHY, examine
from tests.support.agent.config import error_of, nested, of

UUID = "11111111-2222-3333-4444-555555555555"


# -- ACLs


def test_acl_datacenter_enables_acls():
    config = of('acl_datacenter = "dc1" acl_default_policy = "deny"')
    assert config.acl_enabled is True
    assert config.intentions_default_allow is False
    assert config.warnings == ()
    assert not of('primary_datacenter = "dc1"').acl_enabled


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('acl_datacenter = "dc1" acl { enabled = false }', "acl_datacenter: ACLs stay disabled"),
    ],
)
def test_acl_settings_that_do_less_than_they_seem_get_a_warning(text, said):
    (concern,) = of(text).concerns
    assert said in concern


def test_auto_config_is_reported_as_unsupported():
    assert "auto_config.enabled" in of("auto_config { enabled = true }").concerns[0]
    assert of("auto_config { enabled = false }").concerns == ()


# -- misspelt keys


@pytest.mark.parametrize(
    ("key", "meant"),
    [
        ("tls.default", "defaults"),
        ("tls.grpc.verify_incomming", "verify_incoming"),
        ("tls.internal_rpc.verify_server_hostnam", "verify_server_hostname"),
        ("acl.tokens.defualt", "default"),
        ("telemetry.statsd_adress", "statsd_address"),
        ("telemetry.certificate.warning_threshold_day", "warning_threshold_days"),
        ("auto_config.enable", "enabled"),
        ("auto_encrypt.allow_tsl", "allow_tls"),
    ],
)
def test_misspelt_key_is_an_error_with_the_likely_key(key, meant):
    message = error_of("\n" + nested(key, "x"))
    assert re.fullmatch(rf'-hcl:2:\d+: {key}: unknown configuration key; did you mean "{meant}"\?', message)


@pytest.mark.parametrize(
    ("key", "meant"),
    [("tls.verify_incoming", "defaults.verify_incoming"), ("acl.initial_management", "tokens.initial_management")],
)
def test_key_outside_of_its_block_is_an_error_that_names_the_block(key, meant):
    assert error_of(nested(key, "x")).endswith(f'{key}: unknown configuration key; did you mean "{meant}"?')


@pytest.mark.parametrize(("key", "value"), [("ports.rpc", 8400), ("addresses.rpc", "127.0.0.1")])
def test_removed_rpc_key_is_not_mistaken_for_grpc(key, value):
    """Following a suggestion of `grpc` would open a plaintext gRPC listener that the user never wanted."""
    message = error_of(nested(key, value))
    assert message.endswith(f"{key}: unknown configuration key; current Consul does not accept it either, so remove it")


@pytest.mark.parametrize("block", ["defaults", "https", "grpc", "internal_rpc"])
def test_every_tls_block_takes_all_keys_of_consul(block):
    texts = "".join(f'{key} = "" ' for key in ("ca_file", "ca_path", "cert_file", "key_file", "tls_cipher_suites"))
    switches = "verify_incoming = true verify_outgoing = true verify_server_hostname = true use_auto_cert = true"
    assert of(f'tls {{ {block} {{ {texts} {switches} tls_min_version = "TLSv1_2" }} }}').concerns == ()


# -- keys that Rostra does not act on


@pytest.mark.parametrize("row", [row for row in IGNORED if row.names != ("partition",)], ids=lambda row: row.names[0])
def test_every_ignored_key_is_named_and_its_value_is_not(row):
    for name in row.names:
        key = name.removesuffix(".*").replace("*", "x")
        if name.startswith("-"):
            config = of("", name if name == "-rejoin" or "disable" in name else f"{name}=s3cret")
        else:
            config = of("acl { enabled = false } " + nested(key, "s3cret"))
        (warning,) = config.warnings
        assert key in warning
        assert "s3cret" not in warning
        assert config.concerns == ((warning,) if row.warns_if else ())


@pytest.mark.parametrize(
    ("key", "fine", "stricter"),
    [
        ("telemetry.enable_host_metrics", False, True),
        ("limits.rpc_max_conns_per_client", 100, 4),
        ("limits.rpc_handshake_timeout", "5s", "1s"),
        ("http_config.max_header_bytes", 1 << 20, 4096),
    ],
)
def test_unsupported_key_gets_its_own_warning_only_if_its_value_asks_for_more(key, fine, stricter):
    assert of(nested(key, fine)).concerns == ()
    (concern,) = of(nested(key, stricter)).concerns
    assert f"{key}: not supported: " in concern


@pytest.mark.parametrize(("key", "value"), [("dns_config.allow_stale", False), ("dns_config.max_stale", "5s")])
def test_a_staleness_limit_lets_dns_outlast_only_an_election(key, value):
    config = of(nested(key, value))
    assert config.warnings == ()
    assert dns_config(config).stale_s_max == HOLD_S


def test_doctor_repeats_each_warning_of_its_own():
    config = of('ui_dir = "/ui" segment = "a" raft_protocol = 3')
    found = [one for one in examine(Facts(0.0, "", config=config)) if one.name == "settings"]
    assert [(one.status, one.found) for one in found] == [(HEALTHY, concern) for concern in config.concerns]
    assert len(found) == 2


def test_docs_give_the_reason_of_every_ignored_key():
    text = (Path(__file__).parents[3] / "docs/reference/configuration.md").read_text()
    for title, is_unsupported in (("Unsupported keys", True), ("Harmless keys", False)):
        rows = re.findall(r"^\| (`.+`) \| (.+) \|$", text.split(f"## {title}\n")[1].split("\n## ")[0], re.MULTILINE)
        assert rows == [
            (", ".join(f"`{name}`" for name in row.names), row.reason)
            for row in IGNORED
            if (row.warns_if is not None) == is_unsupported
        ]


# -- values that Consul and earlier releases take


@pytest.mark.parametrize(
    ("text", "name", "applies"),
    [
        ('dns_config { recursor_timeout = "60s" }', "dns_recursor_timeout_s", 30),
        ('dns_config { recursor_timeout = "0s" }', "dns_recursor_timeout_s", 2),
        ('dns_config { recursor_strategy = "" }', "dns_recursor_strategy", "sequential"),
        ('performance { leave_drain_time = "-1s" }', "leave_drain_s", 0),
        ("limits { rpc_rate = 5 rpc_max_burst = 0 }", "rpc_max_burst", 1),
        ('limits { https_handshake_timeout = "0s" }', "https_handshake_s", 10),
        ('telemetry { statsd_address = "host" }', "statsd_address", ""),
        ('telemetry { dogstatsd_addr = "h:65536" }', "dogstatsd_addr", ""),
        ('telemetry { prefix_filter = ["a", "-b"] }', "metrics_filter", ("-b",)),
        ('telemetry { dogstatsd_tags = ["", "a:b"] }', "dogstatsd_tags", ("a:b",)),
        ('telemetry { metrics_prefix = "1" }', "metrics_prefix", "consul"),
        (
            'client_addr = "0.0.0.0" addresses { https = "{{ GetInterfaceIP `^absent` }}" }',
            "https_addrs",
            ("127.0.0.1",),
        ),
        ('addresses { https = "unix:///run/s 127.0.0.2" }', "https_addrs", ("127.0.0.2",)),
        ("autopilot { max_trailing_logs = -1 }", "autopilot_trailing", 0),
        ('unix_sockets { mode = "rw" }', "unix_mode", "rw"),
    ],
)
def test_unusable_value_is_replaced_with_a_warning(text, name, applies):
    config = of(text)
    assert getattr(config, name) == applies
    assert len(config.concerns) == 1


@pytest.mark.parametrize(
    ("text", "name", "applies"),
    [
        ("limits { request_limits { read_rate = 0.5 } }", "read_rate", 0.5),
        ("limits { rpc_rate = 1e30 }", "rpc_rate", -1),
        ('acl_down_policy = ""', "acl_down_policy", "extend-cache"),
        ('server = true autopilot { server_stabilization_time = "0s" }', "autopilot_stable_s", 0),
        ("ports { grpc = -2 }", "grpc_port", -1),
        ('unix_sockets { mode = "00660" }', "unix_mode", "00660"),
        ('telemetry { statsd_address = "[::1]:8125" }', "statsd_address", "[::1]:8125"),
        ('serf_lan_allowed_cidrs = ["127.0.0.0/8"]', "node_networks", ("127.0.0.0/8",)),
        ('serf_wan_allowed_cidrs = ["127.0.0.0/8"]', "wan_networks", ("127.0.0.0/8",)),
    ],
)
def test_value_of_consul_is_taken(text, name, applies):
    config = of(text)
    assert getattr(config, name) == applies
    assert config.warnings == ()


def test_watches_need_no_http_port_except_with_dev():
    text = 'ports { http = -1 } watches { type = "nodes" args = ["x"] }'
    assert len(of(text).watches) == 1
    assert of(text).warnings == ()
    config = load(["-dev", f"-hcl={text}"])
    assert config.watches == ()
    assert len(config.concerns) == 1


def test_of_two_bootstrap_entries_with_one_name_the_first_is_written():
    entries = ", ".join(f'{{ kind = "service-defaults" name = "a" protocol = "{one}" }}' for one in ("http", "tcp"))
    config = of(f"server = true config_entries {{ bootstrap = [{entries}] }}")
    assert [entry["Protocol"] for entry in json.loads(config.first_entries.reveal())] == ["http"]
    assert "service-defaults/a is given twice" in config.concerns[0]


def test_specific_key_disables_script_checks_of_files():
    check = 'check { name = "c" args = ["x"] interval = "10s" }'
    assert "Scripts are disabled" in error_of(f"enable_local_script_checks = false enable_script_checks = true {check}")


# -- connect.ca_config


def ca_config(text, provider="consul"):
    return f'server = true connect {{ ca_provider = "{provider}" ca_config {{ {text} }} }}'


def test_cluster_id_is_the_trust_domain():
    config = of(ca_config(f'cluster_id = "{UUID}"'))
    assert config.trust_domain == f"{UUID}.consul"
    assert config.warnings == ()
    assert "not a valid UUID" in error_of(ca_config('cluster_id = "abc"'))


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('leaf_cert_tll = "1h"', 'leaf_cert_tll is not supported, and is ignored; did you mean "LeafCertTTL"?'),
        ('token = "s3cret"', 'token is ignored, because connect.ca_provider is "consul"'),
        ("private_key_bits = 224", "private_key_bits = 224 is not supported by TLS 1.3; 256 applies"),
    ],
)
def test_ca_key_that_consul_takes_gets_a_warning(text, said):
    config = of(ca_config(text))
    (concern,) = config.concerns
    assert concern.endswith(f"connect.ca_config: {said}")
    assert json.loads(config.ca_config.reveal())["Config"] == {}


def test_vault_tls_options_and_auth_method_are_passed_on():
    vault = 'address = "https://v" root_pki_path = "p" ca_path = "/etc/cas" tls_server_name = "v"'
    config = of(ca_config(f'{vault} auth_method {{ type = "approle" params {{ role_id = "r" }} }}', "vault"))
    assert config.concerns == ()
    assert "/etc/cas" in config.ca_config.reveal()
    assert "needs role_id or role_id_file_path" in error_of(
        ca_config(f'{vault} auth_method {{ type = "approle" }}', "vault")
    )
    assert "tls_skip_verify" in of(ca_config(f'{vault} token = "t" tls_skip_verify = true', "vault")).concerns[0]


def test_primary_gateways_are_joined_and_an_unusable_value_does_not_stop_the_agent():
    config = of('retry_join_wan = ["10.0.0.2"] primary_gateways = ["10.0.0.1:8443"]')
    assert config.retry_join_wan == ("10.0.0.2", "10.0.0.1:8443")
    assert of("connect { enable_mesh_gateway_wan_federation = true }").links_through_gateways
    assert not of('primary_gateways = ["provider=nowhere a", "a b:c"]').links_through_gateways


def test_allowed_networks_without_the_nodes_own_address_get_a_warning():
    (concern,) = of('serf_lan_allowed_cidrs = ["10.0.0.0/8", "::/0"]').concerns
    assert "serf_lan_allowed_cidrs: this node's own address 127.0.0.1 is not in it" in concern
    assert of('serf_lan_allowed_cidrs = ["10.0.0.0/8", "127.0.0.0/8"]').concerns == ()


@pytest.mark.parametrize(
    ("text", "status"),
    [
        ('segment = "a"', HEALTHY),
        ("ui = true ui_config { enabled = false }", HEALTHY),
        ('dns_config { recursor_timeout = "60s" }', HEALTHY),
        ("ports { grpc = 8502 grpc_tls = -1 } tls { grpc { verify_incoming = true } }", FAULT),
    ],
)
def test_doctor_repeats_each_warning_but_fails_only_for_missing_protection(text, status):
    config = of(text)
    (finding,) = (one for one in examine(Facts(0, "0.2.0", config=config)) if one.name == "settings")
    assert finding.status == status
    assert finding.found == config.concerns[0]


def test_server_starts_without_a_service_that_has_the_servers_id():
    text = 'services = [{ name = "consul", port = 8500 }, { name = "web" }]'
    config = of(text, "-server")
    assert [one.value["name"] for one in config.services] == ["web"]
    assert "not registered" in config.concerns[0]
    assert len(of(text).services) == 2


def test_vault_without_tls_is_an_exposure():
    vault = 'address = "http://10.0.0.2:8200" token = "t" root_pki_path = "p"'
    (exposure,) = of(f'connect {{ ca_provider = "vault" ca_config {{ {vault} }} }}', "-server").exposures
    assert "Vault is reached without TLS" in exposure


@pytest.mark.parametrize(
    ("text", "tagged"),
    [
        ('advertise_addr = "fd00::1"', dict.fromkeys(("lan", "lan_ipv6", "wan", "wan_ipv6"), "fd00::1")),
        (
            'advertise_addr_ipv4 = "10.0.0.1" advertise_addr_wan = "fd00::2" tagged_addresses { lan = "x" }',
            {"lan": "127.0.0.1", "lan_ipv4": "10.0.0.1", "wan": "fd00::2", "wan_ipv6": "fd00::2"},
        ),
    ],
)
def test_tagged_addresses_follow_the_advertised_ones(text, tagged):
    assert of(text).node_addresses == tagged


@pytest.mark.parametrize(
    ("key", "value"),
    [("advertise_addr_ipv6", "10.0.0.1"), ("advertise_addr_wan", "0.0.0.0"), ("tagged_addresses", {"a": "x" * 256})],
)
def test_unusable_tagged_address_is_ignored_with_a_warning(key, value):
    config = of(nested(key, value).replace('"a":', '"a" ='))
    assert config.node_addresses == of("").node_addresses
    assert config.concerns[0].endswith("it is ignored")


@pytest.mark.parametrize(
    ("key", "value"),
    [
        *(
            (f"tls.{block}.tls_ecdh_curves", "X25519MLKEM768")
            for block in ("defaults", "https", "grpc", "internal_rpc")
        ),
        ("limits.http_max_request_body_size", 1 << 20),
    ],
)
def test_keys_of_consul_2_1_are_named_as_unsupported(key, value):
    (warning,) = of(nested(key, value)).warnings
    assert key in warning


def test_ai_block_of_a_service_is_named_as_unsupported():
    assert "Consul Enterprise" in error_of('service { name = "a" ai { role = "ai-agent" } }')
