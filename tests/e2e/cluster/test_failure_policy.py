"""Every supervised task, leader duty and observer of a server and its agent fails alone, and `doctor` names it.

The parts are found at run time (`tests/support/injection/`), so a new one needs no entry here.
"""

import json
import os
import uuid
from pathlib import Path

import pytest

from tests.support.processes import ProcessCluster, eventually

pytestmark = [pytest.mark.slow, pytest.mark.e2e]

INJECTION = Path(__file__).parents[2] / "support" / "injection"
SECRET = str(uuid.uuid4())
EXPIRY = "server session expiry"
DETECTION = "server failure detection"
#: Without these, the agent has no server to send the test's requests to.
PATH_TO_SERVER = {"agent server process", "agent session with a server"}


class Site:
    """The server s1, whose parts can be broken, and two clients."""

    def __init__(self, processes):
        self._directory = processes.directory / "injection"
        for name in ("known", "broken"):
            (self._directory / name).mkdir(parents=True)
        config = processes.directory / "acl.json"
        acl = {"enabled": True, "default_policy": "allow"}
        config.write_text(json.dumps({"acl": acl}))
        self.cluster = ProcessCluster(processes, ["s1"], ["c1", "c2"], f"-config-file={config}")
        path = os.pathsep.join(filter(None, [str(INJECTION), os.environ.get("PYTHONPATH")]))
        env = {"PYTHONPATH": path, "INJECTION_DIR": str(self._directory), "INJECTION_SECRET": SECRET}
        self.cluster.start("s1", env=env)
        self.cluster.start("c1", "c2")
        self.cluster.wait_until_healthy()
        self.server = self.cluster.agents["s1"]
        self.server.env = processes.env  # for the CLI
        self.api = self.server.api

    def parts(self):
        return set(os.listdir(self._directory / "known"))

    def break_only(self, parts):
        broken = self._directory / "broken"
        for name in set(os.listdir(broken)) - parts:
            (broken / name).unlink()
        for name in parts:
            (broken / name).touch()

    def assert_doctor_names(self, parts):
        def names_all():
            self.api.done("/v1/catalog/register", self._new_instance())  # gives the observers something to observe
            self.api.done("/v1/session/create", {"Checks": []})
            assert (parts & self.parts()) - self.failing_parts() == set()
            return True

        eventually("doctor names the parts", names_all, 30)

    def failing_parts(self):
        findings = json.loads(self.server.rostra("doctor", "-format=json").out)["Findings"]
        found = [one["Found"] for one in findings if one["Name"] == "parts" and one["Status"] == "fault"]
        return {text.partition(": internal error")[0].replace(" s1, ", " ") for text in found}

    def _new_instance(self):
        return {"Node": "external", "Address": "127.0.0.1", "Service": {"Service": f"web-{uuid.uuid4()}"}}

    def assert_sessions_expire(self):
        session = self.api.put("/v1/session/create", {"TTL": "10s", "Checks": []}).json()["ID"]
        eventually("the session expires", lambda: not self.api.get(f"/v1/session/info/{session}").json(), 20)

    def assert_failure_is_detected(self, client):
        eventually("the client is alive", lambda: self.api.check_status(client) == "passing", 30)
        self.cluster.agents[client].process.kill_tree()
        eventually("the client fails", lambda: self.api.check_status(client) == "critical", 40)


@pytest.mark.long
def test_each_part_fails_alone(processes):
    site = Site(processes)
    server_pid = site.server.server_pid()
    assert site.failing_parts() == set()
    assert site.parts() >= {EXPIRY, DETECTION, "server timeline", "server node keys", *PATH_TO_SERVER}
    others = site.parts() - {EXPIRY, DETECTION, *PATH_TO_SERVER}

    site.break_only(others | {EXPIRY})
    site.assert_doctor_names(others | {EXPIRY})
    site.api.write_key("without-expiry", "1")
    site.assert_failure_is_detected("c1")
    metrics = site.api.get("/v1/agent/metrics?format=prometheus").text
    assert 'consul_part_status{part="session expiry",process="server"} 2' in metrics

    site.break_only(others | {DETECTION})
    site.assert_doctor_names({DETECTION})
    site.api.write_key("without-detection", "1")
    site.assert_sessions_expire()

    site.break_only(set())
    site.assert_failure_is_detected("c2")
    assert site.server.server_pid() == server_pid

    site.break_only(PATH_TO_SERVER)
    eventually("doctor names the parts", lambda: site.failing_parts() >= PATH_TO_SERVER, 30)
    site.break_only(set())
    site.api.done("/v1/agent/service/register", {"Name": "recovered"})
    eventually("DNS has the new service", lambda: site.server.dig("recovered.service.consul"), 40)
    assert "Traceback" in site.server.process.log
    assert SECRET not in site.server.process.log
