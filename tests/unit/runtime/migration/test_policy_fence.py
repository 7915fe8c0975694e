import pytest

from rostra.acl.rules import read_rules
from rostra.runtime.migration.policy_fence import fenced, unfenced
from rostra.runtime.parsing.hcl import parse_entries


@pytest.mark.parametrize(
    "rules",
    [
        '# note\nkey_prefix "" { policy = "write" }\nkey "a\\"b" { policy = "deny" }\noperator = "write"',
        'key { "a" { policy = "WRITE" } "b" { policy = "read" } }',
        'key "a" { policy = "write" }\nservice "key" { policy = "write" intentions = "write" }',
        '{"key_prefix": [{"é/": [{"policy": "write"}]}], "node": null, "session": {"n": {"policy": "write"}}}',
    ],
)
def test_fence_removes_only_the_writing_of_keys_and_is_reversible(rules: str) -> None:
    expected = []
    for grant in read_rules(parse_entries(rules).entries).grants:
        if (grant.resource, grant.level) == ("key", "write"):
            expected.append(grant._replace(level="list" if grant.is_prefix else "read"))
        else:
            expected.append(grant)
    assert list(read_rules(parse_entries(fenced(rules)).entries).grants) == expected
    assert fenced(fenced(rules)) == fenced(rules) != rules
    assert unfenced(fenced(rules)) == rules


@pytest.mark.parametrize("rules", ["", 'key "a" { policy = "read" }\nacl = "write"'])
def test_policy_that_writes_no_keys_is_unchanged(rules: str) -> None:
    assert fenced(rules) == rules
