"""With a real Envoy: how often a request reaches an application that loses its connection, on each kind of path."""

import re
import socketserver
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, closing
from itertools import count
from threading import Thread
from types import SimpleNamespace
from typing import Any

import pytest

from tests.support.mesh_entries import all_http, entry
from tests.support.processes import Agent, Processes, eventually, free_port
from tests.support.traffic import ONE_THREAD, At, ask, caller, needs_envoy, reaches, serve, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]
#: Behind Envoy, behind a built-in proxy that only relays, behind a terminating gateway, and spread by a failover.
SERVICES = ("plain", "relayed", "outside", "first")
PATHS = [(start, service) for start in ("sidecar", "ingress", "api") for service in SERVICES]
NUMBERS = count()


class Crashing(socketserver.ThreadingTCPServer):
    """Closes the connection without a response the first N times that any instance gets the path `/N/...`."""

    daemon_threads = True

    def __init__(self, host: str, name: str, runs: Counter[str]) -> None:
        super().__init__((host, 0), socketserver.BaseRequestHandler)
        self.name = name
        self.host, self.port = self.socket.getsockname()
        self.runs = runs
        Thread(target=self.serve_forever, args=(0.02,), daemon=True).start()

    def close(self) -> None:
        self.shutdown()
        self.server_close()

    def finish_request(self, request: Any, client_address: Any) -> None:
        with request.makefile("rb") as lines:
            while head := b"".join(iter(lambda: lines.readline().lstrip(b"\r\n"), b"")):
                path = head.split()[1].decode()
                self.runs[path] += 1
                if self.runs[path] <= int(path.split("/")[1] or 0):
                    return
                status = b"500 Leaked" if re.search(rb"(?is)x-rostra|^GET.*attempt-count", head) else b"200 OK"
                request.sendall(b"HTTP/1.1 %s\r\nx-app: any\r\nContent-Length: 0\r\n\r\n" % status)


def gateways(agent: Agent, services: tuple[str, ...]) -> dict[tuple[str, str], At]:
    """Give each service a port of an ingress gateway and of an API gateway."""
    ports = {(kind, name): free_port(agent.host) for kind in ("ingress", "api") for name in services}
    of_ingress = [
        {"Port": ports["ingress", name], "Protocol": "http", "Services": [{"Name": name, "Hosts": [agent.host]}]}
        for name in services
    ]
    of_api = [{"Name": name, "Port": ports["api", name], "Protocol": "http"} for name in services]
    routes = [
        entry("http-route", name, Parents={"Name": "api", "SectionName": name}, Rules=[{"Services": [{"Name": name}]}])
        for name in services
    ]
    write(agent, entry("ingress-gateway", "ingress", Listeners=of_ingress))
    write(agent, entry("api-gateway", "api", Listeners=of_api), *routes)
    for kind in ("ingress", "api"):
        agent.api.done("/v1/agent/service/register", {"Name": kind, "Kind": f"{kind}-gateway"})
    return {path: (agent.host, port) for path, port in ports.items()}


@pytest.fixture(scope="module")
def site(module_processes: Processes) -> Iterator[Any]:
    agent = module_processes.dev("site", ONE_THREAD)
    runs = Counter[str]()
    write(
        agent,
        all_http(),
        entry("terminating-gateway", "exit", Services=[{"Name": "outside"}]),
        entry("service-resolver", "first", Failover={"*": {"Service": "plain"}}),
    )
    exit_gateway = {"Name": "exit", "Kind": "terminating-gateway", "Port": free_port(agent.host)}
    agent.api.done("/v1/agent/service/register", exit_gateway)
    with ExitStack() as stack:

        def app(name: str) -> Crashing:
            return stack.enter_context(closing(Crashing(agent.host, name, runs)))

        for i in range(2):  # with two instances, a request has the most retries
            serve(agent, "plain", app(f"plain{i}"))
            serve(agent, "relayed", app(f"relayed{i}"), Config={"engine": "builtin"})
            outside = {"ID": f"outside{i}", "Name": "outside", "Address": agent.host, "Port": app("outside").port}
            agent.api.done("/v1/agent/service/register", outside)
        serve(agent, "first", app("first"))
        for name, proxy in (("sick", {}), ("sick-relayed", {"Config": {"engine": "builtin"}})):
            serve(agent, name, app(f"{name}-up"), **proxy)
            down = SimpleNamespace(name=f"{name}-down", host=agent.host, port=free_port(agent.host))
            serve(agent, name, down, **proxy)
        names = (*SERVICES, "sick", "sick-relayed")
        at = gateways(agent, SERVICES) | {
            ("sidecar", name): at for name, at in zip(names, caller(agent, "web", *names))
        }
        for one in at.values():
            eventually("the path works", lambda one=one: ask(one).status == 200, 20)
            reaches(one, "any")
        yield SimpleNamespace(agent=agent, at=at, runs=runs)


def outcome(site: Any, path: tuple[str, str], method: str, crashes: int) -> tuple[int, int]:
    """Return the status of a request that crashes its handler so many times, and how often the handler ran."""
    target = f"/{crashes}/{next(NUMBERS)}"
    answer = ask(site.at[path], target, method)
    assert answer.headers["x-rostra-unsent"] is None
    if answer.status != 200:
        assert answer.headers["x-rostra-reason"].startswith("upstream_reset_before_response_started")
    return answer.status, site.runs[target]


@pytest.mark.parametrize("path", PATHS, ids="-".join)
def test_safe_request_is_repeated_once_and_no_other_is(site: Any, path: tuple[str, str]) -> None:
    for method in ("GET", "HEAD", "OPTIONS"):
        assert outcome(site, path, method, crashes=1) == (200, 2)
        assert outcome(site, path, method, crashes=99) == (503, 2)
    for method in ("POST", "PUT", "DELETE", "PATCH"):
        assert outcome(site, path, method, crashes=1) == (503, 1)


@pytest.mark.parametrize("service", ["sick", "sick-relayed"])
def test_attempts_that_reach_no_application_do_not_use_up_the_repeat(site: Any, service: str) -> None:
    for _ in range(4):
        assert outcome(site, ("sidecar", service), "GET", crashes=1) == (200, 2)
        assert outcome(site, ("sidecar", service), "GET", crashes=99) == (503, 2)
        assert outcome(site, ("sidecar", service), "POST", crashes=0) == (200, 1)


def test_client_cannot_change_the_count_with_the_mesh_s_headers(site: Any) -> None:
    answer = ask(site.at["api", "relayed"], "/99/forged", x_rostra_sent="0", x_rostra_unsent="1")
    assert answer.status == 503
    assert site.runs["/99/forged"] == 2


def test_configured_retries_apply_in_the_order_of_route_service_and_mesh(site: Any) -> None:
    def repeats(retries: int) -> Any:
        return {"NumRetries": retries, "RetryOn": ["reset"]}

    def runs(service: str, times: int) -> None:
        for start in ("sidecar", "ingress", "api"):
            path = start, service
            eventually(f"{path} runs {times} times", lambda path=path: outcome(site, path, "POST", 99)[1] == times)

    write(site.agent, entry("proxy-defaults", "global", Config={"protocol": "http"}, RouteDefaults=repeats(3)))
    try:
        runs("plain", 4)
        assert outcome(site, ("sidecar", "plain"), "GET", crashes=99) == (503, 4)
        write(site.agent, entry("service-defaults", "plain", RouteDefaults=repeats(2)))
        runs("plain", 3)
        runs("relayed", 4)
        write(site.agent, entry("service-router", "plain", Routes=[{"Destination": {"NumRetries": 0}}]))
        runs("plain", 1)
    finally:
        undo = {"Write": [all_http()], "Delete": ["service-router/plain", "service-defaults/plain"]}
        site.agent.api.done("/v1/config/apply", undo)
        for service in SERVICES:
            runs(service, 1)
        for path in PATHS:
            eventually("a GET is repeated again", lambda path=path: outcome(site, path, "GET", 1) == (200, 2))
