"""The settings that the role enables only on new hosts."""

import json

import pytest

from tests.support.ansible import plugin

agent_config = plugin("module_utils.agent_config")

ON = {"offline_start": {"mesh": True}}
NEW = {"offline_start": {"mesh": True, "http": True}}
OFF = {"offline_start": {"mesh": False, "http": True}}
REPLACES = {"proxy": {"replace_forwarded_headers": True}}
WEEK = {"reconnect_timeout": "168h"}
DAY = {"reconnect_timeout": "24h"}
#: The host's files, what differs from the role's defaults, and the expected settings.
HOSTS = {
    "new": ({}, {}, NEW | WEEK),
    "new, declined": ({}, {"switches": {"mesh": False}}, OFF | WEEK),
    "new, among servers with a timeout": ({}, {"kept_by_servers": [{}, DAY]}, NEW | DAY),
    "new, among servers without one": ({}, {"kept_by_servers": [{"reconnect_timeout": None}]}, NEW),
    "new, overridden": ({}, {"overrides": {"offline_start": {"mesh": False}} | DAY}, OFF | DAY),
    "rerun": ({"rostra.json": NEW | REPLACES | DAY, "node-id": ""}, {}, NEW | REPLACES | DAY),
    "upgraded with mesh": ({"rostra.json": ON, "node-id": ""}, {}, ON),
    "upgraded": ({"rostra.json": {}, "node-id": ""}, {}, {}),
    "upgraded, enabled": ({"rostra.json": {}, "node-id": ""}, {"switches": {"mesh": True}}, ON),
    "set up by hand": ({"node-id": ""}, {}, {}),
    "damaged": ({"rostra.json": [], "node-id": ""}, {}, {}),
}


@pytest.mark.parametrize(("files", "given", "expected"), HOSTS.values(), ids=HOSTS)
def test_only_new_hosts_get_the_new_defaults(files, given, expected, tmp_path):
    for name, content in files.items():
        (tmp_path / name).write_text(json.dumps(content))
    wanted = {"settings": {"server": True}, "switches": {}, "key_prefixes": [], "kept_by_servers": [], "overrides": {}}

    kept = agent_config.kept_settings(tmp_path, tmp_path)
    text = agent_config.compose(wanted | given, kept, 0)

    assert json.loads(text) == {"server": True} | expected


@pytest.mark.parametrize(
    ("previous", "guessed", "expected"),
    [(["a", "b"], ["ssh"], ["a", "b", "c"]), (None, ["ssh"], ["a", "ssh", "c"]), (["b"], [], ["a", "ssh", "c"])],
)
def test_guessed_address_of_a_server_does_not_replace_one_that_the_host_has(previous, guessed, expected, tmp_path):
    (tmp_path / "rostra.json").write_text(json.dumps({"retry_join": previous}))
    wanted = {"switches": {}, "key_prefixes": [], "kept_by_servers": [], "overrides": {}, "guessed_servers": guessed}
    wanted["settings"] = {"server": False, "retry_join": ["a", "ssh", "c"]}

    text = agent_config.compose(wanted, agent_config.kept_settings(tmp_path, tmp_path), 0)

    assert json.loads(text)["retry_join"] == expected
