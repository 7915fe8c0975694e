"""Precedence among the keys of one setting never depends on the order of keys or files."""

import json
import random

import pytest

from rostra.agent.config import SETTINGS, Secret, load

BASE = ["-data-dir=/nonexistent/rostra", "-bind=127.0.0.1", "-node=n1"]
#: The precedence in Consul's `deprecated.go` and `builder.go`, written independently of the settings table.
CONSUL = {
    "https_verify": "tls.https.verify_incoming verify_incoming_https tls.defaults.verify_incoming verify_incoming",
    "grpc_verify": "tls.grpc.verify_incoming tls.defaults.verify_incoming",
    **{
        f"https_{key}": f"tls.https.{key} tls.defaults.{key} {key}"
        for key in ("cert_file", "key_file", "ca_file", "ca_path")
    },
    **{
        f"grpc_{key}": f"tls.grpc.{key} tls.defaults.{key} {key}"
        for key in ("cert_file", "key_file", "ca_file", "ca_path")
    },
    **{
        f"check_{key}": f"tls.internal_rpc.{key} tls.defaults.{key} {key}"
        for key in ("cert_file", "key_file", "ca_file", "ca_path")
    },
    "tls_min_version": "tls.https.tls_min_version tls.defaults.tls_min_version tls_min_version",
    "grpc_min_version": "tls.grpc.tls_min_version tls.defaults.tls_min_version tls_min_version",
    "https_ciphers": "tls.https.tls_cipher_suites tls.defaults.tls_cipher_suites tls_cipher_suites",
    "grpc_ciphers": "tls.grpc.tls_cipher_suites tls.defaults.tls_cipher_suites tls_cipher_suites",
    "acl_default_policy": "acl.default_policy acl_default_policy",
    "acl_down_policy": "acl.down_policy acl_down_policy",
    "acl_lists_keys": "acl.enable_key_list_policy acl_enable_key_list_policy",
    "token_management": "acl.tokens.initial_management acl.tokens.master acl_master_token",
    "token_default": "acl.tokens.default acl_token",
    "token_agent": "acl.tokens.agent acl_agent_token",
    "token_recovery": "acl.tokens.agent_recovery acl.tokens.agent_master acl_agent_master_token",
    "token_replication": "acl.tokens.replication acl_replication_token",
    "primary_datacenter": "primary_datacenter acl_datacenter",
    "enable_local_script_checks": "enable_local_script_checks enable_script_checks",
    "non_voting_server": "read_replica non_voting_server",
    "ui": "ui_config.enabled ui",
}
CANDIDATES = (True, False, "allow", "deny", "sealed", "TLSv1_2", "TLSv1_3", {"X-A": "1"}, {"X-A": "2", "X-B": "2"})


def accepts(kind, value):
    try:
        kind.read(value)
    except TypeError, ValueError:
        return False
    return True


#: Every key of the ACL and TLS settings, and of every other setting that has several, with values that it takes.
VALUES = {
    key: [value for value in CANDIDATES if accepts(setting.kind, value)]
    for setting in SETTINGS.values()
    if len(setting.keys + setting.inherits) > 1 or setting.name.startswith(("acl.", "tls."))
    for key in setting.keys + setting.inherits
}


def spelled(chance, key):
    words = key.split(".")
    return [chance.choice((word, word, word.title().replace("_", ""), word.upper())) for word in words]


def as_json(chance, pairs):
    document = {}
    spelling = {}
    for key, value in pairs:
        *blocks, last = (spelling.setdefault(word.lower().replace("_", ""), word) for word in spelled(chance, key))
        here = document
        for block in blocks:
            here = here.setdefault(block, {})
        here[last] = value
    return json.dumps(document)


def as_hcl(chance, pairs):
    lines = []
    for key, value in pairs:
        *blocks, last = spelled(chance, key)
        text = json.dumps(value).replace(":", " =")
        lines.append("".join(f"{block} {{ " for block in blocks) + f"{last} = {text}" + " }" * len(blocks))
    return "\n".join(lines)


def load_shuffled(chance, given, directory):
    """The same keys in a random order, spread over files of both formats."""
    pairs = chance.sample(sorted(given.items()), len(given))
    argv = [*BASE, "-server"]
    files = chance.randint(1, 4)
    for n in range(files):
        suffix, write = chance.choice((("json", as_json), ("hcl", as_hcl)))
        (directory / f"{n}.{suffix}").write_text(write(chance, pairs[n::files]))
        argv.append(f"-config-file={directory / f'{n}.{suffix}'}")
    config = load(argv)
    return {name: getattr(config, name) for name in SETTINGS}


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(8))
def test_effective_settings_never_depend_on_the_order(seed, tmp_path):
    chance = random.Random(seed)
    for _ in range(10):
        keys = chance.sample(sorted(VALUES), chance.randint(2, len(VALUES)))
        given = {key: chance.choice(VALUES[key]) for key in keys}
        if "acl_datacenter" not in given:
            given.setdefault("acl.enabled", False)  # a default deny alone is refused
        first, *others = (load_shuffled(chance, given, tmp_path) for _ in range(4))
        assert others == [first] * 3, given
        for name, ranked in CONSUL.items():
            if values := [given[key] for key in ranked.split() if key in given]:
                effective = first[name].reveal() if isinstance(first[name], Secret) else first[name]
                assert effective == (values[0].lower() if name == "primary_datacenter" else values[0]), (name, given)
        assert first["acl_enabled"] == given.get("acl.enabled", "acl_datacenter" in given), given


def test_every_setting_with_several_keys_is_compared_with_consul():
    several = {name for name, setting in SETTINGS.items() if len(setting.keys + setting.inherits) > 1}
    assert several == {*CONSUL, "http_response_headers", "rpc_verify"}  # the last needs `encrypt` and a CA


def of(*fragments, flags=()):
    return load([*BASE, *flags, *(f"-hcl={text}" for text in fragments)])


def test_response_headers_of_both_keys_are_merged():
    new = 'http_config { response_headers { A = "new" } }'
    old = 'http_api_response_headers { A = "old" B = "old" }'
    assert of(new, old).http_response_headers == of(old, new).http_response_headers == {"A": "new", "B": "old"}


def test_top_level_verify_incoming_does_not_apply_to_grpc():
    assert not of("verify_incoming = true").grpc_verify


def test_later_file_wins_for_the_same_key():
    assert not of("tls { https { verify_incoming = true } }", "tls { https { verify_incoming = false } }").https_verify


def test_flag_overrides_any_key_of_a_file_and_any_key_of_a_fragment_overrides_the_flag(tmp_path):
    (tmp_path / "a.hcl").write_text("ui_config { enabled = false }")
    flags = [f"-config-file={tmp_path}/a.hcl", "-ui"]
    assert of(flags=flags).ui is True
    assert of("ui = false", flags=flags).ui is False


def test_overridden_deprecated_key_is_named_without_its_value():
    config = of('acl { tokens { default = "s3cret-1" } }', 'acl_token = "s3cret-2"')
    assert config.concerns == ("-hcl[1]:1:1: acl_token: overridden by acl.tokens.default (-hcl[0]:1:16); remove one",)


def test_override_for_one_port_gets_no_warning():
    assert of("tls { defaults { verify_incoming = true } https { verify_incoming = false } }").warnings == ()


@pytest.mark.parametrize(
    "text",
    [
        "acl { enabled = true }\nacl { enabled = false }",
        "verify_incoming = true\nVerifyIncoming = false",
        "verify_incoming = true\nverify_incoming = false",
    ],
)
def test_same_key_twice_in_one_file_gets_one_warning(text):
    (warning,) = of(text).warnings
    assert "given more than once" in warning
