"""The settings that the role enables only on new hosts."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from tests.support import ansible
from tests.support.processes import REPO, ROSTRA

pytestmark = [pytest.mark.lab, pytest.mark.skipif(not ansible.IS_HERE, reason="needs ansible-core")]

ROLE = REPO / "deploy/ansible/roles/rostra"
ON = {"offline_start": {"mesh": True}}
NEW = {"offline_start": {"mesh": True, "http": True}}
OFF = {"offline_start": {"mesh": False, "http": True}}
REPLACES = {"proxy": {"replace_forwarded_headers": True}}
DAY = {"reconnect_timeout": "24h"}
OLD_RELEASE = "#!/bin/sh\nprintf '/dev/stdin:1:2: %s: unknown configuration key\\n' offline_start proxy >&2; exit 1\n"
#: The host's files, `rostra_offline_mesh`, and the expected setting.
HOSTS: dict[str, tuple[dict[str, Any], bool | None, dict[str, Any]]] = {
    "new": ({}, None, NEW | REPLACES | DAY),
    "new-declined": ({}, False, OFF | REPLACES | DAY),
    "rerun": ({"rostra.json": NEW | REPLACES | DAY, "node-id": ""}, None, NEW | REPLACES | DAY),
    "upgraded-with-mesh": ({"rostra.json": ON, "node-id": ""}, None, ON),
    "upgraded": ({"rostra.json": {}, "node-id": ""}, None, {}),
    "upgraded-enabled": ({"rostra.json": {}, "node-id": ""}, True, ON),
    "set-up-by-hand": ({"node-id": ""}, None, {}),
    "old-release": ({"rostra.json": ON | REPLACES}, True, {}),
}


def test_only_new_hosts_store_mesh_keys_and_replace_forwarded_headers_by_default(tmp_path: Path) -> None:
    old_release = tmp_path / "rostra"
    old_release.write_text(OLD_RELEASE)
    old_release.chmod(0o755)
    for name, (files, _, _) in HOSTS.items():
        (tmp_path / name).mkdir()
        for file, content in files.items():
            (tmp_path / name / file).write_text(json.dumps(content))
    servers = {name: {"rostra_offline_mesh": chosen} for name, (_, chosen, _) in HOSTS.items()}
    (tmp_path / "hosts.json").write_text(json.dumps({"rostra_servers": {"hosts": servers}}))
    directory = f"{tmp_path}/{{{{ inventory_hostname }}}}"
    variables = {
        "ansible_python_interpreter": "/usr/bin/python3",
        "rostra_own_python": "/usr/bin/python3",
        "rostra_config_dir": directory,
        "rostra_data_dir": directory,
        "rostra_program": f"{{{{ '{old_release}' if inventory_hostname == 'old-release' else '{ROSTRA[0]}' }}}}",
    }
    tasks = [
        {"import_role": {"name": "rostra.rostra.rostra", "tasks_from": "host_defaults.yml"}},
        {"template": {"src": str(ROLE / "templates/rostra.json.j2"), "dest": f"{directory}/rostra.json"}},
    ]
    play = tmp_path / "play.json"
    play.write_text(json.dumps([{"hosts": "all", "connection": "local", "gather_facts": False, "tasks": tasks}]))

    controller = ansible.Ansible(tmp_path)
    done = controller.run("ansible-playbook", "-i", tmp_path / "hosts.json", "-e", json.dumps(variables), play)

    assert done.returncode == 0, done.stdout + done.stderr
    for name, (_, _, expected) in HOSTS.items():
        written = json.loads((tmp_path / name / "rostra.json").read_text())
        assert written.get("offline_start") == expected.get("offline_start"), name
        assert written.get("proxy") == expected.get("proxy"), name
        assert written.get("reconnect_timeout") == expected.get("reconnect_timeout"), name
