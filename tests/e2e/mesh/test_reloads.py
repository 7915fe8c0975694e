"""Real proxies keep serving until a successor has taken over."""

import signal
import socket
import sys
from contextlib import ExitStack, closing

import pytest

from rostra.agent.proxies.envoy.supervision.succession import DRAINING_MAX
from rostra.agent.proxies.xds.program import find_envoy
from tests.support.processes import (
    ROSTRA,
    EchoServer,
    command_line,
    descendants,
    eventually,
    freeze,
    gone,
    new_host,
    send,
)
from tests.support.traffic import ONE_THREAD, caller, heard, needs_envoy, serve

pytestmark = [pytest.mark.e2e, pytest.mark.slow, needs_envoy]

ENGINES = ("builtin", "envoy")


class Host:
    """An agent and its proxies unit, with a caller in each proxy. `install` replaces the program of new proxies."""

    def __init__(self, processes, stack):
        self._stack = stack
        self.directory = directory = processes.directory
        (directory / "bin").mkdir()
        (directory / "pyvenv.cfg").touch()
        program = directory / "bin/rostra"
        program.write_text(
            "import sys\nfrom rostra.agent.process.proxies_unit import main\nsys.exit(main(sys.argv[1:]))"
        )
        self.install("true")
        data = directory / "data"
        host = new_host()
        argv = [sys.executable, program, f"-data-dir={data}", f"-bind={host}"]
        self.unit = processes.start(argv, env={"ROSTRA_ENVOY": find_envoy()})
        eventually("the unit runs", (data / "proxies.lock").exists)
        settings = f'-hcl=proxy {{ shared = true, socket_dirs = ["{directory}"] }}'
        self.agent = processes.server("s1", ONE_THREAD, settings, data_dir=data, host=host)
        db = stack.enter_context(closing(EchoServer(host, "db")))
        db.name = "db"
        serve(self.agent, "db", db, Upstreams=[{"DestinationName": "db", "LocalBindSocketPath": f"{directory}/db"}])
        self.addresses = [caller(self.agent, engine, "db", engine=engine)[0] for engine in ENGINES]
        eventually("both proxies serve", lambda: all(heard(at) == b"db" for at in self.addresses), 10)
        self.held = []
        self.assert_serving()

    def install(self, command):
        new = self.directory / "bin/new"
        new.write_text(f'#!/bin/sh\n[ "$1" = -P ] && {command}\nexec {sys.executable} "$@"\n')
        new.chmod(0o755)
        new.replace(new.with_name("python"))

    def assert_serving(self):
        """Check the held connections, and hold a new one through each proxy."""
        for at in self.addresses:
            self.held.append(self._stack.enter_context(socket.create_connection(at, 20)))
            assert self.held[-1].recv(2) == b"db"
        for connection in self.held:
            connection.sendall(b"x")
            assert connection.recv(1) == b"x"

    def proxies(self):
        return {pid for pid in descendants(self.unit.pid) if " -I -S " not in command_line(pid)}

    def wait_for_problem(self, text):
        eventually(f"both report {text}", lambda: self._conditions().count(text) == len(ENGINES), 5)

    def wait_for_recovery(self):
        eventually("both have taken over", lambda: "reload of" not in self._conditions(), 9)

    def _conditions(self):
        return self.agent.api.get("/v1/agent/conditions").text


@pytest.fixture
def host(processes):
    with ExitStack() as stack:
        yield Host(processes, stack)
        print(processes.logs())
        assert "Traceback" not in processes.logs()


def test_successors_that_exit_are_reported_and_a_repaired_one_takes_over(host):
    first = host.proxies()
    host.install("exit 1")
    host.unit.send(signal.SIGHUP)
    host.wait_for_problem("exit status 1")
    reports = [host.agent.rostra("doctor").out, *(host.agent.rostra("proxy", "status", one).out for one in ENGINES)]
    host.assert_serving()

    # Without the agent, real successors stay in the middle of their start.
    freeze(host.agent.process.pid)
    try:
        host.install("true")
        host.unit.send(signal.SIGHUP)
        eventually("Envoy has started", lambda: len([*host.directory.glob("data/envoy/*/*_admin")]) == 2, 10)
        host.install("exit 2")
        for pid in host.proxies() - first:
            send(pid, signal.SIGTERM)
    finally:
        host.agent.process.send(signal.SIGCONT)
    host.unit.send(signal.SIGHUP)
    host.wait_for_problem("exit status 2")
    host.assert_serving()
    host.agent.said("proxy", "clusters", "envoy")

    host.install("true")
    host.unit.send(signal.SIGHUP)
    host.wait_for_recovery()
    host.assert_serving()
    for connection in host.held:
        connection.close()
    eventually("the drained processes end", lambda: gone(first), 5)
    (at,) = caller(host.agent, "later", "db", engine="envoy")
    eventually("Envoy opens a new listener", lambda: heard(at) == b"db", 5)
    for report in reports:
        assert "has not taken over (exit status 1)" in report


@pytest.mark.long
def test_successors_that_hang_are_replaced_without_another_reload(host):
    host.install("exec sleep 200")
    host.unit.send(signal.SIGHUP)
    host.wait_for_problem("it has not started")
    host.assert_serving()
    host.install("true")
    host.wait_for_recovery()
    host.assert_serving()


@pytest.mark.long
def test_unix_socket_returns_to_the_predecessor(host):
    def connects():
        with socket.socket(socket.AF_UNIX) as connection:
            return connection.connect_ex(str(path)) == 0

    first = host.proxies()
    path = host.directory / "db"
    inode = path.stat().st_ino
    host.unit.send(signal.SIGHUP)
    eventually("the successor has the socket", lambda: path.stat().st_ino != inode, 10)
    host.install("exit 1")
    failed = host.proxies() - first
    for pid in failed:
        send(pid, signal.SIGKILL)
    eventually("the predecessor has it again", lambda: gone(failed) and connects(), 3)


@pytest.mark.long
def test_reload_waits_at_the_limit_of_draining_processes(host):
    for count in range(1, DRAINING_MAX + 1):
        host.unit.send(signal.SIGHUP)
        # Envoy and each of the two built-in sidecars log this.
        eventually("all have taken over", lambda n=count: host.unit.log.count("has taken over") == 3 * n, 10)
        host.assert_serving()
    host.unit.send(signal.SIGHUP)
    host.wait_for_problem("the reload waits")
    assert len(host.proxies()) == 2 * (DRAINING_MAX + 1)
    for _ in ENGINES:
        host.held.pop(0).close()
    host.wait_for_recovery()
    host.assert_serving()


@pytest.mark.long
def test_running_envoy_survives_a_restart_of_the_agent_with_a_broken_program(host, processes):
    agent = host.agent
    running = host.proxies()
    agent.process.stop()
    agent.process = processes.start([*ROSTRA, *agent.argv], env={"ROSTRA_ENVOY": "/bin/false"})
    eventually("it is reported", lambda: "no new one can start" in agent.api.get("/v1/agent/conditions").text)
    (at,) = caller(agent, "later", "db", engine="envoy")
    eventually("Envoy opens a new listener", lambda: heard(at) == b"db")
    host.assert_serving()
    assert host.proxies() == running
