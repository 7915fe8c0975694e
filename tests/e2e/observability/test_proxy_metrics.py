"""The proxies' metrics endpoint: the built-in proxy and a real Envoy report the same traffic in the same way."""

import re
import socket
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import NamedTuple

import pytest

from rostra.agent.telemetry.metrics_port import CONNECTIONS_MAX
from tests.support.processes import ROSTRA, Agent, EchoServer, Processes, eventually, free_port
from tests.support.traffic import At, ask, caller, heard, needs_envoy, serve, status

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


class Database(EchoServer):
    name = "db"


class Host(NamedTuple):
    agent: Agent
    page: At

    def config(self) -> dict[str, object]:
        return {"envoy_prometheus_bind_addr": "{}:{}".format(*self.page), "envoy_stats_tags": ["team=x"]}

    def of(self, service: str) -> dict[tuple[str, frozenset[tuple[str, str]]], float]:
        """Its samples, without the labels that say who counted."""
        found = {}
        for name, labels, value in re.findall(r"^(\w+)\{(.*)\} (\S+)$", ask(self.page, "/metrics").text, re.MULTILINE):
            pairs = dict(re.findall(r'(\w+)="([^"]+)"', labels))
            if pairs.pop("local_cluster", "") == pairs.pop("consul_source_service", "") == service:
                del pairs["rostra_process"]
                found[name, frozenset(pairs.items())] = float(value)
        return found

    def sum(self, service: str, name: str) -> float:
        return sum(value for (its, _), value in self.of(service).items() if its == f"envoy_{name}")


@pytest.fixture(scope="module")
def host(module_processes: Processes) -> Iterator[Host]:
    agent = module_processes.dev("dev", '-hcl=proxy { drain_timeout = "1s" }')
    found = Host(agent, (agent.host, free_port(agent.host)))
    with closing(Database(agent.host, "hello")) as database:
        serve(agent, "db", database, Config=found.config())
        eventually("the page has db", lambda: found.sum("db", "server_live"), 30)
        yield found


@needs_envoy
def test_both_kinds_of_proxies_show_a_connection_under_the_same_names_and_labels(host: Host) -> None:
    ports = {kind: caller(host.agent, kind, "db", engine=kind, **host.config())[0] for kind in ("builtin", "envoy")}
    wanted = {"tcp_downstream_cx_rx_bytes_total": 3, "tcp_downstream_cx_tx_bytes_total": 13}
    wanted |= {"cluster_upstream_cx_active": 1, "server_live": 1}

    def carries(kind: str) -> None:
        eventually("it reaches db", lambda: heard(ports[kind]), 30)
        with socket.create_connection(ports[kind], 60) as connection, connection.makefile("rb") as file:
            connection.sendall(b"abc")
            assert file.read(8) == b"helloabc"
            eventually("it is counted", lambda: {name: host.sum(kind, name) for name in wanted} == wanted, 20, 0.3)

    for kind in ports:
        carries(kind)
    eventually("db has got what both sent", lambda: host.sum("db", "cluster_upstream_cx_tx_bytes_total") == 6, 20, 0.3)

    def envoy_has_all() -> bool:  # a proxy that answers late is missing on that page
        # A shared Envoy cannot say whose a listener is.
        ours = {series for series in host.of("builtin") if not series[0].startswith(("envoy_listener", "envoy_rbac"))}
        assert {name for name, _ in ours} >= {f"envoy_{name}" for name in wanted}
        assert ours - host.of("envoy").keys() == set()
        return True

    eventually("the series are the same", envoy_has_all, 10, 0.3)


def test_metrics_endpoint_shows_only_its_proxies_and_the_api_shows_all(host: Host) -> None:
    caller(host.agent, "shy", "db")
    up = 'rostra_proxy_up{rostra_process="shy-sidecar-proxy",engine="builtin"} 1'
    eventually("the API has it", lambda: up in host.agent.api.get("/v1/agent/metrics/proxies").text, 30, 0.2)
    assert "shy" not in ask(host.page, "/metrics").text
    assert ask(host.page, "/metrics", method="HEAD").status == 200


def test_idle_connections_do_not_block_prometheus(host: Host) -> None:
    with ExitStack() as stack:
        idle = [stack.enter_context(socket.create_connection(host.page, 60)) for _ in range(2 * CONNECTIONS_MAX)]
        assert [ask(host.page, path).status for path in ("/metrics", "/v1/agent/self")] == [200, 404]
        assert idle[0].recv(1) == b""


def test_malformed_and_finished_requests_evict_no_slow_client(host: Host) -> None:
    malformed = (b"\x16\x03\x01\r\n\r\n", b"GET /metrics HTTP/1.1\r\nContent-Length: x\r\n\r\n", b"GET /" + b"a" * 9000)
    with socket.create_connection(host.page, 60) as slow:
        slow.sendall(b"GET /metrics HTTP/1.1\r\n")
        for request in malformed * CONNECTIONS_MAX:
            with socket.create_connection(host.page, 60) as other, other.makefile("rb") as response:
                other.sendall(request)
                assert response.read().split()[1] == b"400"
            assert ask(host.page, "/other").status == 404
        slow.sendall(b"Host: localhost\r\n\r\n")
        assert slow.recv(12) == b"HTTP/1.1 200"


def test_browser_under_a_foreign_name_gets_no_metrics(host: Host) -> None:
    browser = {"User_Agent": "Mozilla/5.0 (X11) Gecko/20100101"}
    foreign = {"Host": f"page.test:{host.page[1]}"}

    statuses = [ask(host.page, "/metrics", **headers).status for headers in (browser, foreign, browser | foreign)]

    assert statuses == [200, 200, 403]


def test_address_in_use_is_reported_and_bound_once_free(host: Host, module_processes: Processes) -> None:
    agent = host.agent
    with socket.create_server((agent.host, 0)) as taken:
        other = Host(agent, taken.getsockname())
        caller(agent, "late", supervise=False, **other.config())
        module_processes.start([*ROSTRA, "connect", "proxy", f"-http-addr={agent.api.address}", "-sidecar-for=late"])
        eventually("it is told", lambda: "change envoy_prometheus_bind_addr" in str(status(agent, "late")), 30)
    eventually("it is served", lambda: other.sum("late", "server_live"), 30, 0.2)
    agent.api.done("/v1/agent/service/deregister/late")
    eventually("the address is free again", lambda: socket.create_server(other.page)).close()


def test_certificates_are_listed_and_a_fresh_leaf_raises_no_alarm(host: Host) -> None:
    def listed() -> set[tuple[str, ...]]:
        rows = host.agent.api.get("/v1/agent/metrics/certificates").json()["certificates"]
        return {(row["subtype"], row["name"], row["severity"]) for row in rows}

    eventually("they are there", lambda: listed() >= {("root", "mesh", "INFO"), ("service", "db", "INFO")})
