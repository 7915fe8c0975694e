"""One host with a real Consul agent and a Rostra agent, in a network namespace."""

import json
import os
import shutil
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from rostra.cli.firewall import migrate_redirect as network
from tests.support.isolation import own_network
from tests.support.processes import Done, Processes, eventually, run
from tests.support.real_consul import CONSUL, Asked

HOST = "127.0.0.1"
MANAGEMENT = "99999999-2222-3333-4444-555555555555"
OF_ROSTRA = "88888888-2222-3333-4444-555555555555"
CLUSTER_ID = "77777777-2222-3333-4444-555555555555"
OF_CACHE = "66666666-2222-3333-4444-555555555555"
UPSTREAM_PORT = 9191
#: What Consul's file has besides the settings that both agents share.
OF_CONSUL = {
    "ports": {"https": 8501, "grpc": 8502},
    "performance": {"raft_multiplier": 1},
    "disable_update_check": True,
    "node_meta": {"rack": "r1"},
    "services": [{"name": "cache", "token": OF_CACHE}],
    "checks": [{"name": "disk", "ttl": "1h", "status": "passing", "token": OF_CACHE}],
}


@pytest.fixture
def namespace() -> Iterator[None]:
    if os.geteuid() or not all(map(shutil.which, ("ip", "nft", "ss"))) or run(["unshare", "-n", "true"]).status:
        pytest.skip("needs root, network namespaces, nft and ss")
    with own_network():
        run(["ip", "link", "set", "lo", "up"])
        yield


def ask(method: str, path: str, body: Any = None, *, port: int = 8500, **headers: str) -> Any:
    with closing(Asked(HOST, port)) as connection:
        status, said = connection(method, path, body, **{"X-Consul-Token": MANAGEMENT, **headers})
    assert status == 200, f"{method} {path}: {status} {said}"
    return said


def ask_consul(path: str) -> Any:
    return ask("GET", path, None, **{"X-Rostra-Relay": "consul"})


def is_fronted(address: str = HOST) -> bool:
    with closing(Asked(address, 8500)) as connection:
        return connection("GET", "/v1/rostra/features", **{"X-Consul-Token": MANAGEMENT})[0] == 200


def mesh_call() -> bool:
    """Call the service "web", whose application is the HTTP API, through its own sidecar."""
    return bool(ask("GET", "/v1/status/leader", port=UPSTREAM_PORT))


class Host:
    def __init__(self, processes: Processes, directory: Path, *, keeps_tokens: bool = False) -> None:
        self.processes = processes
        self.directory = directory
        self.cert = str(directory / "cert.pem")
        key = str(directory / "key.pem")
        request = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=o -addext"
        run(
            [
                *request.split(),
                f"subjectAltName=IP:{HOST},URI:spiffe://{CLUSTER_ID}.consul",
                "-out",
                self.cert,
                "-keyout",
                key,
            ]
        )
        root = {
            "cluster_id": CLUSTER_ID,
            "root_cert": Path(self.cert).read_text(),
            "private_key": Path(key).read_text(),
        }
        acl = {"enabled": True, "default_policy": "deny", "tokens": {"master": MANAGEMENT, "agent": MANAGEMENT}}
        shared = {"acl": acl, "cert_file": self.cert, "key_file": key, "connect": {"enabled": True, "ca_config": root}}
        (directory / "consul.json").write_text(json.dumps(shared | OF_CONSUL | {"data_dir": str(directory / "consul")}))
        acl["tokens"] = {"master": OF_ROSTRA, "agent": OF_ROSTRA}
        acl["enable_token_persistence"] = keeps_tokens
        shared["bind_addr"] = HOST
        (directory / "ours").mkdir()
        (directory / "ours/rostra.json").write_text(json.dumps(shared | {"data_dir": str(processes.directory / "o")}))
        (directory / "token").write_text(MANAGEMENT)
        flags = f"-server -bootstrap -node=o -bind={HOST} -client=0.0.0.0 -config-file={directory}/consul.json"
        self.consul = processes.start([CONSUL, "agent", *flags.split()])
        self.agent = processes.server("o", f"-config-dir={directory}/ours", host=HOST, wait=False)
        self.source = [
            f"-from=https://{HOST}:8501",
            f"-from-token-file={directory}/token",
            f"-from-ca-file={self.cert}",
        ]
        self.files = [f"-from-config={directory}/consul.json", f"-out={directory}/ours/from-consul.json"]
        eventually("Rostra is ready", lambda: self.ask("/v1/health/node/o"), 30)
        eventually("Consul is ready", lambda: ask("GET", "/v1/acl/policies") and ask("GET", "/v1/health/node/o"), 30)

    def ask(self, path: str) -> Any:
        return ask("GET", path, port=self.agent.ports.http, **{"X-Consul-Token": OF_ROSTRA})

    def status(self) -> Any:
        return self.ask("/v1/agent/migration")

    def attempt(self, command: str, *words: str) -> Done:
        return self.agent.rostra("migrate", command, f"-token={OF_ROSTRA}", *words)

    def migrate(self, command: str, *words: str) -> str:
        done = self.attempt(command, *words)
        assert done.status == 0, done.out + done.err
        return done.out


def is_redirected() -> bool:
    return "dnat" in network.run("nft", "list ruleset")
