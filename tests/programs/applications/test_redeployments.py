"""No POST fails while applications that register and deregister themselves are replaced under ever new IDs.

Each service has two instances, which are replaced in turn. A successor starts while its predecessor still finishes its
requests, and has the same upstream port. The callers are on another node.
"""

import http.client
import json
import signal
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest

from tests.programs.applications.servers import LOOPBACK, PYTHON, SERVED, needs_servers
from tests.programs.isolation import isolated_network
from tests.programs.site import WAIT_S
from tests.support.mesh_entries import entry
from tests.support.processes import Agent, Process, ProcessCluster, Processes, eventually, free_port, processes
from tests.support.traffic import ONE_THREAD, App, At, ask, caller, needs_envoy, reaches, serve, write

pytestmark = [pytest.mark.programs, needs_envoy, needs_servers]

#: Each server's command, and the protocol of its upstream, which decides between Envoy and the built-in proxy.
SERVERS = {
    "gunicorn": ([PYTHON, "-m", "gunicorn", "--threads=8", "--config=deployed.py", "deployed:wsgi"], "http"),
    "node": (["node", "deployed.cjs"], "tcp"),
}
PATHS = ("/", "/upstream", "/slow", "/slow/upstream", "/slow/upstream")


class Service:
    def __init__(self, started: Processes, agent: Agent, name: str) -> None:
        self.started = started
        self.agent = agent
        self.name = name
        self.upstream_ports = [free_port(LOOPBACK), free_port(LOOPBACK)]
        self.instances: list[Process] = []
        self.served = Counter[str]()
        self.failures: list[str] = []

    def start_instance(self) -> str:
        number = len(self.instances)
        command, protocol = SERVERS[self.name]
        port = free_port(LOOPBACK)
        upstream_port = self.upstream_ports[number % 2]
        upstream = {"DestinationName": "db", "LocalBindPort": upstream_port, "Config": {"protocol": protocol}}
        service = {"ID": f"{self.name}-{number}", "Name": self.name, "Port": port}
        env = {
            "SERVICE": json.dumps(service | {"Connect": {"SidecarService": {"Proxy": {"Upstreams": [upstream]}}}}),
            "AGENT": f"http://{self.agent.api.address}",
            "UPSTREAM": f"http://{LOOPBACK}:{upstream_port}",
            "GUNICORN_CMD_ARGS": f"--bind={LOOPBACK}:{port}",
            "HOME": str(self.started.directory),
        }
        self.instances.append(self.started.start(command, env=env, cwd=SERVED))
        return service["ID"]

    def redeploy(self) -> None:
        old = self.instances[-2]
        path = f"/v1/agent/service/{self.name}-{len(self.instances) - 2}"
        old.send(signal.SIGTERM)
        eventually("it has deregistered", lambda: self.agent.api.get(path).status == 404, WAIT_S)
        new = self.start_instance()
        eventually(f"{new} serves", lambda: self.served[new], WAIT_S)
        assert old.wait(WAIT_S) == 0

    def call(self, at: At, path: str, is_over: threading.Event) -> None:
        with closing(http.client.HTTPConnection(*at, timeout=WAIT_S)) as connection:
            while not is_over.wait(0.02):
                answer = ask(connection, path, "POST")
                self.served[answer.headers["x-app"]] += 1
                if answer.status != 200:
                    self.failures.append(f"{self.name}{path}: {answer.status} {answer.headers['x-rostra-reason']}")


@pytest.mark.seeds(0)
@pytest.mark.parametrize("rounds", [2, pytest.param(10, marks=pytest.mark.long)])
def test_no_call_fails_while_services_are_redeployed(rounds: int, seed: int) -> None:
    """Only the timing is random, so another seed is a repetition."""
    with isolated_network(), processes() as started, ExitStack() as stack:
        cluster = ProcessCluster(started, ["front"], ["back"], ONE_THREAD)
        cluster.start("front", "back")
        cluster.wait_until_healthy()
        front = cluster.agents["front"]
        write(front, *(entry("service-defaults", name, Protocol="http") for name in (*SERVERS, "db", "client")))
        serve(front, "db", stack.enter_context(closing(App(front.host, "db"))))
        services = [Service(started, cluster.agents["back"], name) for name in SERVERS]
        is_over = threading.Event()
        pool = stack.enter_context(ThreadPoolExecutor(len(services) * (len(PATHS) + 1)))
        stack.callback(is_over.set)
        calls = []
        for service, at in zip(services, caller(front, "client", *SERVERS)):
            reaches(at, service.start_instance(), service.start_instance())
            for port in service.upstream_ports:
                reaches((LOOPBACK, port), "db")
            calls += [pool.submit(service.call, at, path, is_over) for path in PATHS]
        for _ in range(rounds):
            list(pool.map(Service.redeploy, services))
        is_over.set()
        for call in calls:
            call.result()
        print({service.name: service.served.total() for service in services}, "POSTs")
        assert [failure for service in services for failure in service.failures] == []
