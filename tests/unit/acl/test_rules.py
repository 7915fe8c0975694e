"""The grants of policy rules, and the warnings about rules that have no effect."""

import random

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.refusal import refusal
from rostra.acl.rules import NAMED, SINGLE, BadRule, Grant, read_rules
from rostra.acl.templates import TEMPLATES, grants_of, problem
from rostra.runtime.parsing.hcl import parse_hcl

LEVELS = ("read", "write", "deny")
RESOURCES = ("key", "service", "node")
GRANTS = st.builds(
    Grant,
    st.sampled_from(RESOURCES),
    st.text("ab/", max_size=3),
    st.booleans(),
    st.sampled_from(LEVELS),
)


def grants(text: str) -> set[str]:
    return {grant.rule for grant in read_rules(parse_hcl(text).value).grants}


def test_rules_are_read_as_hcl_and_as_json() -> None:
    text = 'key "a" { policy = "list" } key "b" { policy = "deny" } service_prefix "" { policy = "write" } acl = "read"'
    as_json = (
        '{"key": {"a": {"policy": "list"}, "b": {"policy": "deny"}}, "service_prefix": {"": {"policy": "write"}},'
        ' "acl": "read"}'
    )
    assert grants(text) == grants(as_json)
    assert 'service_prefix "" { intentions = "read" }' in grants(text)
    assert grants("") == set()


def test_ineffective_rules_are_reported_with_their_position() -> None:
    document = parse_hcl('keys "a" { policy = "read" }\nnode "n" { policy = "read" intentions = "read" }', "p")
    remarks = read_rules(document.value).remarks
    assert [document.where(one.container, one.key) for one in remarks] == ["p:1:1", "p:2:28"]
    assert "did you mean key?" in remarks[0].text


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('service "a" { policy = "list" }', 'Invalid service policy: "list" for "a"'),
        ('service "a" { }', 'Invalid service policy: none is said for "a"'),
        ('service "a" { policy = "read" intentions = "list" }', "Invalid service intentions policy"),
        ('operator = "list"', 'Invalid operator policy: "list"'),
        ("acl = 5", "Invalid acl policy: no text"),
        ('service "a" "b" { policy = "read" }', "Invalid service policy: none is said"),
        ('key { policy = "read" }', 'key "policy": the rule is a block with a policy'),
    ],
)
def test_a_rule_without_a_level_is_refused(text: str, said: str) -> None:
    with pytest.raises(BadRule) as refused:
        read_rules(parse_hcl(text).value)
    assert str(refused.value).startswith(said)


@given(st.lists(GRANTS, max_size=8), st.text("ab/", max_size=4), st.randoms(use_true_random=False))
def test_the_order_of_rules_means_nothing(found: list[Grant], name: str, chance: random.Random) -> None:
    shuffled = found[:]
    chance.shuffle(shuffled)
    one = PolicyAuthorizer(frozenset(found))
    other = PolicyAuthorizer(frozenset(shuffled))
    assert one == other
    for resource in RESOURCES:
        for verb in ("read", "write"):
            assert one.may(verb, resource, name) == other.may(verb, resource, name)


@given(st.lists(GRANTS, max_size=8), st.text("ab/", max_size=2), st.lists(st.text("ab/", max_size=4), max_size=8))
def test_prefix_write_allows_each_key_under_it(found: list[Grant], prefix: str, more: list[str]) -> None:
    rights = PolicyAuthorizer(frozenset(found))
    if rights.key_write_all(prefix):
        assert all(rights.key_write(prefix + rest) for rest in more if prefix + rest)


def test_service_and_node_rules_ignore_case() -> None:
    rights = PolicyAuthorizer(frozenset([Grant("service", "", True, "write"), Grant("service", "DB", False, "deny")]))
    assert rights.service_write("web")
    assert not rights.service_write("db")
    assert not rights.service_write("Db")


def test_identities_have_consuls_permissions() -> None:
    api = PolicyAuthorizer(frozenset(grants_of("service", "api")))
    assert api.service_write("api")
    assert api.service_write("api-sidecar-proxy")
    assert api.service_read("any")
    assert not api.service_write("any")
    node = PolicyAuthorizer(frozenset(grants_of("node", "n1")))
    assert node.node_write("n1") is True
    assert node.node_write("n2") is False
    assert node.service_read("x") is True
    for name in TEMPLATES:
        assert grants_of(name, "x")
    assert problem("service", "api") == problem("builtin/dns", "") == ""
    for template, name in (("service", "API"), ("service", ""), ("builtin/dns", "x"), ("bogus", "x")):
        assert problem(template, name)


def test_denial_names_the_missing_permission_without_leaking_names() -> None:
    nobody = PolicyAuthorizer(frozenset())
    told = refusal("anonymous token", nobody, lambda can: can.key_write("app/x"), "{'key': 'app/x'}")
    assert told == (
        "Permission denied: anonymous token lacks permission 'key:write' on \"app/x\", which a policy with"
        ' key "app/x" { policy = "write" } grants'
    )
    hidden = refusal("anonymous token", nobody, lambda can: can.session_write("secret-node"), "{'id': '1'}")
    assert "secret-node" not in hidden
    assert "'session:write'" in hidden
    assert refusal("x", nobody, lambda can: can.operator_read(), "").endswith(
        'which a policy with operator = "read" grants'
    )


def test_every_resource_has_a_name_or_none() -> None:
    assert not set(NAMED) & set(SINGLE)
