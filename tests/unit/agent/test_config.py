"""Flags, JSON and HCL → one Config, or every problem with its place."""

import contextlib
import dataclasses
import hashlib
import json
import os
import pickle
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

import rostra
from rostra.agent import config
from rostra.agent.config import Config, ConfigErrors, Secret, load, pick_address
from rostra.agent.config.loading import Loading
from rostra.agent.definitions.schema import CHECK, HTTP_HANDLER, PROXY, SERVICE, UPSTREAM, WATCH
from rostra.agent.settings.table import DEFAULTS
from rostra.agent.settings.tolerant import Unusable

KEY = "MDEyMzQ1Njc4OWFiY2RlZjAxMjM0NTY3ODlhYmNkZWY="
BASE = ["-data-dir=/nonexistent/rostra", "-bind=127.0.0.1", "-node=n1"]


@pytest.fixture
def write(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Writes a file that messages then name by its bare name."""
    monkeypatch.chdir(tmp_path)

    def write(name: str, text: str) -> str:
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text)
        return name

    return write


def problems(*argv: str) -> list[str]:
    with pytest.raises(ConfigErrors) as e:
        load(argv)
    return str(e.value).splitlines()


def from_hcl(text: str, *argv: str) -> Config:
    return load([*BASE, *argv, f"-hcl={text}"])


def hcl_problems(text: str, *argv: str) -> list[str]:
    return problems(*BASE, *argv, f"-hcl={text}")


# ── flags ──


def test_defaults_are_consuls() -> None:
    c = load(BASE)
    assert c.datacenter == "dc1"
    assert c.domain == "consul"
    assert c.server is False
    assert c.client_addrs == ("127.0.0.1",)
    assert c.server_port == 8300
    assert c.join_port == 8301
    assert c.http_port == 8500
    assert c.dns_port == 8600
    assert c.sidecar_min_port == 21000
    assert c.sidecar_max_port == 21255
    assert c.retry_interval_s == 30.0
    assert c.check_update_interval_s == 300.0
    assert c.http_max_conns_per_client == 200
    assert c.warnings == ()


def test_the_benchmarks_command_line_is_understood(write: Any) -> None:
    write(
        "s1.json",
        '{ "limits": {"http_max_conns_per_client": 10000, "rpc_max_conns_per_client": 10000},'
        ' "connect": {"enabled": true},\n  "leave_on_terminate": false, "skip_leave_on_interrupt": true }',
    )
    c = load(
        f"-server -bootstrap-expect=3 -node=s1 -datacenter=dc1 -bind=127.0.0.1 -client=127.0.0.1 -encrypt={KEY} "
        "-data-dir=/nonexistent/s1 -config-file=s1.json -log-level=warn -retry-join=127.0.0.1 -retry-join=127.0.0.2 "
        "-retry-join=127.0.0.3 -retry-interval=1s".split()
    )
    assert c.server
    assert c.bootstrap_expect == 3
    assert c.bootstrap is False
    assert c.node_name == "s1"
    assert c.advertise_addr == "127.0.0.1"
    assert c.retry_join == ("127.0.0.1", "127.0.0.2", "127.0.0.3")
    assert c.retry_interval_s == 1.0
    assert c.log_level == "warn"
    assert c.http_max_conns_per_client == 10000
    assert c.encrypt.reveal() == KEY
    assert len(c.warnings) == 1


def test_tls_version_of_https_overrides_the_default() -> None:
    both = 'tls { https { tls_min_version = "TLSv1_3" } defaults { tls_min_version = "TLSv1_2" } }'
    assert from_hcl(both).tls_min_version == "TLSv1_3"


def test_a_rate_towards_the_servers_may_be_a_fraction() -> None:
    c = from_hcl("limits { rpc_rate = 0.5 rpc_max_burst = 3 }")
    assert c.rpc_rate == 0.5
    assert c.rpc_max_burst == 3
    assert c.warnings == ()
    assert "must be a number" in hcl_problems('limits { rpc_rate = "5" }')[0]


def test_negative_connection_limit_means_no_limit() -> None:
    config = load(["-dev", "-hcl=limits { http_max_conns_per_client = -1 }"])
    assert config.http_max_conns_per_client == 0
    assert config.warnings == ()


def test_the_mesh_benchmarks_command_line_is_understood() -> None:
    limit = "limits { http_max_conns_per_client = 10000 }"
    c = load(["-dev", "-node=mesh", "-bind=127.0.0.21", "-client=127.0.0.21", "-log-level=warn", f"-hcl={limit}"])
    assert c.dev is True
    assert c.bind_addr == "127.0.0.21"
    assert c.http_addrs == ("127.0.0.21",)
    assert c.http_max_conns_per_client == 10000
    assert c.warnings == ()


@pytest.mark.parametrize(
    "argv",
    [["-node=x"], ["--node=x"], ["-node", "x"], ["--node", "x"], ["-node=y", "-node=x"], ["-server=false", "-node=x"]],
)
def test_flags_take_one_dash_or_two_and_a_value_after_equals_or_space(argv: list[str]) -> None:
    assert load([*BASE[:2], *argv]).node_name == "x"


def test_dev_is_one_open_server_in_memory_on_loopback() -> None:
    c = load(["-dev"])
    assert c.server is True
    assert c.bootstrap is True
    assert c.bind_addr == "127.0.0.1"
    assert c.advertise_addr == "127.0.0.1"
    assert c.log_level == "info"
    assert c.data_dir == ""
    assert c.intentions_default_allow is True
    assert c.warnings == ()


def test_dev_says_that_it_is_open_when_others_can_reach_it() -> None:
    assert load(["-dev", "-bind=127.0.0.1", "-client=0.0.0.0"]).warnings == (
        "-dev is open to everyone who can reach 0.0.0.0: no access control, state in memory",
    )


def test_dev_with_a_data_directory_keeps_its_state_in_memory_and_says_so() -> None:
    assert load(["-dev", "-data-dir=/nonexistent/x"]).warnings == (
        "data_dir is not used with -dev: the state is in memory and is lost when the agent stops",
    )


def test_flags_win_over_files_and_fragments_over_flags(write: Any) -> None:
    write("a.hcl", 'node_name = "file" datacenter = "file" log_level = "warn" retry_join = ["f"]')
    c = load(
        ["-config-file=a.hcl", *BASE[:2], "-node=flag", "-datacenter=flag", "-retry-join=g", '-hcl=datacenter="frag"']
    )
    assert c.node_name == "flag"
    assert c.datacenter == "frag"
    assert c.log_level == "warn"
    assert c.retry_join == ("g", "f")


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["-bogus"], "flag provided but not defined: -bogus"),
        (["-retryjoin=x"], 'flag provided but not defined: -retryjoin; did you mean "-retry-join"?'),
        (["-node"], "flag needs an argument: -node"),
        (["-http-port=x"], '-http-port: must be a port number, not "x"'),
        (["-http-port=70000"], "-http-port: invalid port 70000: use 1 to 65535, or -1 to disable it"),
        (["-server=maybe"], '-server: must be true or false, not "maybe"'),
        (["-retry-interval=5x"], '-retry-interval: invalid duration "5x": write it like "30s", "5m" or "1h30m"'),
        (["-log-level=loud"], '-log-level: invalid log level "loud": one of trace, debug, info, warn, error'),
        (["-node-meta=x"], '-node-meta: "x" must have the form key:value'),
        (["-bind=foo"], "-bind: invalid ip address: foo"),
        (["-client=foo"], "-client: invalid ip address: foo"),
        (["-retry-join=provider=aws tag_key=x"],
         '-retry-join: provider=aws needs tag_key and tag_value'),
        (["-config-file=/nonexistent/a.hcl"],
         "cannot read the configuration file /nonexistent/a.hcl: No such file or directory"),
        (["-config-dir=/nonexistent"],
         "cannot read the configuration directory /nonexistent: No such file or directory"),
        (["-config-file=a.txt"],
         "a.txt: the name of a configuration file ends in .json or .hcl (or give -config-format)"),
        (["-config-format=yaml"], '-config-format: must be "hcl" or "json", not "yaml"'),
        (["extra", "words"], "unexpected extra arguments: extra words"),
    ],
)  # fmt: skip
def test_a_wrong_flag_is_one_line(argv: list[str], message: str) -> None:
    assert problems(*BASE, *argv) == [message]


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["-server"], "data_dir cannot be empty: give -data-dir=PATH, or -dev to try things out"),
        ([], "data_dir cannot be empty: give -data-dir=PATH, or -dev to try things out"),
        ([*BASE, "-bootstrap"], "-bootstrap: 'bootstrap = true' requires 'server = true'"),
        ([*BASE, "-bootstrap-expect=3"], "-bootstrap-expect: 'bootstrap_expect > 0' requires 'server = true'"),
        ([*BASE, "-server", "-bootstrap", "-bootstrap-expect=3"],
         "-bootstrap-expect: 'bootstrap_expect > 0' and 'bootstrap = true' are mutually exclusive"),
        (["-dev", "-node=a b"],
         """-node: "a b" is not a valid node name: 1 to 64 letters, digits, '-', '_' or '.'"""),
        (["-dev", "-node=" + 65 * "a"],
         f"""-node: "{65 * 'a'}" is not a valid node name: 1 to 64 letters, digits, '-', '_' or '.'"""),
        (["-dev", "-bootstrap-expect=3"], "-bootstrap-expect: 'bootstrap_expect > 0' not allowed in dev mode"),
        ([*BASE, "-advertise=0.0.0.0"], "-advertise: advertise address cannot be 0.0.0.0, :: or [::]"),
        ([*BASE, "-bind=127.0.0.1 127.0.0.2"],
         "-bind: cannot contain multiple addresses; use addresses.http and addresses.dns to listen on several"),
        ([*BASE, "-http-port=8600"], "-http-port: HTTP address 127.0.0.1:8600 already configured for DNS"),
        ([*BASE, "-datacenter=a b"], '-datacenter: datacenter cannot be "a b": use only a-z, 0-9, - and _, 64 at most'),
        ([*BASE, "-node-id=x"], '-node-id: "x" is not a UUID'),
        ([*BASE, "-recursor=1.2.3"], '-recursor: "1.2.3" is not an address or a host name, with an optional port'),
        ([*BASE, "-recursor=1.2.3.4:70000"],
         '-recursor: "1.2.3.4:70000" is not an address or a host name, with an optional port'),
        ([*BASE, "-domain=" + 64 * "a"], f'-domain: "{64 * "a"}" is not a DNS domain'),
        ([*BASE, '-hcl=http_config { response_headers { "X-A" = "1\\r\\nX-B: 2" } }'],
         "-hcl:1:15: http_config.response_headers: 'X-A' and its value are not a valid HTTP header"),
        ([*BASE, "-data-dir=/dev/null"], "-data-dir: /dev/null is not a directory"),
    ],
)  # fmt: skip
def test_settings_that_contradict_each_other_are_one_line(argv: list[str], message: str) -> None:
    assert problems(*argv) == [message]


def test_encrypt_accepts_two_keys_but_not_three() -> None:
    assert load([*BASE, f"-encrypt={KEY},{KEY}"]).encrypt.reveal() == f"{KEY},{KEY}"
    (line,) = problems(*BASE, f"-encrypt={KEY},{KEY},{KEY}")
    assert line == "-encrypt: more than two keys: during a rotation, give the new key and the old key as NEW,OLD"
    assert KEY not in line


def test_invalid_encrypt_key_is_refused_and_not_printed() -> None:
    for bad in ("correct horse battery staple", "YWJj", "c2VjcmV0LXZhbHVl!"):
        lines = problems(*BASE, f"-encrypt={bad}")
        assert lines == [
            '-encrypt: not a key: it must be 32 random bytes (or 16 or 24) in base64, such as "rostra keygen" prints'
        ]


def test_world_writable_file_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "a.hcl"
    file.write_text('datacenter = "dc9"')
    file.chmod(0o666)
    assert problems(*BASE, f"-config-file={file}") == [f"{file}: every user of this host can change it: chmod o-w"]
    file.chmod(0o664)
    assert load([*BASE, f"-config-file={file}"]).datacenter == "dc9"


def test_the_secret_prints_as_stars_everywhere() -> None:
    c = load([*BASE, f"-encrypt={KEY}"])
    shown = f"{c} {c!r} {c.encrypt} {c.encrypt!r} {[c.encrypt]} {c.encrypt:>10}"
    assert KEY not in shown
    assert "***" in shown
    assert dataclasses.asdict(c)["encrypt"] == c.encrypt
    with pytest.raises(TypeError, match="not pickled"):
        pickle.dumps(c.encrypt)
    assert not Secret("")
    assert Secret("a") == Secret("a")


def test_ports_may_be_switched_off() -> None:
    c = load([*BASE, "-http-port=-1", "-dns-port=-1"])
    assert c.http_port == -1
    assert c.dns_port == -1


def test_single_private_address_is_advertised_and_several_are_an_error() -> None:
    assert pick_address(["127.0.0.1", "10.1.2.3", "198.51.100.7"], ipv6=False) == "10.1.2.3"
    assert pick_address(["127.0.0.1", "198.51.100.7", "fd00::1"], ipv6=False) == "198.51.100.7"
    assert pick_address(["10.1.2.3", "fd00::1"], ipv6=True) == "fd00::1"
    with pytest.raises(ValueError, match=r"advertise among 10\.1\.2\.3, 192\.168\.1\.1\. Give one"):
        pick_address(["10.1.2.3", "192.168.1.1"], ipv6=False)
    with pytest.raises(ValueError, match="no address to advertise was found"):
        pick_address(["127.0.0.1"], ipv6=False)


def test_the_addresses_of_this_host_include_loopback() -> None:
    assert "127.0.0.1" in config.host_addresses()


# ── files ──


def test_directory_is_read_in_name_order_and_other_files_are_ignored(write: Any) -> None:
    write("d/b.hcl", 'node_name = "b" retry_join = ["2"]')
    write("d/a.json", '{"node_name": "a", "retry_join": ["1"]}')
    write("d/notes.txt", "not configuration")
    c = load([*BASE[:2], "-config-dir=d"])
    assert c.node_name == "b"
    assert c.retry_join == ("1", "2")


def test_keys_may_be_camel_case_or_upper_case() -> None:
    c = from_hcl(
        'LogLevel = "warn" Ports { HTTP = 12 } DNSConfig { ServiceTTL { "*" = "5s" } } Client_Addr = "127.0.0.9"'
    )
    assert c.log_level == "warn"
    assert c.http_port == 12
    assert c.dns_service_ttl_s == {"*": 5.0}
    assert c.client_addrs == ("127.0.0.9",)


def test_blocks_of_one_name_are_merged() -> None:
    c = from_hcl('ports { dns = 53 } ports { http = 80 } node_meta { a = "1" } node_meta { b = "2" }')
    assert c.dns_port == 53
    assert c.http_port == 80
    assert c.node_meta == {"a": "1", "b": "2"}


def test_all_problems_are_reported_with_position_and_key(write: Any) -> None:
    write("a.hcl", 'bogus = 1\nports {\n  htp = 80\n}\nretry_interval = "5x"\n')
    write("b.json", '{\n "server": "yes",\n "node_name": 5,\n "retry_join": "x",\n "ports": 3 }')
    assert problems(*BASE, "-config-file=a.hcl", "-config-file=b.json", "-dns-port=x") == [
        "a.hcl:1:1: bogus: unknown configuration key",
        'a.hcl:3:3: ports.htp: unknown configuration key; did you mean "http"?',
        'a.hcl:5:1: retry_interval: invalid duration "5x": write it like "30s", "5m" or "1h30m"',
        "b.json:2:2: server: must be true or false, not a string",
        "b.json:3:2: node_name: must be a string, not the number 5",
        "b.json:4:2: retry_join: must be a list of strings, not a string",
        "b.json:5:2: ports: must be a block, not the number 3",
        '-dns-port: must be a port number, not "x"',
    ]


def test_malformed_json_names_file_line_and_column(write: Any) -> None:
    write("a.json", '{\n  "node_name": "x"\n  "server": true\n}')
    assert problems("-config-file=a.json") == [
        "a.json:3:3: expected ',' or '}' after the value of 'node_name', found \"server\""
    ]


def test_malformed_hcl_names_file_line_and_column(write: Any) -> None:
    write("a.hcl", "server = true\nports {\n  http = \n}\n")
    assert problems("-config-file=a.hcl") == ["a.hcl:4:1: expected a value for 'http', found '}'"]


def test_a_file_that_is_not_text_is_one_line(tmp_path: Path) -> None:
    (tmp_path / "a.hcl").write_bytes(b"a = \xff")
    reason = "not UTF-8 text: it has the byte 0xff; save it as UTF-8"
    assert problems(f"-config-file={tmp_path}/a.hcl") == [f"{tmp_path}/a.hcl:1: {reason}"]


def test_a_wrong_value_in_a_fragment_names_the_flag() -> None:
    assert hcl_problems("performance { raft_multiplier = 11 }") == [
        "-hcl:1:15: performance.raft_multiplier: cannot be 11; it must be between 1 and 10"
    ]


def test_a_key_given_twice_is_warned_about() -> None:
    assert from_hcl('log_level = "warn"\nlog_level = "info"').warnings == (
        "-hcl:2:1: log_level: given more than once; the last one applies",
    )


def test_session_failure_timeout_that_allows_two_holders_is_refused() -> None:
    assert from_hcl('session_failure_timeout = "4s"').session_failure_timeout_s == 4
    for value in ("3.9s", "0s"):
        assert 'The smallest safe value is "4s"' in hcl_problems(f'session_failure_timeout = "{value}"')[0]
    assert 'the largest value is "5m"' in hcl_problems('session_failure_timeout = "1h"')[0]


def test_slower_failure_detection_of_consul_names_its_replacement() -> None:
    (warning,) = from_hcl("gossip_lan { suspicion_mult = 10 }").warnings
    assert "`session_failure_timeout`" in warning


def test_harmless_keys_give_one_warning_that_names_them_all() -> None:
    c = from_hcl(
        "raft_protocol = 3 disable_update_check = true "
        'gossip_wan { gossip_nodes = 3 } acl { token_ttl = "30s" } rejoin_after_leave = true',
        "-raft-protocol=3",
        "-disable-host-node-id",
    )
    assert c.warnings == (
        "accepted because Consul knows them, without effect here: -disable-host-node-id, -raft-protocol, "
        "acl.token_ttl, disable_update_check, gossip_wan, raft_protocol, rejoin_after_leave",
    )


def test_intentions_follow_acl_default_policy() -> None:
    c = from_hcl('acl { enabled = true default_policy = "deny" }')
    assert not c.intentions_default_allow
    assert from_hcl('acl { enabled = false default_policy = "deny" }').intentions_default_allow


def test_an_unknown_key_inside_a_known_block_is_an_error() -> None:
    assert hcl_problems('acl { polcy_ttl = "30s" }') == [
        '-hcl:1:7: acl.polcy_ttl: unknown configuration key; did you mean "policy_ttl"?'
    ]


def test_even_numbers_of_servers_are_warned_about() -> None:
    argv = [*BASE, "-server"]
    assert "survives the loss of none" in load([*argv, "-bootstrap-expect=2"]).warnings[0]
    assert load([*argv, "-bootstrap-expect=4"]).warnings == (
        "bootstrap_expect = 4: a cluster of 4 servers survives the loss of 1, as one of 3",
    )
    assert load([*argv, "-bootstrap-expect=1"]).bootstrap


@pytest.mark.parametrize("flags", ["-bootstrap-expect=1", "-bootstrap", "-server", "-bootstrap -bootstrap-expect=1"])
def test_dev_accepts_single_server_bootstrap(flags: str) -> None:
    config = load(["-dev", *flags.split()])
    assert config.bootstrap
    warnings = ["bootstrap_expect = 1: the same as bootstrap = true, which -dev implies"]
    assert list(config.warnings) == (warnings if "expect" in flags else [])


def test_bootstrap_with_bootstrap_expect_one_is_accepted() -> None:
    assert load([*BASE, "-server", "-bootstrap", "-bootstrap-expect=1"]).bootstrap


def test_read_replica_has_two_key_names(write: Any) -> None:
    argv = [*BASE, "-server"]
    assert not load(argv).non_voting_server
    for flag in ("-non-voting-server", "-read-replica"):
        assert load([*argv, flag]).non_voting_server
    for key in ("non_voting_server", "read_replica"):
        assert load([*argv, f"-config-file={write('x.hcl', f'{key} = true')}"]).non_voting_server
    assert "does not bootstrap a cluster" in load([*argv, "-read-replica", "-bootstrap-expect=3"]).warnings[-1]
    for more in (["-bootstrap"], ["-bootstrap-expect=1"]):
        assert "by itself" in problems(*argv, "-read-replica", *more)[0]
    assert "requires 'server = true'" in problems(*BASE, "-read-replica")[0]


# ── definitions ──


def test_definitions_are_collected_with_positions(write: Any) -> None:
    write(
        "web.hcl",
        'service {\n  Name = "web" Port = 80\n  checks = [{ HTTP = "http://x" interval = "10s" }]\n'
        '  connect { sidecar_service { proxy { upstreams { destination_name = "api" LocalBindPort = 9 } } } }\n}\n'
        'check { id = "mem" tcp = "localhost:1" interval = "10s" }\n',
    )
    write("more.json", '{"services": [{"name": "a"}, {"name": "b"}], "checks": [{"name": "c", "ttl": "10s"}]}')
    c = load([*BASE, "-config-file=web.hcl", "-config-file=more.json"])
    assert [(d.value["name"], d.where) for d in c.services] == [
        ("web", "web.hcl:1:1"), ("a", "more.json:1:15"), ("b", "more.json:1:30"),
    ]  # fmt: skip
    assert c.services[0].value == {
        "name": "web",
        "port": 80,
        "checks": [{"http": "http://x", "interval": "10s"}],
        "connect": {"sidecar_service": {"proxy": {"upstreams": [{"destination_name": "api", "local_bind_port": 9}]}}},
    }
    assert [d.value for d in c.checks] == [
        {"id": "mem", "tcp": "localhost:1", "interval": "10s"}, {"name": "c", "ttl": "10s"},
    ]  # fmt: skip


def test_maps_of_the_user_inside_definitions_stay_as_written() -> None:
    text = """service { name = "x" meta { MyKey = "V" } tagged_addresses { LAN_x { Address = "10.0.0.1" Port = 1 } }
      proxy { config { Envoy_Thing { b_C = 1 } } } 
      check { http = "x" interval = "1s" header { X-Y = ["1"] Z = "2" } } }"""
    (service,) = from_hcl(text).services
    assert service.value["meta"] == {"MyKey": "V"}
    assert service.value["tagged_addresses"] == {"LAN_x": {"address": "10.0.0.1", "port": 1}}
    assert service.value["proxy"]["config"] == {"Envoy_Thing": {"b_C": 1}}
    assert service.value["check"]["header"] == {"X-Y": ["1"], "Z": ["2"]}


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("service { port = 80 }", "-hcl:1:1: service: a service definition needs a name"),
        ('service { name = "" }', "-hcl:1:1: service: a service definition needs a name"),
        ('check { ttl = "10s" }', "-hcl:1:1: check: a check definition needs a name"),
        ('service { name = "x" prt = 1 }',
         '-hcl:1:22: service.prt: unknown configuration key; did you mean "port"?'),
        ('service { name = "x" port = "80" }', "-hcl:1:22: service.port: must be a whole number, not a string"),
        ('service { name = "x" check { ttl = "10y" } }',
         '-hcl:1:30: service.check.ttl: invalid duration "10y": write it like "30s", "5m" or "1h30m"'),
        ('service { name = "x" check { ttl = 10 } }',
         '-hcl:1:30: service.check.ttl: must be a duration in quotes, such as "30s", not the number 10'),
        ('service { name = "x" checks = [{ name = "c" interval = "-1s" }] }',
         "-hcl:1:45: service.checks[0].interval: a duration cannot be negative"),
        ('check { name = "x" status = "fine" }',
         '-hcl:1:20: check.status: "fine" must be one of passing, warning, critical'),
        ('services = ["web"]', "-hcl:1:13: services[0]: must be a block, not a string"),
        ('service { name = "x" check {} check {} }', "-hcl:1:22: service.check: given 2 times; only one is possible"),
        ('service { name = "x" connect { sidecar_service { prot = 1 } } }',
         '-hcl:1:50: service.connect.sidecar_service.prot: unknown configuration key; did you mean "port"?'),
    ],
)  # fmt: skip
def test_invalid_definition_is_one_line_with_position(text: str, message: str) -> None:
    assert hcl_problems(text) == [message.replace('such as "30s"', 'such as "10s"')]


# ── the table itself ──


def test_every_setting_has_help_and_a_key_or_a_flag() -> None:
    for name, s in config.SETTINGS.items():
        assert s.help.endswith("."), name
        assert s.keys or s.flag, name


def test_no_key_and_no_flag_is_taken_twice() -> None:
    keys = [key for s in config.SETTINGS.values() for key in s.keys] + list(config.UNUSED)
    flags = [s.flag for s in config.SETTINGS.values() if s.flag]
    assert len(keys) == len(set(keys))
    assert len(flags) == len(set(flags))


def test_every_default_is_a_value_its_kind_can_hold_and_config_is_frozen() -> None:
    c = load(["-dev"])
    with pytest.raises(dataclasses.FrozenInstanceError):
        c.dev = False  # type: ignore[misc]
    assert load(["-dev"]) == c


def test_the_help_text_names_every_flag() -> None:
    text = config.usage()
    for s in config.SETTINGS.values():
        assert not s.flag or f"  -{s.flag}" in text


def test_reading_flags_imports_nothing_heavy() -> None:
    code = (
        "import sys; from rostra.agent import config; config.load(['-dev'])\n"
        "heavy = {'aiohttp', 'cryptography', 'structlog', 'asyncio', 'json', 'argparse'}\n"
        "heavy.add('rostra.runtime.parsing.hcl')\n"
        "print(sorted(heavy & set(sys.modules)))"
    )
    source = Path(rostra.__file__).parent.parent
    done = subprocess.run(
        [sys.executable, "-c", code],
        capture_output=True,
        text=True,
        check=True,
        env={**os.environ, "PYTHONPATH": str(source)},
    )
    assert done.stdout.strip() == "[]"


@pytest.mark.parametrize(
    ("argv", "flag"),
    [
        (["-dev", "-serf-lan-port=0"], "-serf-lan-port"),
        (["-data-dir=/x", "-serf-lan-port=-1"], "-serf-lan-port"),
        (["-server", "-data-dir=/x", "-server-port=0"], "-server-port"),
        (["-dev", "-server-port=-1"], "-server-port"),
    ],
)
def test_cluster_ports_must_be_fixed(argv: list[str], flag: str) -> None:
    with pytest.raises(ConfigErrors) as e:
        load([*argv, "-bind=127.0.0.1"])
    [problem] = e.value.problems
    assert str(problem).startswith(f"{flag}: invalid port ")
    assert "other nodes have to know it" in str(problem)


def test_local_ports_may_be_ephemeral() -> None:
    config = load(["-dev", "-server-port=0", "-http-port=0", "-dns-port=0"])
    assert config.server_port == 0
    assert config.http_port == 0
    assert config.dns_port == 0


# ── as Consul takes files ──


def test_every_key_of_consul_is_known() -> None:
    lines = (Path(__file__).parent / "consul_1_8_keys.txt").read_text().splitlines()
    other = {"service.proxy.expose.port"}  # a slip of Consul's: it reads it nowhere
    unknown = []
    for line in lines:
        block, _, words = line.partition(": ")
        for word in words.split() if not line.startswith("#") else ():
            path = word if block == "-" else f"{block}.{word}"
            document: Any = None
            for key in reversed(path.split(".")):
                document = {key: document}
            loading = Loading()
            loading.parse_text("f", json.dumps(document), "json")
            if path not in other:
                unknown += [p for p in map(str, loading.problems) if "unknown configuration key" in p]
    assert unknown == []
    assert len(lines) > 30


@pytest.mark.parametrize(
    "text",
    [
        "acl_enforce_version_8 = false",
        'acl_disabled_ttl = "1s"',
        "cache { entry_fetch_rate = 3 entry_fetch_max_burst = 2 }",
        "ports { proxy_min_port = 20000 proxy_max_port = 20255 }",
        'consul { raft { election_timeout = "1s" } }',
    ],
)
def test_a_key_of_older_files_is_taken_with_a_warning(text: str) -> None:
    (warning,) = from_hcl(text).warnings
    assert text.split()[0] in warning


def test_null_means_unset_at_every_depth_and_empty_in_string_lists_and_maps(write: Any) -> None:
    write(
        "null.json",
        """{"node_name": null, "ports": {"http": null}, "dns_config": null, "retry_join": [null, "10.0.0.1"],
        "node_meta": {"a": null}, "checks": null, "services": [null, {"name": "b"}], "tls": null,
        "service": {"name": "a", "tags": [null, "t"], "meta": {"k": null}, "port": null, "weights": null,
          "tagged_addresses": {"lan": null}, "connect": {"sidecar_service": null}, "checks": [null],
          "check": {"ttl": "1s", "header": {"H": null}, "status": null}}}""",
    )
    c = load([*BASE, "-config-file=null.json"])
    assert c.node_name == "n1"
    assert c.http_port == 8500
    assert c.retry_join == ("10.0.0.1",)
    assert c.node_meta == {"a": ""}
    assert c.warnings == ()
    assert c.services[1].value == {
        "name": "a",
        "tags": ["", "t"],
        "meta": {"k": ""},
        "tagged_addresses": {"lan": {}},
        "connect": {},
        "checks": [],
        "check": {"ttl": "1s", "header": {"H": []}},
    }


def test_integer_may_be_written_as_a_float_and_no_other_type_is_coerced(write: Any) -> None:
    write("f.json", '{"ports": {"http": 8501.0}, "service": {"name": "a", "port": 1e2, "weights": {"passing": 2.0}}}')
    c = load([*BASE, "-config-file=f.json"])
    assert c.http_port == 8501
    assert c.services[0].value["port"] == 100
    assert type(c.http_port) is int
    for wrong in (
        '{"ports": {"http": "8501"}}',
        '{"ports": {"http": 8501.5}}',
        '{"server": "true"}',
        '{"server": 1}',
        '{"node_name": 5}',
        '{"node_name": true}',
        '{"retry_join": "a"}',
        '{"service": {"name": "a", "tags": "t"}}',
        '{"service": {"name": "a", "meta": {"k": 5}}}',
        '{"service": {"name": "a", "check": {"ttl": 10}}}',
        '{"retry_interval": 30}',
    ):
        write("w.json", wrong)
        (problem,) = problems(*BASE, "-config-file=w.json")
        assert "must be" in problem


def test_an_empty_file_sets_nothing_whatever_its_name(write: Any) -> None:
    for name in ("d/empty.json", "d/empty.hcl"):
        write(name, "")
    write("d/z.json", '{"datacenter": "dc7"}')
    assert load([*BASE, "-config-dir=d", "-config-file=d/empty.json"]).datacenter == "dc7"


def test_bootstrap_expect_one_equals_bootstrap() -> None:
    assert from_hcl("server = true bootstrap = true bootstrap_expect = 1").bootstrap
    assert "mutually exclusive" in hcl_problems("server = true bootstrap = true bootstrap_expect = 2")[0]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('service { name = "a" weights { passing = 0 } }', "Passing must be greater than 0"),
        ('service { name = "a" weights { passing = 1 warning = -1 } }', "Warning must be greater or equal than 0"),
        ('service { name = "a" kind = "connect-proxy" port = 1 proxy {} }', "DestinationServiceName must be non-empty"),
        (
            'service { name = "a" kind = "connect-proxy" proxy { destination_service_name = "b" } }',
            "Port must be set for a Connect proxy",
        ),
        ('service { name = "a" connect { sidecar_service { id = "x" } } }', "cannot specify an ID"),
        (
            'service { name = "a" connect { sidecar_service { connect { sidecar_service {} } } } }',
            "cannot have a nested SidecarService",
        ),
        ('service { name = "a" meta { "a b" = "x" } }', "Key contains invalid characters"),
        ('service { name = "a" meta { "consul-x" = "x" } }', "reserved for internal use"),
        ('service { name = "a" meta { "k" = "' + "v" * 513 + '" } }', "Value is too long"),
        ('service { name = "a" meta { ' + " ".join(f'k{i} = "v"' for i in range(65)) + " } }", "more than 64"),
        ('service { name = "a" port = 70000 }', "70000 is not between 0 and 65535"),
        ('service { name = "a" address = "0.0.0.0" }', "Invalid service address"),
        ('service { name = "a" check { http = "http://x" } }', "Interval must be > 0"),
        ('service { name = "a" check { args = ["x"] interval = "10s" } }', "Scripts are disabled on this agent"),
        ('check { name = "c" ttl = "0s" }', "TTL must be > 0"),
        ('service { name = "a" check { ttl = "0s" } }', "TTL must be > 0"),
        ('check { name = "c" service_id = "nope" ttl = "10s" }', 'ServiceID "nope" does not exist'),
    ],
)
def test_invalid_definition_is_refused_before_start(text: str, said: str) -> None:
    (problem,) = hcl_problems(text)
    assert problem.startswith("-hcl:1:1: ")
    assert said in problem


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ("dns_config { udp_answer_limit = -1 }", "dns_config.udp_answer_limit: cannot be -1"),
        ("dns_config { a_record_limit = -1 }", "dns_config.a_record_limit: cannot be -1"),
        ("dns_config { soa { refresh = -1 } }", "dns_config.soa.refresh: cannot be -1"),
        ('recursors = ["::"]', "cannot be 0.0.0.0, :: or [::]"),
        ('recursors = ["[::]:53"]', "cannot be 0.0.0.0, :: or [::]"),
        ('recursors = ["0.0.0.0:53"]', "cannot be 0.0.0.0, :: or [::]"),
        ('recursors = ["127.0.0.1:8600"]', '"127.0.0.1:8600" is this agent\'s own DNS'),
        ('recursors = ["127.0.0.53"] ports { dns = 53 } addresses { dns = "0.0.0.0" }', "is this agent's own DNS"),
        ('dns_config { trusted_networks = ["lan"] }', '"lan" is not a network'),
        ('node_meta { "consul-x" = "y" }', "reserved for internal use"),
    ],
)
def test_unusable_setting_is_refused(text: str, said: str) -> None:
    (problem,) = hcl_problems(text)
    assert said in problem


def test_check_may_belong_to_another_files_service_a_sidecar_or_a_registered_service(
    write: Any, tmp_path: Path
) -> None:
    service = 'service { name = "web" port = 1 connect { sidecar_service {} } }'
    assert len(from_hcl(f'{service} check {{ name = "c" service_id = "web" ttl = "1s" }}').checks) == 1
    assert len(from_hcl(f'{service} check {{ id = "c" service_id = "web-sidecar-proxy" ttl = "1s" }}').checks) == 1
    kept = tmp_path / "data" / "services" / f"{hashlib.sha256(b'old').hexdigest()}.json"
    kept.parent.mkdir(parents=True)
    kept.write_text("{}")
    text = 'check { name = "c" service_id = "old" ttl = "1s" }'
    assert len(load([*BASE, f"-data-dir={tmp_path / 'data'}", f"-hcl={text}"]).checks) == 1


def test_script_checks_in_files_are_accepted_if_enabled() -> None:
    text = 'service { name = "a" check { script_args = ["x"] interval = "10s" } }'
    for key in ("enable_script_checks", "enable_local_script_checks"):
        assert len(from_hcl(f"{key} = true {text}").services) == 1


# ── the page ──

# ── watches ──


def test_watches_accept_a_single_value_in_place_of_a_list(write: Any) -> None:
    header = (
        '{ type = "nodes", handler_type = "http", http_handler_config { path = "http://x", header { a = ["b"] } } }'
    )
    service = '{ type = "service", service = "web", tag = "x", args = ["/bin/cat", "-"] }'
    found = from_hcl(f"watches = [{service}, {header}]").watches
    assert [watch.value.get("tag") for watch in found] == [["x"], None]
    assert found[0].value["args"] == ["/bin/cat", "-"]
    assert found[1].value["http_handler_config"]["header"] == {"a": ["b"]}
    document = {"watches": [{"type": "key", "key": "a", "args": "cat"}]}
    assert load([*BASE, f"-config-file={write('w.json', json.dumps(document))}"]).watches[0].value["args"] == ["cat"]


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('watches { type = "key" args = ["x"] }', "-hcl:1:1: watches: Must specify a single key to watch"),
        ('watches { type = "nodes" }', "-hcl:1:1: watches: Must define a watch handler"),
        (
            'watches { type = "nodes" arg = ["x"] }',
            '-hcl:1:26: watches.arg: unknown configuration key; did you mean "args"?',
        ),
        ('watches { type = "nodes" args = [1] }', "-hcl:1:26: watches.args: must be a string or a list of strings"),
    ],
)
def test_invalid_watch_is_one_line_with_position(text: str, said: str) -> None:
    (problem,) = hcl_problems(text)
    assert said in problem


def test_remote_execution_is_off_unless_asked_for_and_then_warned_about() -> None:
    assert load(BASE).disable_remote_exec
    (warning,) = from_hcl("disable_remote_exec = false").warnings
    assert "runs programs here" in warning


# ── the page ──

DOCS = Path(__file__).parents[3] / "docs/reference/configuration.md"


def rows_of_the_page() -> list[tuple[list[str], list[str], list[str]]]:
    """Keys, flags and defaults of each row."""
    rows = []
    for line in DOCS.read_text().split("## Reload")[0].splitlines():
        cells = [cell.strip() for cell in line.split("|")[1:-1]]
        if len(cells) == 3 and cells[0] not in ("Key and flag", "---"):
            keys = re.findall(r"`(\w[^`]*)`", cells[0])
            flags = re.findall(r"`-([^`=]+)", cells[0])
            rows.append((keys, flags, [part.strip("`") for part in re.split(r",\s*", cells[1])]))
    return rows


def test_docs_list_exactly_the_keys_and_flags() -> None:
    keys = [key for row in rows_of_the_page() for key in row[0]]
    flags = [flag for row in rows_of_the_page() for flag in row[1]]
    known = {key: s for s in config.SETTINGS.values() for key in s.keys}
    assert len(keys) == len(set(keys))
    assert set(keys) - set(known) == {"service", "services", "check", "checks", "watches"}
    assert [name for name, s in config.SETTINGS.items() if s.keys and s.keys[0] not in keys] == []
    assert set(flags) == {s.flag for s in config.SETTINGS.values() if s.flag} | {"read-replica"}


def test_docs_state_the_defaults() -> None:
    of_key = {key: name for name, s in config.SETTINGS.items() for key in s.keys}
    wrong = []
    for keys, flags, defaults in rows_of_the_page():
        names = list(dict.fromkeys(of_key[key] for key in keys if key in of_key))
        for name, said in zip(names, defaults * len(names) if len(defaults) == 1 else defaults, strict=False):
            default = DEFAULTS[name]
            kind = config.SETTINGS[name].kind
            with contextlib.suppress(TypeError, ValueError, Unusable):
                if kind.parse(said) == default:
                    continue
            if default:  # nothing, or what is chosen at the start, is told in words
                wrong.append(f"{keys} {flags}: {name} is {default!r}, not {said}")
    assert wrong == []


def test_docs_list_reloadable_settings() -> None:
    told = DOCS.read_text().split("applies these settings:\n")[1].split("\n\nAll other settings")[0]
    assert re.findall(r"`([^`]+)`", told) == [s.name for s in config.SETTINGS.values() if s.reloadable]


def test_docs_describe_every_definition_field() -> None:
    told = DOCS.read_text().split("## Definitions\n")[1].split("\n## ")[0]
    documented = {
        "service": SERVICE,
        "check": CHECK,
        "proxy": PROXY,
        "upstreams": UPSTREAM,
        "watches": WATCH,
        "http_handler_config": HTTP_HANDLER,
    }
    for title, table in documented.items():
        part = told.split(f"### `{title}`\n")[1].split("\n### ")[0]
        rows = re.findall(r"^\| `(\w+)` \| (.+) \|$", part, re.MULTILINE)
        assert dict(rows) == {name: table.by_name[name].help for name in table.in_files if name in table.by_name}
        assert all(help for _, help in rows)


def test_bootstrap_ca_and_entries_are_validated_and_not_shown():
    hcl = '-hcl=connect { ca_config { leaf_cert_ttl = "1m" } } config_entries { bootstrap = [{ kind = "mesj" }] }'
    with pytest.raises(ConfigErrors, match=r"connect.ca_config: leaf cert TTL.*\n.*bootstrap: entry 1: .*mesh"):
        load(["-dev", hcl])
    assert "config_entries.bootstrap, connect.ca_config" in load(["-data-dir=d", "-bind=127.0.0.1", hcl]).warnings[-1]
    vault = 'ca_provider = "vault", ca_config { address = "https://v", root_pki_path = "p" }'
    with pytest.raises(ConfigErrors, match="must provide a Vault token"):
        load(["-dev", f"-hcl=connect {{ {vault} }}"])
    config = load(["-dev", f"-hcl=connect {{ {vault} }}", '-hcl=connect { ca_config { token = "hvs.x" } }'])
    assert "hvs.x" in config.ca_config.reveal()
    assert "hvs.x" not in repr(config)


def test_the_help_text_states_defaults() -> None:
    text = config.usage()
    for default in ("8500", "127.0.0.1", "30s", "dc1"):
        assert f" Default: {default}.\n" in text
