"""A service moves between the built-in proxy and a real Envoy while it is in use."""

import http.client
import socket
import threading
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from dataclasses import dataclass
from typing import Any

import pytest

from tests.support.mesh_entries import entry, intentions
from tests.support.processes import Agent, Processes, eventually, free_port
from tests.support.traffic import (
    ONE_THREAD,
    App,
    At,
    ask,
    caller,
    envoys_below,
    mesh_client,
    needs_envoy,
    over_tls,
    status,
    who,
    write,
)

pytestmark = [pytest.mark.e2e, needs_envoy]

RATE = 100
#: The load ends by itself if a test hangs.
REQUESTS_MAX = 300 * RATE
#: On a busy machine, the load slows down instead of building a backlog.
IN_FLIGHT_MAX = 16


@dataclass
class Site:
    """`web` may call `api`, and `reports` may not. The sidecar of `api` has a TCP check."""

    agent: Agent
    app: App
    sidecar: At
    web: At
    reports: At

    def speak(self, protocol: str) -> None:
        write(self.agent, entry("service-defaults", "api", Protocol=protocol))

    def handed_over(self, times: int) -> None:
        """Waits until the old proxies have closed all three listeners so many times."""
        eventually("the listeners have moved", lambda: self.agent.process.log.count("handed over") >= 3 * times, 40)

    def settled(self, *engines: str) -> None:
        def look() -> bool:
            found = status(self.agent, "api")
            assert found["Engines"] == [*engines], found
            assert found["Handovers"] == [], found
            return True

        eventually(f"api is served by {engines}", look, 40)


@pytest.fixture
def site(processes: Processes) -> Iterator[Site]:
    agent = processes.dev("site", ONE_THREAD)
    write(agent, intentions("api", web="allow", reports="deny"))
    with closing(App(agent.host, "a")) as app:
        port = free_port(agent.host)
        check = {"CheckID": "listens", "Name": "listens", "TCP": f"{agent.host}:{port}", "Interval": "200ms"}
        sidecar = {"Port": port, "Checks": [check | {"DisableFlapDamping": True}]}
        service = {"Name": "api", "Port": app.port, "Connect": {"SidecarService": sidecar}}
        sidecar["Proxy"] = {"LocalServiceAddress": app.host}
        agent.api.done("/v1/agent/service/register", service)
        found = Site(agent, app, (agent.host, port), *caller(agent, "web", "api"), *caller(agent, "reports", "api"))
        eventually("web reaches api", lambda: who(ask(found.web)) == "a", 20)
        yield found


def outcome(at: At | http.client.HTTPConnection, path: str = "/") -> Any:
    """A POST, which no proxy repeats once an application may have got it."""
    try:
        return who(ask(at, path, "POST"))
    except (OSError, http.client.HTTPException) as error:
        return repr(error)


@contextmanager
def load(at: At, rate: float, path: str = "/") -> Iterator[Counter[Any]]:
    """Open new connections at a fixed rate, while fewer than `IN_FLIGHT_MAX` are unanswered."""
    found = Counter[Any]()
    is_over = threading.Event()
    began = time.monotonic()
    sent = []
    room = threading.Semaphore(IN_FLIGHT_MAX)

    def send() -> None:
        while len(sent) < REQUESTS_MAX and not is_over.wait(began + len(sent) / rate - time.monotonic()):
            room.acquire()
            sent.append(pool.submit(outcome, at, path))
            sent[-1].add_done_callback(lambda _: room.release())

    with ThreadPoolExecutor(IN_FLIGHT_MAX) as pool:
        (thread := threading.Thread(target=send)).start()
        try:
            yield found
        finally:
            is_over.set()
            thread.join()
            took_s = time.monotonic() - began
    found.update(one.result() for one in sent)
    print(f"{path}: {len(sent)} requests in {took_s:.1f} s, {len(sent) / took_s:.1f} a second: {dict(found)}")


@pytest.mark.parametrize(
    "waits_for_drains", [pytest.param(False, marks=pytest.mark.slow), pytest.param(True, marks=pytest.mark.long)]
)
def test_switching_to_http_and_back_under_load_fails_no_request_and_admits_no_denied_caller(
    site: Site, waits_for_drains: bool
) -> None:
    def stay_with(engine: str) -> None:
        def is_served() -> bool:
            return ("x-forwarded-client-cert" in ask(site.web).json()["headers"]) == (engine == "envoy")

        eventually(f"{engine} serves api", is_served, 20)
        served = site.app.seen["/"]
        eventually("more requests are served", lambda: site.app.seen["/"] > served + RATE, 20)
        if waits_for_drains:
            site.settled(engine)

    def check_index() -> int:
        checks = site.agent.api.get("/v1/health/checks/api-sidecar-proxy").json()
        return int(next(one["ModifyIndex"] for one in checks if one["CheckID"] == "listens"))

    index = check_index()
    with load(site.web, RATE) as allowed, load(site.reports, 10, "/denied") as denied:
        site.speak("http")
        site.handed_over(1)
        stay_with("envoy")
        site.speak("tcp")
        site.handed_over(2)
        stay_with("builtin")
        if waits_for_drains:
            eventually("Envoy has ended", lambda: not envoys_below(site.agent.process.pid), 40)
    assert set(allowed) == {"a"}, allowed
    assert denied.total() > 0
    assert site.app.seen["/denied"] == 0
    assert check_index() == index, "the sidecar's check has changed"
    assert "already in use" not in site.agent.process.log


@pytest.mark.slow
def test_open_connections_outlive_a_handover_and_still_obey_intentions(site: Site) -> None:
    def start_request() -> socket.socket:
        connection = socket.create_connection(site.web, 60)
        before = site.app.seen["/slow"]
        connection.sendall(b"POST /slow HTTP/1.1\r\nHost: api\r\nContent-Length: 1\r\n\r\n")
        eventually("the application has the request", lambda: site.app.seen["/slow"] > before)
        return connection

    def finish(connection: socket.socket) -> bytes:
        connection.sendall(b"!")
        return connection.recv(12)

    with start_request() as through_builtin:
        site.speak("http")
        site.handed_over(1)
        assert finish(through_builtin) == b"HTTP/1.1 200"
    site.settled("envoy")

    as_web = mesh_client(site.agent, "web")
    with start_request() as through_envoy, closing(over_tls(site.sidecar, as_web, "api")) as kept:
        assert outcome(kept) == "a"
        site.speak("tcp")
        site.handed_over(2)
        deny = {"Name": "web", "Action": "deny", "OpenConnections": "keep"}
        write(site.agent, entry("service-intentions", "api", Sources=[deny]))
        config = "/v1/agent/connect/envoy/config/api-sidecar-proxy"
        eventually("the draining Envoy is told", lambda: "reports => api" not in site.agent.api.get(config).text)
        eventually("it has applied that", lambda: status(site.agent, "api")["Envoy"]["Current"])
        assert outcome(kept) == 403
        assert finish(through_envoy) == b"HTTP/1.1 200"


@pytest.mark.slow
@pytest.mark.long
def test_port_that_the_envoys_of_two_agents_share_is_reported(processes: Processes) -> None:
    first, second = (processes.dev(name, ONE_THREAD) for name in ("first", "second"))
    port = free_port(first.host)
    upstream = {"DestinationName": "api", "LocalBindAddress": first.host, "LocalBindPort": port}
    proxy = {"Config": {"engine": "envoy"}, "Upstreams": [upstream]}
    for agent in (first, second):
        sidecar = {"Port": free_port(agent.host), "Proxy": proxy}
        agent.api.done("/v1/agent/service/register", {"Name": "web", "Connect": {"SidecarService": sidecar}})
    conflict = f"also listens on {first.host}:{port}"
    eventually("both report it", lambda: all(conflict in str(status(one, "web")) for one in (first, second)), 30, 0.2)
    assert len(status(first, "web")["Problems"]) == 1
    second.api.done("/v1/agent/service/register", {"Name": "web", "Connect": {"SidecarService": {}}})
    eventually("the conflict has ended", lambda: status(first, "web")["Problems"] == [], 30, 0.2)
