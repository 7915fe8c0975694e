"""Two federated datacenters of one server process each, of Rostra or of real Consul, with the same configuration.

dc1 is the primary and translates WAN addresses. Both deny what no ACL rule allows.
"""

import base64
import json
import os
from collections.abc import Sequence
from contextlib import closing
from typing import Any

from tests.support.processes import ROSTRA, Ports, Process, Processes, eventually, new_host
from tests.support.real_consul import Asked

MANAGEMENT = "11111111-2222-3333-4444-555555555555"
#: The name of each datacenter's server.
NODES = {"dc1": "o", "dc2": "p"}
START_S = 60


class SitePair:
    """Starts both servers, on their own loopback addresses and with the same ports."""

    def __init__(self, processes: Processes, program: Sequence[str] = ROSTRA, ports: Ports | None = None) -> None:
        self.program = program
        self.hosts = {name: new_host() for name in NODES}
        self.ports = ports or Ports.free(self.hosts["dc1"])
        self.env = processes.env
        #: dc1 has a watch on the key `watched` of dc2, whose handler writes this file.
        self.watched = processes.directory / f"{self.hosts['dc1']}.watched"
        self.processes: dict[str, Process] = {}
        secret = base64.b64encode(os.urandom(32)).decode()
        for name, host in self.hosts.items():
            file = processes.directory / f"{host}.json"
            file.write_text(json.dumps(self._config(name) | {"encrypt": secret, "data_dir": str(file.with_suffix(""))}))
            where = [f"-bind={host}", f"-client={host}", *self.ports.flags]
            self.processes[name] = processes.start([*program, "agent", f"-config-file={file}", *where])

    def _config(self, name: str) -> dict[str, Any]:
        tokens = {"agent": MANAGEMENT, "master" if name == "dc1" else "replication": MANAGEMENT}
        watch = {"type": "key", "key": "watched", "datacenter": "dc2", "token": MANAGEMENT}
        return {
            "watches": [watch | {"args": ["tee", str(self.watched)]}] if name == "dc1" else [],
            "node_name": NODES[name],
            "datacenter": name,
            "primary_datacenter": "dc1",
            "server": True,
            "bootstrap_expect": 1,
            "performance": {"raft_multiplier": 1},
            "disable_update_check": True,
            "limits": {"http_max_conns_per_client": 1000},
            "disable_remote_exec": False,
            "connect": {"enabled": True},
            "translate_wan_addrs": name == "dc1",
            "retry_join_wan": [self.hosts["dc1"]] if name == "dc2" else [],
            "retry_interval_wan": "1s",
            "acl": {"enabled": True, "default_policy": "deny", "enable_token_replication": True, "tokens": tokens},
        }

    def address(self, name: str) -> str:
        return f"{self.hosts[name]}:{self.ports.http}"

    def request(self, at: str, method: str, path: str, body: Any = None) -> Any:
        """Send a request with the management token to the datacenter `at`. It must succeed; return its JSON."""
        with closing(Asked(self.hosts[at], self.ports.http)) as ask:
            status, found = ask(method, f"/v1/{path}", body, **{"X-Consul-Token": MANAGEMENT})
        assert status == 200, f"{method} {path} at {at}: {status} {found}"
        return found

    def wait_until_linked(self) -> None:
        """Wait until each datacenter reads the other's healthy server, and dc2 knows the management token."""

        def is_linked() -> bool:
            self.request("dc2", "GET", "acl/tokens")
            return all(
                self.request(at, "GET", f"health/service/consul?passing&dc={dc}") for at in NODES for dc in NODES
            )

        eventually("the datacenters are linked", is_linked, START_S)
