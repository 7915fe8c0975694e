"""The cluster of the churn test: a server and a client agent with ACLs, and a count of all that they hold."""

import json
import os
import socket
import uuid
from collections import Counter
from pathlib import Path
from typing import Any

from tests.support.processes import Agent, ProcessCluster, Processes, command_line, eventually

PROBE = Path(__file__).with_name("probe")
TIMEOUT_S = 60.0


class Site:
    def __init__(self, processes: Processes) -> None:
        self.processes = processes
        self.management = str(uuid.uuid4())
        self.config_dir = processes.directory / "config"
        self.config_dir.mkdir(0o700)
        roles = ("initial_management", "agent", "dns", "config_file_service_registration")
        settings = {
            "acl": {"enabled": True, "default_policy": "deny", "tokens": dict.fromkeys(roles, self.management)},
            "proxy": {"drain_timeout": "200ms"},
        }
        self.write_config("agent", settings)
        cluster = ProcessCluster(processes, ["s1"], ["c1"], f"-config-dir={self.config_dir}")
        path = os.pathsep.join(filter(None, (str(PROBE), os.environ.get("PYTHONPATH"))))
        cluster.start(env={"PYTHONPATH": path, "CHURN_DIR": str(processes.directory)})
        self.server = cluster.agents["s1"]
        self.client = cluster.agents["c1"]
        eventually("both nodes pass", lambda: len(self.call("GET", "health/state/passing")) == 2, TIMEOUT_S)

    def write_config(self, name: str, content: object) -> None:
        file = self.config_dir / f"{name}.json"
        file.touch(0o600)
        file.write_text(json.dumps(content))

    def target(self, path: str, token: str = "") -> str:
        return f"/v1/{path}{'&' if '?' in path else '?'}token={token or self.management}"

    def call(self, method: str, path: str, body: Any = None, *, token: str = "", status: int = 200) -> Any:
        """Send a request to the client agent, and return the JSON of its response, if it has any."""
        response = self.client.api.request(method, self.target(path, token), body, timeout_s=TIMEOUT_S)
        assert response.status == status, f"{method} {path}: {response.status} {response.text}"
        return response.json() if status == 200 and response.body else None

    def count(self) -> Counter[str]:
        """Count objects, items, descriptors, series and files. Tasks are objects, and the state's rows are items."""
        counts: Counter[str] = Counter()
        for agent in (self.server, self.client):
            counts[f"{agent.name} files"] = sum(len(dirs + files) for _, dirs, files in os.walk(agent.data_dir))
            for page in ("metrics", "metrics/proxies"):
                counts[f"{agent.name} series of {page}"] = self._series(agent, page)
            for pid in agent.process.tree():
                command = command_line(pid)
                role = next((one for one in ("rostra.server", "connect_proxy", "envoy") if one in command), "agent")
                counts.update({f"{agent.name} {role} {name}": count for name, count in self._census(pid).items()})
        return counts

    def _series(self, agent: Agent, page: str) -> int:
        response = agent.api.get(self.target(f"agent/{page}?format=prometheus"), timeout_s=TIMEOUT_S)
        assert response.status == 200, response.text
        return sum(not line.startswith("#") for line in response.text.splitlines())

    def _census(self, pid: int) -> dict[str, int]:
        counts = {"processes": 1, "descriptors": len(os.listdir(f"/proc/{pid}/fd"))}
        path = self.processes.directory / f"{pid}.census"
        if path.exists() and "python" in os.readlink(f"/proc/{pid}/exe").rpartition("/")[2]:
            with socket.socket(socket.AF_UNIX) as probe, probe.makefile("rb") as response:
                probe.connect(str(path))
                counts |= json.load(response)
        return counts
