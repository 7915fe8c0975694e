"""A release, built from its commit, and its running nodes."""

import json
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

from tests.stored.archive import HOSTS, Node
from tests.stored.making import inside
from tests.support.processes import REPO, ROSTRA, Agent, Done, Processes, eventually, run, send


class Release:
    """Starts and kills the nodes of one release. They run in `directory`, whose path ends up in the archive."""

    def __init__(self, commit: str, processes: Processes, directory: Path) -> None:
        self.processes = processes
        self.directory = directory
        self._states = processes.directory / "states"
        self._states.mkdir()
        code = processes.directory / "release"
        _extract(commit, code)
        self.env = {"PYTHONPATH": str(code), "PYTHONDONTWRITEBYTECODE": "", "STORED_STATES": str(self._states)}
        self.version = self.python("import rostra; print(rostra.__version__)")

    def python(self, script: str, *arguments: str) -> str:
        done = run([sys.executable, "-P", "-c", script, *arguments], env=self.processes.env | self.env)
        assert done.status == 0, done.err
        return done.out.strip()

    def configure(self, name: str, **settings: Any) -> Node:
        node = Node(self.directory / name)
        node.config.mkdir(parents=True)
        (node.config / "archive.json").write_text(json.dumps({"client_addr": HOSTS[name], **settings}, indent=2))
        return node

    def init(self, node: Node, *flags: str) -> Done:
        host = HOSTS[node.name]
        env = self.processes.env | self.env | {"CONSUL_HTTP_ADDR": f"{host}:8500"}
        done = run([*ROSTRA, "init", f"-node={node.name}", f"-bind={host}", *node.flags, *flags], env=env, timeout_s=40)
        assert done.status == 0, done.err
        return done

    def start(self, node: Node) -> Agent:
        return node.start(self.processes, self.env)

    def compact(self, agent: Agent) -> None:
        """Make a server take a Raft snapshot."""
        raft = agent.data_dir / "server/raft"
        before = set(raft.glob("snapshot-*"))
        send(agent.server_pid(), inside.SNAPSHOT_SIGNAL)
        eventually("a new snapshot", lambda: [one for one in set(raft.glob("snapshot-*")) - before if not one.suffix])

    def kill(self, agent: Agent, into: Node, *, with_state: bool = True) -> None:
        """Kill a node, and copy its directories. `with_state` also records the state of its server process."""
        if with_state:
            state = self._states / str(agent.server_pid())
            send(agent.server_pid(), inside.STATE_SIGNAL)
            eventually("the server writes its state", state.exists)
        agent.process.kill_tree()
        shutil.copytree(agent.data_dir.parent, into.directory, ignore=shutil.ignore_patterns("*.sock"))
        if with_state:
            shutil.move(state, into.state_file)


def _extract(commit: str, into: Path) -> None:
    """Copy a commit's package as its wheel would have it, with directories in place of the symlinks."""
    packed = subprocess.check_output(["git", "-C", REPO, "archive", commit])
    with tempfile.TemporaryDirectory() as source:
        subprocess.run(["tar", "-xf", "-", "-C", source], input=packed, check=True)
        shutil.copytree(Path(source, "src/rostra"), into / "rostra")
    shutil.copy(inside.__file__, into / "sitecustomize.py")
