"""Render the agents' configurations from the inventories in `tests/releases/inventories/`. No host is contacted.

python -m tests.replay.inventories     records them with the collection of each release; it needs the git history
"""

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


def render(collection: Path, inventory: Path, directory: Path) -> dict[str, Any] | None:
    """Return each host's rostra.json, or None if the collection's validation refuses the inventory."""
    copy = directory / "collection"
    shutil.copytree(collection, copy)
    role = copy / "roles/rostra"
    tasks = [
        {"set_fact": {"my": {"address": "{{ address }}"}, "cacheable": True}, "when": "address is defined"},
        {"import_tasks": "validate.yml"},
        {"set_fact": {"rendered": "{{ rostra_agent_config }}"}},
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
    return {host: _composed(one) for host, one in rendered.items()}


def _composed(wanted: dict[str, Any]) -> dict[str, Any]:
    agent_config = plugin("module_utils.agent_config")
    kept = dict.fromkeys([*agent_config.KEPT_SWITCHES, "reconnect_timeout"])
    return json.loads(agent_config.compose(wanted, kept, 0))


def _knows_variables(collection: Path, inventory: Path) -> bool:
    documented, known = (
        set(re.findall(r"(?m)^rostra_\w+", (root / "roles/rostra/defaults/main.yml").read_text()))
        for root in (REPO / "deploy/ansible", collection)
    )
    return documented & set(re.findall(r"rostra_\w+", inventory.read_text())) <= known


def main() -> None:
    recording: dict[str, list[dict[str, Any]]] = {inventory.name: [] for inventory in INVENTORIES}
    for release, commit in COMMITS.items():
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
