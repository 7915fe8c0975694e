"""Installs the Ansible collection for the lab, and runs its playbooks."""

import json
import os
import shutil
import signal
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from tests.lab import hosts
from tests.support.ansible import PROGRAMS
from tests.support.lab.builds import locked
from tests.support.processes import REPO
from tests.support.releases import COMMITS
from tests.support.waiting import PATIENCE

ANSIBLE = PROGRAMS
TREES = Path(os.environ.get("ROSTRA_LAB", REPO / "build" / "lab"))
_MODULE_ARCHIVES = "module-archives"


@dataclass
class Ansible:
    """The collection, installed for the lab alone; playbooks run beside the hosts, over ssh."""

    lab: hosts.Lab
    inventory: dict[str, Any]
    timeout_s: float = 300

    def play(self, name: str, *words: str) -> subprocess.CompletedProcess[str]:
        """A playbook of the collection, or the one at a path."""
        return self._finish(self._begin(name, *words))

    def run_job(self, directory: Path, playbook: str, options: str) -> subprocess.CompletedProcess[str]:
        """Run a playbook in `directory/project` with ansible-runner."""
        runner = str(Path(sys.executable).with_name("ansible-runner"))
        command_line = f"--cmdline=-i {self._inventory_file()} {options}"
        return self._finish(self._start(runner, "run", str(directory), f"--playbook={playbook}", command_line))

    def break_off(self, name: str, task: str) -> None:
        """Run a playbook and kill it as soon as one host has finished the given task."""
        with self._begin(name) as playing:
            assert playing.stdout is not None
            said = ""
            for line in playing.stdout:
                said += line
                if f" : {task}" in said and line.startswith(("ok:", "changed:", "failed:", "fatal:")):
                    break
            os.killpg(playing.pid, signal.SIGKILL)
        assert f" : {task}" in said, said

    def _begin(self, name: str, *words: str) -> subprocess.Popen[str]:
        play = name if "/" in name else f"rostra.rostra.{name}"
        return self._start(str(ANSIBLE / "ansible-playbook"), "-i", self._inventory_file(), play, *words)

    def _finish(self, playing: subprocess.Popen[str]) -> subprocess.CompletedProcess[str]:
        with playing:
            try:
                out, err = playing.communicate(timeout=self.timeout_s * PATIENCE)
            finally:
                playing.kill()
        return subprocess.CompletedProcess(playing.args, playing.returncode, out, err)

    def _inventory_file(self) -> str:
        file = self.lab.directory / "hosts.yml"
        file.write_text(json.dumps(self.inventory))
        return str(file)

    def _start(self, *command: str) -> subprocess.Popen[str]:
        ssh = "-o ControlMaster=auto -o ControlPersist=30 -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null"
        env = {
            **{name: value for name, value in os.environ.items() if not name.startswith(("ANSIBLE_", "PYTHON", "PWD"))},
            "ANSIBLE_CALLBACK_PLUGINS": str(hosts.CACHES / "callbacks"),
            "LAB_MODULE_ARCHIVES": str(self.lab.directory / _MODULE_ARCHIVES),
            "ANSIBLE_COLLECTIONS_PATH": str(self.lab.directory / "collections"),
            "ANSIBLE_HOST_KEY_CHECKING": "False",
            "ANSIBLE_PIPELINING": "True",
            "ANSIBLE_PRIVATE_KEY_FILE": str(self.lab.key),
            "ANSIBLE_SSH_ARGS": ssh,
            "ANSIBLE_SSH_CONTROL_PATH_DIR": str(self.lab.directory / "cp"),  # another lab has the same addresses
            "ANSIBLE_FORKS": "10",
            "ANSIBLE_INTERNAL_POLL_INTERVAL": "0.02",  # by default, a waiting controller wakes every millisecond
            "ANSIBLE_TIMEOUT": "60",  # for ssh to connect
            "ANSIBLE_HOME": str(self.lab.directory / "ansible"),
            "ANSIBLE_NOCOLOR": "1",
            "LC_ALL": "C.UTF-8",
            "PATH": f"{ANSIBLE}:{os.environ['PATH']}",
        }
        return subprocess.Popen(
            hosts.in_namespace(self.lab.controller, command),
            cwd=self.lab.directory,
            env=env,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
            start_new_session=True,
        )

    def changed(self, done: subprocess.CompletedProcess[str]) -> dict[str, tuple[int, int]]:
        """(changed, failed or unreachable) of each host, from the recap."""
        found = {}
        for line in done.stdout.partition("PLAY RECAP")[2].splitlines()[1:]:
            host, _, counts = line.partition(":")
            if counts:
                each = {key: int(value) for key, _, value in (word.partition("=") for word in counts.split())}
                found[host.strip()] = (each["changed"], each["failed"] + each["unreachable"])
        return found


def released_source(version: str) -> Path:
    """Return the files of a release's commit. It needs the git history."""
    source = TREES / "releases" / version
    with locked(source):
        if not source.exists():
            partial = source.with_name(f"{version}.partial")
            partial.mkdir(exist_ok=True)
            export = 'git -C "$0" archive "$1" | tar -C "$2" -x'
            hosts.run("bash", "-o", "pipefail", "-c", export, str(REPO), COMMITS[version], str(partial))
            partial.rename(source)
    return source


def released_collection(version: str) -> Path:
    return released_source(version) / "deploy/ansible"


def installed(lab: hosts.Lab, source: Path = REPO / "deploy/ansible") -> None:
    """Install the collection for `play`, in place of any other version."""
    shutil.rmtree(lab.directory / _MODULE_ARCHIVES, ignore_errors=True)
    (lab.directory / _MODULE_ARCHIVES).mkdir()
    env = {**os.environ, "ANSIBLE_HOME": str(lab.directory / "ansible")}
    words = ["collection", "install", "--offline", "--force", str(source), "-p", str(lab.directory / "collections")]
    subprocess.run([ANSIBLE / "ansible-galaxy", *words], env=env, check=True, capture_output=True)
