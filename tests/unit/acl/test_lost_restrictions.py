"""The parts of a policy for which it is refused, and the rules that resemble them."""

import pytest

from rostra.acl.lost_restrictions import lost_restrictions
from rostra.acl.policy_authorizer import PolicyAuthorizer
from rostra.acl.rules import NAMED, SINGLE, read_rules
from rostra.runtime.parsing.hcl import parse_entries
from rostra.server.node.policies import grants_in

DENY = ' { policy = "deny" }'
READ = ' { policy = "read" }'
WRITE = ' { policy = "write" }'


def read(text):
    return read_rules(parse_entries(text).entries)


@pytest.mark.parametrize(
    ("text", "meant"),
    [
        *((f'{name}_prefx "a"{DENY}', f'{name}_prefix "a"{DENY}') for name in NAMED),
        *((f'{name} "a-*"{DENY}', f'{name}_prefix "a-"{DENY}') for name in NAMED),
        *((f'{name} ""{DENY}', f'{name}_prefix ""{DENY}') for name in NAMED),
        *((f'{name} = "deny"', f'{name}_prefix ""{DENY}') for name in NAMED),
        *((f'{name}s = "deny"', f'{name} = "deny"') for name in SINGLE),
        ('{"key_prefx": [{"a": [{"policy": "DENY"}]}]}', f'key_prefix "a"{DENY}'),
        ('{"key": {"app/*": {"policy": "deny"}}}', f'key_prefix "app/"{DENY}'),
        (f'key_prefix "hidden/*"{DENY}', f'key_prefix "hidden/"{DENY}'),
        (f'key_prefix "/private"{DENY}', f'key_prefix "private"{DENY}'),
        (f'key "secret/"{DENY}', f'key_prefix "secret/"{DENY}'),
        (f'key "/secret/*"{DENY}', f'key_prefix "secret/"{DENY}'),
        (f'key_prefix "app/"{READ} key "app/+/pw"{DENY}', f'key_prefix "app/"{DENY}'),
        (f'key "^app/.*"{DENY}', f'key_prefix "app/"{DENY}'),
        (f'key_prefix "a/,b/"{DENY}', f'key_prefix "a/"{DENY} key_prefix "b/"{DENY}'),
        (f'key_prefix ""{READ} key ""{DENY}', f'key_prefix ""{DENY}'),
        (f'key_prefix "a, b"{DENY}', f'key_prefix "a"{DENY} key_prefix "b"{DENY}'),
        ('key_prefix "${team}/" { policy = "deny" }', f'key_prefix "VALUE/"{DENY}'),
        ('service "{{ name }}" { policy = "deny" }', f'service "VALUE"{DENY}'),
        (f'service "db,vault"{DENY}', f'service "db"{DENY} service "vault"{DENY}'),
        (f"node \"['a']\"{DENY}", f'node "a"{DENY}'),
        (f'node "a "{DENY}', f'node "a"{DENY}'),
        ('service "*" { policy = "read" intentions = "deny" }', '"" { policy = "read" intentions = "deny" }'),
        ('service "db" { policy = "write" intention = "deny" }', 'intentions = "deny"'),
        ('key "a" { policy = "read" polcy = "deny" }', 'policy = "deny"'),
        (f'intention "db"{DENY}', "intentions = ..."),
        (f'namespace "default" {{ key "a"{DENY} }}', "move its rules out"),
        (f'key "a" {{ policy = "read" key "b"{DENY} }}', '"key" has no effect'),
        ('path "secret/*" { capabilities = ["deny"] }', "is not a resource"),
        ('key "a" { policy = "write" sentinel { code = "main = rule { false }" } }', "Sentinel is not supported"),
        (f'key_prefix ""{WRITE} key_prefx "prod/"{READ}', f'key_prefix "prod/"{READ}'),
        (f'key_prefix ""{WRITE} key "prod/*"{READ}', f'key_prefix "prod/"{READ}'),
        ('operator = "write" mesh = "READ"', 'mesh = "read"'),
    ],
)
def test_restriction_without_effect_is_refused_with_the_rule_that_was_meant(text, meant):
    (refusal,) = lost_restrictions(read(text))
    assert meant in refusal.text
    assert grants_in(text) == read(text).grants


@pytest.mark.parametrize(
    "text",
    [
        f'key_prefx "a"{WRITE}',
        f'key_prefix ""{READ} key_prefx "a"{WRITE}',
        f'key "deny/*"{READ}',
        f'key_prefx "deny"{READ}',
        'key = "read"',
        'operator = "WRITE"',
        f'key_prefix "private"{DENY} key_prefix "/private"{DENY}',
    ],
)
def test_mistake_that_opens_nothing_only_causes_a_warning(text):
    assert len(read(text).remarks) == 1
    assert lost_restrictions(read(text)) == []


@pytest.mark.parametrize(
    "text",
    [
        f'key_prefix "secret/"{DENY} key_prefix ""{DENY} key "secret"{DENY}',
        f'key "certs/*.example.com"{DENY} key_prefix "*.example.com/"{DENY}',
        f'key "ldap/cn=web,dc=example"{DENY} key "c++/a+b"{DENY} key "[a]"{DENY} key "a b"{DENY}',
        f'key_prefix "folder/"{WRITE} key "folder/"{DENY}',
        f'service ""{READ} service_prefix ""{READ}',
    ],
)
def test_plausible_names_cause_no_remark(text):
    assert read(text).remarks == ()


@pytest.mark.parametrize("key", ["app/*", "/private", "secret/"])
@pytest.mark.parametrize(
    "form", ['key "%s" { policy = "deny" literal = true }', '{"key": {"%s": {"policy": "deny", "literal": true}}}']
)
def test_literal_rule_denies_exactly_its_name(form, key):
    rules = read(form % key)
    assert rules.remarks == ()
    policy = PolicyAuthorizer(grants_in(form % key), default_allow=True)
    assert not policy.key_read(key)
    assert policy.key_read(key + "x")
