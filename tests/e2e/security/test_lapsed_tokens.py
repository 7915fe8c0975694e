"""A failed instance leaves service whatever became of its token or the agent's, and returns with a working one."""

import json
import re
import signal
import socket
from dataclasses import dataclass
from typing import Any

import pytest

from tests.support.hosts.init import PORTS, Host
from tests.support.processes import Api, Process, Processes, eventually

pytestmark = [pytest.mark.e2e, pytest.mark.slow]

TTL = {"TTL": "1h", "Status": "passing"}


@dataclass
class Site:
    server: Host
    client: Host
    management: str
    agent: Process

    def ask(self, method: str, path: str, body: Any = None, host: Host | None = None) -> Any:
        api = Api((host or self.client).address, PORTS.http)
        response = api.request(method, f"/v1/{path}{'&' if '?' in path else '?'}token={self.management}", body)
        assert response.status == 200, response.text
        return response.json() if response.text else None

    def register(self, name: str, check: Any = TTL) -> str:
        """Register a service with a new token, and return the token's path."""
        token = self.ask("PUT", "acl/token", {"ServiceIdentities": [{"ServiceName": name}]})
        api = Api(self.client.address, PORTS.http)
        api.done(f"/v1/agent/service/register?token={token['SecretID']}", {"Name": name, "Check": check})
        self.shows(f"service:{name}", "passing")
        return f"acl/token/{token['AccessorID']}"

    def new_agent_token(self) -> str:
        token = self.ask("PUT", "acl/token", {"NodeIdentities": [{"NodeName": "c1", "Datacenter": "dc1"}]})
        self.ask("PUT", "agent/token/agent", {"Token": token["SecretID"]})
        return f"acl/token/{token['AccessorID']}"

    def status(self, check_id: str) -> str | None:
        checks = self.ask("GET", "health/node/c1", host=self.server)
        return next((one["Status"] for one in checks if one["CheckID"] == check_id), None)

    def shows(self, check_id: str, status: str | None) -> None:
        eventually(f"{check_id} is {status}", lambda: self.status(check_id) == status, 60)

    def refuses(self, service_id: str, state: str | None) -> None:
        def seen(host: Host) -> str | None:
            rows = self.ask("GET", "internal/refused-registrations", host=host)
            return next((one["State"] for one in rows if one["ServiceID"] == service_id), None)

        eventually(f"{service_id} is {state}", lambda: seen(self.client) == seen(self.server) == state, 60)

    def doctor(self) -> str:
        done = self.client.rostra(
            "doctor", f"-config-dir={self.client.directory}/config", "-format=json", token="unknown"
        )
        findings = json.loads(done.out)["Findings"]
        assert [one["Status"] for one in findings if one["Name"] == "leader"] == ["healthy"]
        return str([one for one in findings if one["Name"] == "agent-rights" and one["Status"] == "fault"])

    def wait_for_client(self) -> None:
        eventually("the client runs", lambda: self.ask("GET", "catalog/node/c1"), 60)


@pytest.fixture(scope="module")
def site(module_processes: Processes) -> Site:
    server = Host.new(module_processes, "s1")
    client = Host.new(module_processes, "c1")
    management, invitation = re.findall(r"^    (\S+)$", server.init().out, re.MULTILINE)[:2]
    server.start()
    eventually("the server runs", lambda: Api(server.address, PORTS.http).get("/v1/status/leader").json(), 60)
    assert client.init("-join=-", stdin=invitation).status == 0
    found = Site(server, client, management, client.start())
    found.wait_for_client()
    return found


def test_dead_instance_is_withdrawn_and_returns_with_a_new_token(site: Site) -> None:
    with socket.create_server(("127.0.0.1", 0)) as application:
        check = {"TCP": f"127.0.0.1:{application.getsockname()[1]}", "Interval": "1s"}
        site.ask("DELETE", site.register("web", check))
        site.ask("DELETE", site.register("healthy"))
        session = site.ask("PUT", "session/create", {"Checks": ["service:web"]})["ID"]
    site.shows("service:web", "critical")
    assert not site.ask("GET", "health/service/web?passing")
    assert not site.ask("GET", f"session/info/{session}")
    assert site.status("service:healthy") == "passing"
    site.refuses("web", "withdrawn")
    audit = Api(site.server.address, PORTS.http).get(f"/v1/operator/audit?token={site.management}").text
    assert re.search('"Actor": "c1".*"catalog.register"', audit)
    both = "web is withdrawn.*-create-token.*healthy cannot be updated"
    eventually("doctor names both", lambda: re.search(both, site.doctor()), 60)
    site.register("healthy")
    site.ask("PUT", "agent/check/deregister/service:web")
    assert site.status("service:web") == "critical"
    site.register("web")
    site.refuses("web", None)


def test_health_only_gets_worse_without_a_token(site: Site) -> None:
    site.ask("DELETE", site.register("job"))
    with socket.create_server(("127.0.0.1", 0)) as application:
        check = {"TCP": f"127.0.0.1:{application.getsockname()[1]}", "Interval": "1h"}
        site.ask("PUT", "agent/check/register", {"Name": "unprobed", "ServiceID": "job", **check})
        site.refuses("job", "outdated")
        site.ask("PUT", "agent/check/deregister/unprobed")
    site.ask("PUT", "agent/check/warn/service:job")
    site.shows("service:job", "warning")
    site.ask("PUT", "agent/check/pass/service:job")
    site.ask("PUT", "agent/service/maintenance/job?enable=true")
    site.refuses("job", "withdrawn")
    site.ask("PUT", "agent/service/maintenance/job?enable=false")
    assert site.status("_service_maintenance:job") == "critical"
    assert site.status("service:job") == "warning"
    site.register("job")
    site.shows("_service_maintenance:job", None)


@pytest.mark.parametrize("loss", ["deleted", "narrowed", pytest.param("restarted", marks=pytest.mark.long)])
def test_failures_are_reported_without_the_agents_token(site: Site, loss: str) -> None:
    own = site.new_agent_token()
    site.ask("PUT", "agent/check/register", {"Name": "disk", **TTL})
    site.shows("disk", "passing")
    site.register("valid")
    site.ask("DELETE", site.register("lapsed"))
    if loss == "narrowed":
        site.ask("PUT", own, {"Description": "no permissions"})
    else:
        site.ask("DELETE", own)
    if loss == "restarted":
        site.agent.send(signal.SIGKILL)
        site.agent.popen.wait()
        site.agent = site.client.start()
        site.wait_for_client()
        site.refuses("", "outdated")
    assert site.status("service:lapsed") == "passing"
    for check_id in ("service:lapsed", "service:valid", "disk"):
        site.ask("PUT", f"agent/check/fail/{check_id}")
        site.shows(check_id, "critical")
        site.ask("PUT", f"agent/check/pass/{check_id}")
    site.shows("service:valid", "passing")
    site.refuses("lapsed", "withdrawn")
    site.refuses("", "withdrawn")
    site.ask("PUT", "agent/maintenance?enable=true")
    site.shows("_node_maintenance", "critical")
    site.ask("PUT", "agent/maintenance?enable=false")
    site.ask("PUT", "agent/service/deregister/lapsed")
    site.shows("service:lapsed", None)
    site.refuses("lapsed", None)
    assert site.status("_node_maintenance") == site.status("disk") == "critical"
    site.new_agent_token()
    site.shows("disk", "passing")
    site.shows("_node_maintenance", None)
    site.refuses("", None)
