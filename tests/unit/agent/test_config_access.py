"""The settings that decide access: a deny has its effect, and an absent setting opens no cluster."""

import itertools

import pytest

from rostra.agent.config import ConfigErrors
from rostra.agent.config.access import policy_of, under_policy
from rostra.agent.config.loading import load
from rostra.agent.config.tolerated import record_tolerated
from rostra.runtime.storage.stored_policy import read_policy, write_policy
from rostra.wire.conventions.access_policy import OPEN, AccessPolicy

POLICIES = [
    AccessPolicy(*values) for values in itertools.product((False, True), repeat=3) if values[:2] != (False, True)
]
ENABLED = ("", "acl { enabled = true }", "acl { enabled = false }")
DEFAULT = ("", 'acl { default_policy = "allow" }', 'acl { default_policy = "deny" }')
INTENTIONS = ("", 'default_intention_policy = "allow"', 'default_intention_policy = "deny"')
FILES = [" ".join(one) for one in itertools.product(ENABLED, DEFAULT, INTENTIONS) if one[:2] != ("", DEFAULT[2])]


def loaded(directory, text, *flags):
    return load([f"-data-dir={directory}", "-node=n", "-bind=127.0.0.1", f"-hcl={text}", *flags])


@pytest.mark.parametrize("text", ['acl { default_policy = "deny" }', 'acl_default_policy = "deny"'])
def test_default_deny_without_acls_is_refused(tmp_path, text):
    with pytest.raises(ConfigErrors, match=r"add acl\.enabled = true"):
        loaded(tmp_path, text)


def test_upgraded_node_keeps_only_the_mistakes_that_it_had(tmp_path):
    mistake = 'acl { default_policy = "deny" }'
    (tmp_path / "format").write_text("1\n")
    record_tolerated(str(tmp_path), loaded(tmp_path, mistake).tolerated)

    assert "denies nothing" in loaded(tmp_path, mistake).exposures[0]
    with pytest.raises(ConfigErrors, match="partition"):
        loaded(tmp_path, f'{mistake} partition = "team"')
    record_tolerated(str(tmp_path), loaded(tmp_path, "").tolerated)
    with pytest.raises(ConfigErrors, match="denies nothing"):
        loaded(tmp_path, mistake)


def test_default_deny_is_accepted_if_acls_are_off_on_purpose_or_on_at_the_servers(tmp_path):
    assert policy_of(loaded(tmp_path, 'acl { enabled = false default_policy = "deny" }')) == OPEN
    write_policy(tmp_path, AccessPolicy(has_acls=True))
    assert loaded(tmp_path, 'acl { default_policy = "deny" }').concerns == ()


def test_agent_applies_the_stricter_value_of_each_setting(tmp_path):
    for text in FILES:
        config = loaded(tmp_path, text)
        for of_servers in POLICIES:
            expected = tuple(map(max, policy_of(config), of_servers))
            assert policy_of(under_policy(config, of_servers)) == expected, (text, of_servers)


@pytest.mark.parametrize("stored", POLICIES)
def test_server_without_these_settings_keeps_the_policy_of_its_cluster(tmp_path, stored):
    write_policy(tmp_path, stored)
    config = loaded(tmp_path, "", "-server")
    assert policy_of(config) == stored
    assert bool(config.concerns) == any(stored)


def test_server_with_unchanged_settings_keeps_its_policy_without_a_warning(tmp_path):
    for text in FILES:
        write_policy(tmp_path, OPEN)
        policy = policy_of(loaded(tmp_path, text, "-server"))
        write_policy(tmp_path, policy)
        again = loaded(tmp_path, text, "-server")
        assert (policy_of(again), again.concerns) == (policy, ()), text


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("acl { enabled = false }", OPEN),
        ('acl { enabled = true default_policy = "allow" }', AccessPolicy(has_acls=True)),
        ('acl { enabled = true default_policy = "deny" } default_intention_policy = "allow"', (True, True, False)),
    ],
)
def test_explicit_value_opens_a_server(tmp_path, text, expected):
    write_policy(tmp_path, AccessPolicy(True, True, True))
    assert policy_of(loaded(tmp_path, text, "-server")) == expected


def test_stored_policy_is_the_last_one_written(tmp_path):
    for before, after in itertools.product(POLICIES, repeat=2):
        write_policy(tmp_path, before)
        write_policy(tmp_path, after)
        assert read_policy(tmp_path) == after
