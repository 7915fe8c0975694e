"""The Spring Boot application in `project/`, with the settings and the policy of the guide."""

import re
from pathlib import Path

from tests.support import maven
from tests.support.applications_guide import example
from tests.support.processes import Api, eventually, free_port
from tests.support.waiting import PATIENCE

#: The generations use different clients for Consul's API.
GENERATIONS = {
    "boot3": {"boot": "3.5.16", "cloud": "2025.0.0"},
    "boot4": {"boot": "4.2.1", "cloud": "2026.0.1"},
}


def build(generation: str) -> list[str]:
    return maven.build(Path(__file__).with_name("project"), "demo.App", **GENERATIONS[generation])


def policy(name: str = "web", peer: str = "api") -> str:
    """Return the guide's rules for the application `name`, which calls `peer`."""
    rules = example("Create a token", "hcl") + example("Spring Boot", "hcl")
    return re.sub(r"\b(web|api)\b", lambda found: name if found[1] == "web" else peer, rules)


def guide_settings(heading: str) -> dict[str, str]:
    return dict(line.split("=", 1) for line in example(heading, "properties").splitlines())


class Application:
    """An instance on the host of `agent`. The caller runs `command` with `environment`."""

    def __init__(self, program: list[str], agent: Api, token: str, name: str = "web") -> None:
        self._program = program
        self._http = Api(agent.host, free_port(agent.host))
        self.environment = {"CONSUL_TOKEN": token}
        self.settings = guide_settings("Spring Boot") | {
            "spring.application.name": name,
            "server.address": agent.host,
            "server.port": str(self._http.port),
            "spring.cloud.consul.host": agent.host,
            "spring.cloud.consul.port": str(agent.port),
            "spring.cloud.consul.discovery.ip-address": agent.host,
            "management.endpoint.health.show-details": "always",
        }

    @property
    def command(self) -> list[str]:
        return [*self._program, *(f"--{name}={value}" for name, value in self.settings.items())]

    def get(self, path: str) -> str:
        """Send a request that must succeed, and return the body."""
        response = self._http.get(path, timeout_s=10 * PATIENCE)
        assert response.status == 200, f"{path}: {response.status} {response.text}"
        return response.text

    def health(self) -> str:
        """Return the health report. Raises AssertionError unless the application is UP."""
        return self.get("/actuator/health")

    def wait_until_up(self) -> None:
        eventually("the application is UP", self.health, 60, every_s=0.5)
