"""The oracles that need the whole fleet: it recovers by itself, and `doctor` tells the truth meanwhile."""

import itertools
import json
import time

from tests.support.processes import NotYet, eventually, run
from tests.support.waiting import PATIENCE
from tests.torture.fleet import Fleet, FleetHost
from tests.torture.promises import RECOVERED_S
from tests.torture.workloads import Workloads

KEY = "versioned/key"
VERSIONS = 3


def doctor(host: FleetHost) -> list[str]:
    """Run `rostra doctor` on a host, and return its faults. There are none if it says Healthy."""
    done = host.rostra("doctor", f"-config-dir={host.config_dir}", "-format=json")
    if done.status == 0:
        return []
    findings = json.loads(done.out or "{}").get("Findings", [])
    faults = [f"{one['Name']}: {one['Found']}" for one in findings if one["Status"] == "fault" or one["Skipped"]]
    return faults or [done.err]


class Recovery:
    """Creates a token and a KV history that no wrong clock may expire, and checks the fleet. Methods block."""

    def __init__(self, fleet: Fleet, workloads: Workloads) -> None:
        self._fleet = fleet
        self._workloads = workloads
        self._leaf_names = (f"fresh-{n}" for n in itertools.count())
        self._doctor_hosts = itertools.cycle(fleet.servers)
        server = fleet.servers[0]
        self._token = server.put("/v1/acl/token", {"ExpirationTTL": "20h"})["SecretID"]
        server.put(f"/v1/rostra/history/prefix/{KEY}")
        for version in range(VERSIONS):
            server.put(f"/v1/kv/{KEY}", version)

    def wait(self) -> str:
        """Wait until everything works on every host. Return what still does not after `RECOVERED_S`, or ""."""
        began = time.monotonic()
        acquisitions = self._workloads.locks.acquisitions
        leaf_path = f"/v1/agent/connect/ca/leaf/{next(self._leaf_names)}"
        doctor_host = next(self._doctor_hosts)

        def has_recovered() -> bool:
            _assert_none([f"{unit.name} is stopped" for unit in self._units() if not unit.ready.is_set()])
            _assert_none(self._workloads.problems(began))
            assert self._workloads.locks.acquisitions > acquisitions, "nobody acquires the lock"
            self._fleet.assert_three_healthy_voters()
            _assert_none(
                [problem for host in self._fleet.hosts.values() for problem in self._problems(host, leaf_path)]
            )
            _assert_none([f"doctor at {doctor_host}: {fault}" for fault in doctor(doctor_host)])
            return True

        try:
            eventually("the fleet recovers", has_recovered, RECOVERED_S / PATIENCE, every_s=0.5)
        except NotYet as e:
            return str(e).partition("last seen: ")[2]
        return ""

    def _units(self) -> list:
        return [unit for host in self._fleet.all_hosts for unit in host.units]

    def _problems(self, host: FleetHost, leaf_path: str) -> list[str]:
        problems = [f"{check['CheckID']} is critical" for check in host.get("/v1/health/state/critical")]
        problems = [problem for problem in problems if not problem.startswith("_service_maintenance")]
        roots = "".join(root["RootCert"] for root in host.get("/v1/agent/connect/ca/roots")["Roots"])
        if error := self._verify(host.get(leaf_path)["CertPEM"], roots):
            problems.append(f"a new leaf certificate does not verify: {error}")
        if (status := host.ask("GET", f"/v1/acl/token/self?token={self._token}").status) != 200:
            problems.append(f"a token that has not expired gets {status}")
        if (versions := len(host.get(f"/v1/rostra/history/kv/{KEY}")["Versions"])) < VERSIONS:
            problems.append(f"the KV history has {versions} of {VERSIONS} versions")
        for condition in host.get("/v1/agent/conditions")["Conditions"]:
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


def _assert_none(problems: list[str]) -> None:
    assert not problems, "; ".join(list(dict.fromkeys(problems))[:5])
