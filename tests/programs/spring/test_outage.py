"""Spring applications with default settings keep working, and start, while no server responds.

`web` (Boot 3) and `api` (Boot 4) run on two hosts, and call each other.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from uuid import uuid4

import pytest

from tests.programs.isolation import isolated_network
from tests.programs.spring.application import Application, policy
from tests.programs.spring.cluster import CLIENTS, DNS_PORT, SERVERS, WAIT_S, SpringCluster
from tests.support import dns_client
from tests.support.applications_guide import example
from tests.support.processes import eventually, processes
from tests.support.repeating import repeating

pytestmark = [pytest.mark.programs, pytest.mark.long]

#: Spring's defaults, plus a margin.
INSTANCE_CACHE_S = 35 + 2
CHECK_INTERVAL_S = 10 + 2


class Service:
    """An application on one of the clients."""

    def __init__(self, cluster: SpringCluster, node: str, program: list[str], name: str, peer: str) -> None:
        self.name = name
        self._peer = peer
        self._cluster = cluster
        self._agent = cluster.apis[node]
        self.write_greeting()
        cluster.manage("PUT", "acl/policy", {"Name": name, "Rules": policy(name, peer)})
        self._token = cluster.manage("PUT", "acl/token", {"Policies": [{"Name": name}]})["SecretID"]
        self.application = Application(program, self._agent, self._token, name)

    def start(self) -> None:
        eventually("its agent responds", lambda: self._agent.get("/v1/status/leader").status, WAIT_S)
        self.process = self._cluster.processes.start(self.application.command, env=self.application.environment)

    def write_greeting(self) -> None:
        self._greeting = f"{uuid4()} from {self.name}"
        path = f"kv/config/{self.name}/greeting"
        eventually("the key is written", lambda: self._cluster.manage("PUT", path, self._greeting.encode()))

    def has_greeting(self) -> bool:
        return self.application.get("/greeting") == self._greeting

    def registered_tags(self) -> list[str]:
        (instance,) = self._agent.get(f"/v1/agent/services?token={self._token}").json().values()
        return instance["Tags"]

    def probes(self) -> dict[str, Callable[[], object]]:
        """Return functions that give a true value while the application works."""
        get = self.application.get
        return {
            f"{self.name} is UP": self.application.health,
            f"{self.name} is in its host's DNS": self._addresses,
            f"{self.name} finds its peer": lambda: get(f"/count/{self._peer}") == "1",
            f"{self.name} calls its peer": lambda: get(f"/call/{self._peer}").endswith(f"from {self._peer}"),
        }

    def _addresses(self) -> list[str]:
        return dns_client.records(self._agent.host, DNS_PORT, f"{self.name}.service.consul")


@pytest.fixture(scope="module")
def cluster() -> Iterator[SpringCluster]:
    with isolated_network(), processes() as started:
        yield SpringCluster(started, example("Spring without servers", "hcl"))


@pytest.fixture(scope="module")
def services(programs: dict[str, list[str]], cluster: SpringCluster) -> Iterator[list[Service]]:
    services = [
        Service(cluster, "c1", programs["boot3"], "web", peer="api"),
        Service(cluster, "c2", programs["boot4"], "api", peer="web"),
    ]
    cluster.wait_until_healthy()
    start(services)
    yield services
    for service in services:
        service.process.kill_tree()


def start(services: list[Service]) -> None:
    for service in services:
        service.start()
    for service in services:
        service.application.wait_until_up()
    for service in services:
        for name, probe in service.probes().items():
            eventually(name, probe, WAIT_S, every_s=0.2)


@contextmanager
def traffic(services: list[Service]) -> Iterator[Callable[[float], object]]:
    """Repeat each probe in its own thread, and fail if one ever fails. Give a function that runs them for a time."""
    failures = []

    def check(name: str, probe: Callable[[], object]) -> None:
        try:
            assert probe()
        except Exception as error:
            failures.append(f"{time.strftime('%T', time.gmtime())} {name}: {error!r}")

    def run_for(duration_s: float) -> None:
        time.sleep(duration_s)  # Spring's timers must expire
        wait_for_rounds(3)

    checks = [partial(check, *probe) for service in services for probe in service.probes().items()]
    with repeating(*checks, pause_s=0.3) as wait_for_rounds:
        yield run_for
    assert not failures, "\n".join(failures)


def end_outage(cluster: SpringCluster, services: list[Service]) -> None:
    """Start the servers, and wait until the applications follow their keys again."""
    cluster.start(*SERVERS)
    cluster.wait_until_healthy()
    for service in services:
        service.write_greeting()
        eventually(f"{service.name} applies a change", service.has_greeting, 20, every_s=0.2)


def test_running_applications_fail_no_call(cluster: SpringCluster, services: list[Service]) -> None:
    with traffic(services) as run_for:
        run_for(CHECK_INTERVAL_S)
        cluster.kill("s1", "s2")
        run_for(CHECK_INTERVAL_S)
        cluster.kill("s3")
        run_for(INSTANCE_CACHE_S - CHECK_INTERVAL_S)
        end_outage(cluster, services)
        run_for(CHECK_INTERVAL_S)


def test_applications_start_after_a_power_cut(cluster: SpringCluster, services: list[Service]) -> None:
    cluster.kill(*SERVERS)
    with traffic(services) as run_for:
        run_for(CHECK_INTERVAL_S)
    cluster.kill(*CLIENTS)
    for service in services:
        service.process.kill_tree()
        service.application.settings["spring.cloud.consul.discovery.tags"] = "restarted"

    cluster.start(*CLIENTS)
    start(services)
    for service in services:
        assert service.has_greeting()
        eventually("it has registered again", lambda service=service: service.registered_tags() == ["restarted"])
    with traffic(services) as run_for:
        end_outage(cluster, services)
        run_for(CHECK_INTERVAL_S)
