"""The filter behind `--diff` shows what has changed, but no secret."""

import runpy

import pytest

from tests.support.processes import REPO

changes = runpy.run_path(str(REPO / "deploy/ansible/plugins/module_utils/changes.py"))["changes"]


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
