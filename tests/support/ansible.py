"""Run Ansible tasks on this machine with the collection from the source tree, and return each task's result."""

import importlib
import json
import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from types import ModuleType
from typing import Any

from tests.support.processes import REPO
from tests.support.waiting import PATIENCE

#: The directory with `ansible-playbook`. The variable selects another version of Ansible.
PROGRAMS = Path(os.environ.get("ROSTRA_ANSIBLE_BIN") or Path(sys.executable).parent)
IS_HERE = (PROGRAMS / "ansible-playbook").exists()
Task = dict[str, Any]


def plugin(name: str) -> ModuleType:
    """Import a file of the collection, such as `module_utils.changes`, without Ansible's loader."""
    if "collection_plugins" not in sys.modules:
        sys.modules["collection_plugins"] = ModuleType("collection_plugins")
        sys.modules["collection_plugins"].__path__ = [str(REPO / "deploy/ansible/plugins")]
    return importlib.import_module(f"collection_plugins.{name}")


class Ansible:
    """`collections`: others that it shall find, each by its name with its directory."""

    def __init__(self, directory: Path, collections: Mapping[str, Path] | None = None) -> None:
        self.directory = directory
        for name, where in {"rostra.rostra": REPO / "deploy" / "ansible", **(collections or {})}.items():
            link = directory.joinpath("ansible_collections", *name.split("."))
            link.parent.mkdir(parents=True, exist_ok=True)
            link.symlink_to(where)

    def run(self, program: str, *words: str | Path, **env: str) -> subprocess.CompletedProcess[str]:
        clean = {name: v for name, v in os.environ.items() if not name.startswith(("ANSIBLE_", "CONSUL_", "ROSTRA_"))}
        settings = {
            "ANSIBLE_COLLECTIONS_PATH": str(self.directory),
            "ANSIBLE_HOME": str(self.directory / "home"),
            "ANSIBLE_LOCALHOST_WARNING": "False",
            "ANSIBLE_INVENTORY_UNPARSED_WARNING": "False",
            "ANSIBLE_NOCOLOR": "1",
            "ANSIBLE_PIPELINING": "True",
            "LC_ALL": "C.UTF-8",
            "PATH": f"{PROGRAMS}:{Path(sys.executable).parent}:{os.environ['PATH']}",
        }
        return subprocess.run(
            [str(PROGRAMS / program), *map(str, words)],
            env={**clean, **settings, **env},
            cwd=self.directory,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=60 * PATIENCE,
            check=False,
        )

    def play(self, *tasks: Task, check: bool = False, **variables: Any) -> list[dict[str, Any]]:
        """Run the tasks and return each result, including failed ones. `check` applies to all tasks."""
        playbook = self.directory / "play.json"
        answers = self.directory / "answers.json"
        answers.unlink(missing_ok=True)
        registered = [{**task, "register": f"r{i}", "ignore_errors": True} for i, task in enumerate(tasks)]
        names = ", ".join(f"r{i}" for i in range(len(tasks)))
        told = {"content": f"{{{{ [{names}] | to_json }}}}", "dest": str(answers), "mode": "0600"}
        last = {"ansible.builtin.copy": told, "check_mode": False, "diff": False}
        hosts = {"hosts": "localhost", "connection": "local", "gather_facts": False}
        here = {"ansible_python_interpreter": sys.executable, **variables}
        playbook.write_text(json.dumps([{**hosts, "vars": here, "tasks": [*registered, last]}]))
        done = self.run("ansible-playbook", *(["--check"] if check else []), playbook)
        assert answers.exists(), done.stdout + done.stderr
        found: list[dict[str, Any]] = json.loads(answers.read_text())
        return found
