"""The filter behind `--diff` shows what has changed, but no secret."""

import json

import pytest

from tests.support.ansible import plugin

diffs = plugin("module_utils.changes")
changes = diffs.changes


def test_upstream_named_auth_is_shown():
    after = {"upstreams": [{"destination_name": "auth"}], "port": 2, "token": "same"}
    assert changes('{"port": 1, "token": "same"}', after) == [
        "- port = 1",
        "+ port = 2",
        '+ upstreams[0].destination_name = "auth"',
    ]


@pytest.mark.parametrize(
    "settings",
    [
        {"acl": {"tokens": {"agent": "hunter2"}}},
        {"args": ["check", "--password", "hunter2"]},
        {"header": {"Authorization": ["hunter2"]}},
        {"http": "https://user:hunter2@localhost/"},
        {"app/settings": '{"api_key": "hunter2"}'},
    ],
)
def test_secret_is_hidden_when_it_is_added_or_removed(settings):
    lines = changes("", settings) + changes(settings, {})
    assert [line.partition(" = ")[2] for line in lines] == ["(hidden)", "(hidden)"]


@pytest.mark.parametrize("secret", ["tiger", 'a "quoted" \\ word', "zwölf\nlines"])
def test_value_from_vault_is_hidden_under_any_name_and_so_is_every_previous_value(secret):
    after = {"dsn": secret, "json": json.dumps({"dsn": secret}), "size": "large"}
    assert changes({"gone": "once in Vault"}, after, [secret]) == [
        "+ dsn = (hidden)",
        "- gone = (hidden)",
        "+ json = (hidden)",
        '+ size = "large"',
    ]


def test_value_from_vault_is_hidden_in_an_error_that_has_changed_its_letter_case():
    assert diffs.redacted('protocol "tiger" is not supported', ["Tiger"]) == 'protocol "(hidden)" is not supported'


def test_diff_of_entries_hides_values_from_vault_and_previous_values():
    diff = '--- a/b\n+++ a/b\n-  "X": "old",\n-    "item"\n-  "Set": {\n+  "X": "tiger",\n+  "Y": "new"\n'
    hidden = '--- a/b\n+++ a/b\n-  "X": (hidden)\n-    (hidden)\n-  "Set": {\n+  "X": "(hidden)",\n+  "Y": "new"\n'
    assert diffs.redacted_diff(diff, ["tiger"]) == hidden
    assert diffs.redacted_diff(diff, None) == diff
