"""Two services over mutual TLS: sidecars that the agent runs, one that the user runs, and intentions that cut them."""

import contextlib
import os
import signal
import socket
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from tests.support.mesh.two_services import Mesh, register
from tests.support.processes import (
    ROSTRA,
    EchoServer,
    Processes,
    command_line,
    eventually,
    gone,
    is_alive,
    send,
)

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


@pytest.fixture(scope="module")
def running(module_processes: Processes) -> Iterator[Mesh]:
    agent = module_processes.dev("mesh-node")
    api = EchoServer(agent.host, "api")
    yield register(agent, api)
    api.close()


@pytest.fixture
def mesh(running: Mesh) -> Mesh:
    """The module's mesh with traffic allowed."""
    running.intend("allow")
    eventually("web reaches api", running.greeted, 20)
    return running


@pytest.mark.smoke
def test_traffic_flows_both_ways_and_half_closes(mesh: Mesh) -> None:
    data = os.urandom(1 << 20)
    with mesh.connect() as connection:
        received = bytearray(connection.recv(3))
        assert received == b"api"
        received.clear()
        sent = memoryview(data)
        while sent:
            sent = sent[connection.send(sent[:65536]) :]
            received += connection.recv(65536)
        connection.shutdown(socket.SHUT_WR)  # api still owes us what is under way, then closes its side
        while chunk := connection.recv(65536):
            received += chunk
    assert bytes(received) == data


@pytest.mark.smoke
def test_the_agent_runs_both_sidecars_with_checks_that_pass(mesh: Mesh) -> None:
    assert len(mesh.agent.proxy_pids()) == 2
    for name in ("web-sidecar-proxy", "api-sidecar-proxy"):
        eventually(f"{name} passes", partial(mesh.agent.api.passing, name), 10)
    rows = mesh.agent.api.get("/v1/health/connect/api?passing").json()
    assert [(r["Service"]["ID"], r["Service"]["Port"]) for r in rows] == [("api-sidecar-proxy", mesh.public[1])]


@pytest.mark.smoke
def test_public_port_requires_a_client_certificate(mesh: Mesh) -> None:
    before = mesh.api.accepted
    with socket.create_connection(mesh.public, timeout=30) as connection:
        connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
        with contextlib.suppress(ConnectionError):
            assert b"api" not in connection.recv(1024)
            assert connection.recv(1024) == b""
    assert mesh.api.accepted == before


@pytest.mark.smoke
def test_deny_closes_open_connection_at_once_and_allow_restores_traffic(mesh: Mesh) -> None:
    with mesh.connect() as connection:
        assert connection.recv(3) == b"api"
        connection.sendall(b"alive")
        assert connection.recv(5) == b"alive"
        mesh.intend("deny")
        with contextlib.suppress(ConnectionError):
            assert connection.recv(1) == b""
    before = mesh.api.accepted
    for _ in range(5):
        assert not mesh.greeted()
    assert mesh.api.accepted == before  # decided before api sees anything
    mesh.intend("allow")
    eventually("web reaches api again", mesh.greeted, 5)


def test_local_deny_wins_over_a_more_specific_allow_and_closes_open_connections(mesh: Mesh, tmp_path: Path) -> None:
    with mesh.connect() as connection:
        assert connection.recv(3) == b"api"
        mesh.agent.said("link", "block", "web", "*")
        with contextlib.suppress(ConnectionError):
            assert connection.recv(1) == b""
    assert not mesh.greeted()
    explained = mesh.agent.rostra("intention", "explain", "web", "api")
    assert explained.status == 1
    assert "web => * (local deny)" in explained.out
    (file := tmp_path / "api.json").write_text(
        '{"Kind": "service-intentions", "Name": "api", "Sources": [{"Name": "web", "Action": "deny"}]}'
    )
    planned = mesh.agent.rostra("intention", "plan", str(file))
    assert planned.status == 0
    assert "the local deny web => * wins" in planned.err
    replaced = mesh.agent.rostra("intention", "create", "-replace", "-allow", "web", "api")
    assert replaced.status == 0
    assert "until you remove it" in replaced.err
    assert mesh.greeted() is False
    mesh.agent.said("link", "unblock", "web", "*")
    eventually("web reaches api again", mesh.greeted, 5)


def test_unrelated_intention_keeps_connections_open(mesh: Mesh) -> None:
    with mesh.connect() as connection:
        assert connection.recv(3) == b"api"
        mesh.agent.said("intention", "create", "-replace", "-deny", "other", "api")
        mesh.agent.said("intention", "create", "-replace", "-deny", "*", "api")  # the exact one wins
        deadline = time.monotonic() + 0.5
        while time.monotonic() < deadline:
            connection.sendall(b"x")
            assert connection.recv(1) == b"x"
        mesh.agent.said("intention", "delete", "web", "api")  # now `*` decides
        with contextlib.suppress(ConnectionError):
            assert connection.recv(1) == b""
    mesh.agent.said("intention", "delete", "*", "api")
    mesh.agent.said("intention", "delete", "other", "api")
    eventually("the default is to allow", mesh.greeted, 5)


@pytest.mark.smoke
def test_a_killed_sidecar_is_started_again(mesh: Mesh) -> None:
    before = mesh.agent.proxy_pids()
    for pid in before:
        send(pid, signal.SIGKILL)
    eventually("both are dead", lambda: gone(before), 2)
    eventually("web reaches api again", mesh.greeted, 15)
    assert set(mesh.agent.proxy_pids()).isdisjoint(before)


@pytest.mark.smoke
def test_an_api_that_is_critical_gets_no_traffic(mesh: Mesh) -> None:
    check = {"Name": "broken", "CheckID": "broken", "ServiceID": "api-sidecar-proxy", "TTL": "10m", "Status": "passing"}
    mesh.agent.api.done("/v1/agent/check/register", check)
    assert mesh.greeted()
    mesh.agent.api.done("/v1/agent/check/fail/broken")
    eventually("nobody is there", lambda: not mesh.greeted(), 5)
    mesh.agent.api.done("/v1/agent/check/deregister/broken")
    eventually("it is back", mesh.greeted, 5)


def test_deregistering_a_service_removes_its_sidecar(processes: Processes) -> None:
    agent = processes.dev("dev", '-hcl=proxy { drain_timeout = "1s" }')
    agent.api.done("/v1/agent/service/register", {"Name": "gone", "Port": 1, "Connect": {"SidecarService": {}}})
    [pid] = eventually("its sidecar runs", agent.proxy_pids, 5)
    agent.api.done("/v1/agent/service/deregister/gone")
    eventually("its sidecar ended", lambda: not is_alive(pid))
    assert list(agent.api.get("/v1/agent/services").json()) == []


@pytest.mark.parametrize(("number", "within_s"), [(signal.SIGKILL, 1.0), (signal.SIGTERM, 2.0)])
def test_proxies_end_with_the_agent(processes: Processes, number: int, within_s: float) -> None:
    agent = processes.dev()
    api = EchoServer(agent.host, "api")
    mesh = register(agent, api)
    eventually("web reaches api", mesh.greeted, 15)
    tree = agent.process.tree()
    assert len(tree) == 4
    with mesh.connect() as connection:
        assert connection.recv(3) == b"api"
        agent.process.send(number)
        assert agent.process.wait(within_s) == (0 if number == signal.SIGTERM else -number)
        eventually("all are gone", lambda: gone(tree), within_s)
    assert processes.left() == []
    api.close()


def test_unsupervised_sidecar_outlives_the_agent(processes: Processes) -> None:
    agent = processes.dev()
    api = EchoServer(agent.host, "api")
    mesh = register(agent, api, supervise=False)
    proxies = [
        processes.start([*ROSTRA, "connect", "proxy", "-sidecar-for", name, f"-http-addr={agent.api.address}"])
        for name in ("web", "api")
    ]
    eventually("web reaches api", mesh.greeted, 15)
    assert agent.proxy_pids() == []
    assert len(agent.process.tree()) == 2
    agent.process.kill_tree()
    assert mesh.greeted()  # with its last snapshot
    assert all(p.popen.poll() is None for p in proxies)
    # A dev agent forgets everything, so what comes back is another cluster; the user's proxies end by their own signal.
    for proxy, number in zip(proxies, (signal.SIGTERM, signal.SIGINT), strict=True):
        assert proxy.stop(number, within_s=2.0) == 0
        assert "Traceback" not in proxy.log
    api.close()


@pytest.mark.parametrize(("shared", "count"), [("false", 2), pytest.param("true", 1, marks=pytest.mark.long)])
def test_proxies_in_their_own_unit_keep_serving_while_the_agent_is_replaced(
    processes: Processes, shared: str, count: int
) -> None:
    directory = processes.directory / "s1"
    unit = processes.start([*ROSTRA, "connect", "proxies", f"-data-dir={directory}"])
    eventually("it waits for the agent", (directory / "proxies.lock").exists, 10)
    agent = processes.server("s1", f'-hcl=proxy {{ shared = {shared}, drain_timeout = "0s" }}', data_dir=directory)
    api = EchoServer(agent.host, "api")
    mesh = register(agent, api)
    eventually("web reaches api", mesh.greeted, 15)
    assert agent.proxy_pids() == []

    def proxies() -> list[int]:
        return [p for p in unit.tree() if "rostra.connect_proxy" in command_line(p)]

    before = proxies()
    assert len(before) == count
    with mesh.connect() as connection:
        assert connection.recv(3) == b"api"
        agent.process.stop()
        assert mesh.greeted()
        processes.restart(agent)
        failed = 0

        def is_back() -> bool:
            nonlocal failed
            failed += not mesh.greeted()
            return agent.is_registered() and bool(agent.api.passing("api-sidecar-proxy"))

        eventually("the agent is back", is_back, 30, every_s=0.01)
        eventually("calls go on", lambda: mesh.greeted() and mesh.greeted(), 5)
        assert failed == 0
        connection.sendall(b"still there")
        assert connection.recv(16) == b"still there"

        # Each proxy is exchanged for a new one, which takes over its ports; the old one keeps what goes through it.
        unit.send(signal.SIGHUP)
        eventually(
            "calls go through new ones", lambda: mesh.greeted() and len(proxies()) == 2 * count, 10, every_s=0.001
        )
        for _ in range(300):
            assert mesh.greeted()
        connection.sendall(b"as ever")
        assert connection.recv(16) == b"as ever"
    eventually("the old ones end with their last connection", lambda: gone(before), 10)
    before = proxies()
    assert len(before) == count
    agent.api.done("/v1/agent/service/deregister/web")
    eventually("its proxy has ended", lambda: sum(map(is_alive, before)) == 1 and not mesh.greeted(), 5)
    assert unit.stop(within_s=3.0) == 0
    assert gone(before)
    assert "exit status" not in unit.log  # nobody missed the old ones, or started them again
    api.close()


def test_proxy_unit_reports_missing_prerequisites(processes: Processes) -> None:
    done = processes.rostra("connect", "proxies", "-dev")
    assert done.status == 1
    assert (
        done.err
        == "rostra connect proxies: it needs the agent's -data-dir: there the agent says which proxies there are\n"
    )


def test_proxy_for_an_unknown_service_reports_it(processes: Processes) -> None:
    agent = processes.dev()
    proxy = processes.start([*ROSTRA, "connect", "proxy", "-sidecar-for=nobody", f"-http-addr={agent.api.address}"])
    eventually("it says what is wrong", lambda: "nobody" in proxy.log, 5)
    assert "Traceback" not in proxy.log
