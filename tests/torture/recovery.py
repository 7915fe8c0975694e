"""Checks that a fleet recovers from every host fault, without any action by an operator."""

from __future__ import annotations

import itertools
import time

from tests.support.processes import eventually, run
from tests.torture.fleet import Fleet, FleetHost
from tests.torture.probes import Probes

#: `eventually` waits five times as long.
RECOVERY_S = 15.0
KEY = "versioned/key"
VERSIONS = 3


class Recovery:
    """Creates a token and a KV history that must survive, and checks the fleet. Methods block."""

    def __init__(self, fleet: Fleet, probes: Probes) -> None:
        self._fleet = fleet
        self._probes = probes
        self._leaf_names = (f"fresh-{n}" for n in itertools.count())
        server = fleet.servers[0]
        self._token = server.put("/v1/acl/token", {"ExpirationTTL": "20h"})["SecretID"]
        server.put(f"/v1/rostra/history/prefix/{KEY}")
        for version in range(VERSIONS):
            server.put(f"/v1/kv/{KEY}", version)

    def new_leaf_path(self) -> str:
        """Return the API path of a leaf certificate that no agent has requested yet."""
        return f"/v1/agent/connect/ca/leaf/{next(self._leaf_names)}"

    def wait(self, leaf_path: str = "") -> None:
        """Wait until everything works on every host, including the given leaf certificate. Raises NotYet."""
        began = time.monotonic()
        leaf_paths = [path for path in (leaf_path, self.new_leaf_path()) if path]

        def is_healthy() -> bool:
            problems = [problem for host in self._fleet.hosts.values() for problem in self._problems(host, leaf_paths)]
            assert not problems, "; ".join(dict.fromkeys(problems))
            return True

        self._fleet.wait_settled(RECOVERY_S)
        eventually("every host is healthy", is_healthy, RECOVERY_S, every_s=0.5)
        eventually("every probe succeeds", lambda: self._probes.all_succeed(began), RECOVERY_S)

    def _problems(self, host: FleetHost, leaf_paths: list[str]) -> list[str]:
        problems = []
        roots = "".join(root["RootCert"] for root in host.get("/v1/agent/connect/ca/roots")["Roots"])
        for path in leaf_paths:
            if error := self._verify(host.get(path)["CertPEM"], roots):
                problems.append(f"a leaf certificate does not verify: {error}")
        if (status := host.request("GET", f"/v1/acl/token/self?token={self._token}").status) != 200:
            problems.append(f"a token that has not expired gets {status}")
        if (versions := len(host.get(f"/v1/rostra/history/kv/{KEY}")["Versions"])) != VERSIONS:
            problems.append(f"the KV history has {versions} of {VERSIONS} versions")
        host.get(f"/v1/rostra/health-history/service/{host.service}?stale")
        problems += [f"{check['CheckID']} is critical" for check in host.get("/v1/health/state/critical")]
        reported = host.get("/v1/agent/conditions")
        if len(reported["Servers"]) != len(self._fleet.servers):
            problems.append(f"only {reported['Servers']} report their conditions")
        for condition in reported["Conditions"]:
            if condition["Status"] == "critical":
                problems.append(f"{condition['Part']} at {condition['Node']} is critical: {condition['Problem']}")
        return problems

    def _verify(self, chain_pem: str, roots_pem: str) -> str:
        """Verify a leaf and its intermediates at the real time. Return OpenSSL's error, or ""."""
        directory = self._fleet.directory
        (directory / "leaf.pem").write_text(chain_pem)
        (directory / "roots.pem").write_text(roots_pem)
        done = run(["openssl", "verify", "-trusted", "roots.pem", "-untrusted", "leaf.pem", "leaf.pem"], cwd=directory)
        return " ".join(done.err.split()) if done.status else ""
