"""Render the agents' configurations from the inventories in `tests/releases/inventories/`. No host is contacted.

python -m tests.replay.inventories     records them with the collection of each release; it needs the git history
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import tempfile
from pathlib import Path
from typing import Any

from tests.support.ansible import Ansible, plugin
from tests.support.processes import REPO
from tests.support.releases import COMMITS, RELEASES

INVENTORIES = sorted((RELEASES / "inventories").iterdir())
RECORDING = RELEASES / "inventories.json"
#: The commit of each release that has the collection.
COLLECTIONS = {"0.2.0": "2c254e89", "0.3.0": "b391e52f", **COMMITS}
#: The results that older templates expect, as from an existing host without the switches of new hosts.
_EXISTING_HOST = {
    "rostra_offline_start": {"stdout": '{"mesh": null, "is_supported": true}'},
    "rostra_host_defaults": {"stdout": '{"mesh": null, "http": null, "reconnect_timeout": null}'},
}


def render(collection: Path, inventory: Path, directory: Path) -> dict[str, Any] | None:
    """Return each host's rostra.json, or None if the collection's validation refuses the inventory."""
    copy = directory / "collection"
    shutil.copytree(collection, copy)
    role = copy / "roles/rostra"
    is_composed = not (role / "templates/rostra.json.j2").exists()
    template = "lookup('template', 'rostra.json.j2', convert_data=false) | from_json"
    value = "rostra_agent_config" if is_composed else template
    tasks = [
        {"set_fact": {"my": {"address": "{{ address }}"}, "cacheable": True}, "when": "address is defined"},
        *([{"import_tasks": "validate.yml"}] if is_composed else []),
        {"set_fact": {"rendered": f"{{{{ {value} }}}}"}, "vars": _EXISTING_HOST},
        {
            "copy": {
                "content": "{{ dict(ansible_play_hosts"
                " | zip(ansible_play_hosts | map('extract', hostvars, 'rendered'))) | to_json }}",
                "dest": str(directory / "rendered.json"),
            },
            "run_once": True,
            "delegate_to": "localhost",
        },
    ]
    (role / "tasks/replay.yml").write_text(json.dumps(tasks))
    include = {"include_role": {"name": "rostra.rostra.rostra", "tasks_from": "replay.yml"}}
    play = {"hosts": "all", "gather_facts": False, "vars": {"rostra_writes_content": True}, "tasks": [include]}
    (directory / "play.json").write_text(json.dumps([{**play, "any_errors_fatal": True}]))
    limit = ["--limit=limit"] if "limit:" in inventory.read_text() else []
    done = Ansible(directory, {"rostra.rostra": copy}).run("ansible-playbook", "-i", inventory, "play.json", *limit)
    if done.returncode:
        print(done.stdout[-2000:], done.stderr[-2000:])
        return None
    rendered = json.loads((directory / "rendered.json").read_text())
    return {host: _composed(one) if is_composed else one for host, one in rendered.items()}


def _composed(wanted: dict[str, Any]) -> dict[str, Any]:
    agent_config = plugin("module_utils.agent_config")
    kept = dict.fromkeys([*agent_config.KEPT_SWITCHES, "reconnect_timeout"])
    return json.loads(agent_config.compose(wanted, kept, (), 0))


def _knows_variables(collection: Path, inventory: Path) -> bool:
    documented, known = (
        set(re.findall(r"(?m)^rostra_\w+", (root / "roles/rostra/defaults/main.yml").read_text()))
        for root in (REPO / "deploy/ansible", collection)
    )
    return documented & set(re.findall(r"rostra_\w+", inventory.read_text())) <= known


def main() -> None:
    recording: dict[str, list[dict[str, Any]]] = {inventory.name: [] for inventory in INVENTORIES}
    for release, commit in COLLECTIONS.items():
        with tempfile.TemporaryDirectory() as scratch:
            archive = subprocess.check_output(["git", "-C", REPO, "archive", f"{commit}:deploy/ansible"])
            subprocess.run(["tar", "-xC", scratch], input=archive, check=True)
            for inventory in (one for one in INVENTORIES if _knows_variables(Path(scratch), one)):
                with tempfile.TemporaryDirectory() as directory:
                    hosts = render(Path(scratch), inventory, Path(directory))
                print(release, inventory.name, "accepted" if hosts else "refused", flush=True)
                results = recording[inventory.name]
                if hosts and hosts not in (result["hosts"] for result in results):
                    results.append({"releases": [], "hosts": hosts})
                for result in (result for result in results if result["hosts"] == hosts):
                    result["releases"].append(release)
    RECORDING.write_text(json.dumps(recording, indent=1, sort_keys=True) + "\n")


if __name__ == "__main__":
    main()
