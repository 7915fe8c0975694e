"""Flows and metrics count cut responses and repeated requests. A client that leaves is no failure."""

import http.client
import re
import socket
import threading
from collections import Counter
from contextlib import closing, suppress
from socketserver import StreamRequestHandler, ThreadingTCPServer
from types import SimpleNamespace

import pytest

from tests.support.mesh_entries import entry
from tests.support.processes import eventually, free_port
from tests.support.traffic import ONE_THREAD, ask, caller, flow, needs_envoy, reaches, serve, write

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]
HALF = b"HTTP/1.1 200 OK\r\ncontent-length: 8\r\n\r\nhalf"
WHOLE = b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\nx-app: api\r\nconnection: close\r\n\r\n"


class Handler(StreamRequestHandler):
    """Misbehaves as the last segment of the path says."""

    def handle(self):
        head = list(iter(lambda: self.rfile.readline().rstrip(), b""))
        path = head[0].split()[1].decode() if head else ""
        self.server.seen[path] += 1
        what = path.rpartition("/")[2]
        if what in ("cut", "stall", "slow"):
            self.wfile.write(HALF)
        if what in ("stall", "slow", "silent"):
            self.server.held.release()
            with suppress(OSError):
                self.rfile.read()
        elif what != "cut" and (what != "crash" or self.server.seen[path] > 1):
            self.wfile.write(WHOLE)


@pytest.fixture(scope="module")
def site(module_processes):
    agent = module_processes.dev("site", ONE_THREAD)
    edge = agent.host, free_port(agent.host)
    listener = {"Port": edge[1], "Protocol": "http", "Services": [{"Name": "api", "Hosts": ["*"]}]}
    timed = {"Match": {"HTTP": {"PathRegex": ".*/slow"}}, "Destination": {"RequestTimeout": "2s"}}
    write(
        agent,
        entry("proxy-defaults", "global", Config={"protocol": "http"}),
        entry("ingress-gateway", "edge", Listeners=[listener]),
        entry("service-router", "api", Routes=[timed]),
    )
    with ThreadingTCPServer((agent.host, 0), Handler) as server:
        server.daemon_threads = True
        server.seen = Counter()
        server.held = threading.Semaphore(0)
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        for name in ("api", "flaky"):
            serve(agent, name, SimpleNamespace(name=name, host=agent.host, port=server.server_address[1]))
        serve(agent, "flaky", SimpleNamespace(name="stopped", host=agent.host, port=free_port(agent.host)))
        agent.api.done("/v1/agent/service/register", {"Name": "edge", "Kind": "ingress-gateway"})
        api, flaky = caller(agent, "web", "api", "flaky")
        for at in (api, edge):
            reaches(at, "api")
        yield SimpleNamespace(agent=agent, server=server, addresses={"web": api, "edge": edge}, flaky=flaky)
        server.shutdown()


def row_of(site, source, what, **wanted):
    return flow(site.agent, f"source={source}&by=route", Route=f"/{source}/{what}", **wanted)


def metric(site, name, source):
    page = site.agent.api.get("/v1/agent/metrics?format=prometheus").text
    lines = re.findall(rf"^rostra_mesh_{name}_total{{(.*)}} (\S+)$", page, re.MULTILINE)
    return sum(float(value) for labels, value in lines if f'source="{source}"' in labels and '"source"' in labels)


@pytest.mark.parametrize("source", ["web", "edge"])
def test_response_that_the_application_or_a_timeout_ends_is_cut(site, source):
    for what in ("cut", "slow"):
        with pytest.raises((http.client.HTTPException, OSError)):
            ask(site.addresses[source], f"/{source}/{what}", "POST")
        row_of(site, source, what, Requests=1, Cut=1, Failed=1, Success=0, Repeated=0)
    assert site.server.held.acquire(timeout=60)
    assert metric(site, "responses_cut", source) == 2
    heading, row = site.agent.rostra("mesh", "edges", f"-src={source}", "-dst=api").out.splitlines()
    assert dict(zip(heading.split(), row.split()))["CUT"] == "2"


@pytest.mark.parametrize("source", ["web", "edge"])
def test_client_that_leaves_is_no_failure(site, source):
    for what in ("silent", "stall"):
        with closing(socket.create_connection(site.addresses[source], 60)) as client:
            client.sendall(f"GET /{source}/{what} HTTP/1.1\r\nhost: api\r\n\r\n".encode())
            assert site.server.held.acquire(timeout=60)
            assert what == "silent" or client.recv(1)
        for by in ("route", "route,node"):  # as the source and as the destination count
            wanted = {"Route": f"/{source}/{what}", "Requests": 1, "Failed": 0, "Cut": 0, "CountedBy": "both"}
            flow(site.agent, f"source={source}&by={by}", **wanted | ({"CountedBy": "destination"} if "," in by else {}))


@pytest.mark.parametrize("source", ["web", "edge"])
def test_request_that_ran_twice_is_repeated(site, source):
    assert ask(site.addresses[source], f"/{source}/crash").status == 200
    assert site.server.seen[f"/{source}/crash"] == 2
    row_of(site, source, "crash", Requests=1, Repeated=1, Failed=0, Cut=0)
    assert metric(site, "requests_repeated", source) == 1
    assert "repeated=1" in site.agent.rostra("mesh", "tap", f"-src={source}", "-since=5m").out


def test_retry_of_a_request_that_reached_no_application_is_no_repeat(site):
    def retried():
        ask(site.flaky, "/retried")
        return [row for row in site.agent.api.get(query).json()["Flows"] if row["Tries"] > row["Requests"]]

    query = "/v1/connect/flows?destination=flaky"
    (row,) = eventually("a request is retried", retried, 30, 0.05)
    assert row["Repeated"] == 0
