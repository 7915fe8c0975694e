"""An agent's notifications to systemd, and its behaviour on termination."""

import json
import os
import signal
import socket
import struct
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from dnslib import DNSRecord

from tests.support.processes import ROSTRA, Process, ProcessCluster, Processes, eventually, free_port, new_host

pytestmark = [pytest.mark.slow, pytest.mark.e2e]


class Systemd:
    """Its end of the socket: what was said, and by which process."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self._line = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._line.bind(str(path))
        self._line.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
        self._line.setblocking(False)
        self.said: list[tuple[int, str]] = []
        self.kept: dict[str, int] = {}

    def hear(self) -> list[str]:
        while True:
            try:
                data, about, _, _ = self._line.recvmsg(4096, socket.CMSG_SPACE(12) + socket.CMSG_SPACE(4))
            except BlockingIOError:
                return [line for _, text in self.said for line in text.splitlines()]
            found = {kind: content for _, kind, content in about}
            self.said.append((struct.unpack("3i", found[socket.SCM_CREDENTIALS])[0], data.decode()))
            for (fd,) in struct.iter_unpack("i", found.get(socket.SCM_RIGHTS, b"")):
                self.kept[data.decode().partition("FDNAME=")[2]] = fd

    def stop(self, process: Process, number: int = signal.SIGTERM) -> int:
        """Stop a process, and read its messages meanwhile, because the queue holds only ten."""
        process.send(number)
        eventually("it has ended", lambda: self.hear() and process.popen.poll() is not None)
        return process.stop()

    def close(self) -> None:
        self._line.close()
        for fd in self.kept.values():
            os.close(fd)


@pytest.fixture
def systemd(tmp_path: Path) -> Iterator[Systemd]:
    found = Systemd(tmp_path / "notify")
    yield found
    found.close()


def test_agent_notifies_ready_watchdog_reloading_and_stopping(processes: Processes, systemd: Systemd) -> None:
    env = {"NOTIFY_SOCKET": str(systemd.path), "WATCHDOG_USEC": "200000"}
    pid_file = processes.directory / "pid"
    agent = processes.agent("a1", "-dev", f"-pid-file={pid_file}", "-log-json", env=env)
    eventually("it is ready", lambda: "READY=1" in systemd.hear(), 20)
    assert agent.api.get("/v1/agent/services").json() == {}
    eventually("it knows its leader", lambda: systemd.hear() and agent.answers())
    assert pid_file.read_text() == f"{agent.process.pid}\n"
    assert "STATUS=a1, server" in systemd.hear()
    eventually("it lives", lambda: systemd.hear().count("WATCHDOG=1") > 3)
    agent.process.send(signal.SIGHUP)
    eventually(
        "it has read its files", lambda: "RELOADING=1" in (said := systemd.hear()) and said.count("READY=1") == 2
    )
    assert systemd.stop(agent.process) == 0
    assert [line for line in systemd.hear() if line != "WATCHDOG=1"][-1] == "STOPPING=1"  # it lives while it stops
    assert {pid for pid, _ in systemd.said} == {agent.process.pid}  # and not its server process
    assert not pid_file.exists()
    assert "agent is running" in [json.loads(line)["@message"] for line in agent.process.log.splitlines()]


@pytest.mark.parametrize("unit", ["server", "connect proxies"])
@pytest.mark.long
def test_other_units_notify_systemd_too(processes: Processes, systemd: Systemd, unit: str) -> None:
    env = {"NOTIFY_SOCKET": str(systemd.path), "WATCHDOG_USEC": "200000"}
    host = new_host()
    flags = [f"-data-dir={processes.directory / 'data'}", f"-bind={host}", f"-server-port={free_port(host)}"]
    process = processes.start([*ROSTRA, *unit.split(), "-server", "-bootstrap-expect=1", *flags], env=env)
    eventually("it is ready and lives", lambda: {"READY=1", "WATCHDOG=1"} <= set(systemd.hear()), 20)
    if unit != "server":  # the agent reads a server's files
        process.send(signal.SIGHUP)
        eventually("it is ready again", lambda: systemd.hear().count("READY=1") == 2)
        assert "RELOADING=1" in systemd.hear()
    assert systemd.stop(process) == 0
    assert "STOPPING=1" in systemd.hear()


#: As systemd starts a program that it has sockets for (sd_listen_fds(3)).
START = """
import fcntl, os, sys
names, fds, argv = sys.argv[1], [int(fd) for fd in sys.argv[2].split(",")], sys.argv[3:]
high = [fcntl.fcntl(fd, fcntl.F_DUPFD, 100) for fd in fds]
for number, fd in enumerate(high, 3):
    os.dup2(fd, number)
os.environ |= {"LISTEN_PID": str(os.getpid()), "LISTEN_FDS": str(len(fds)), "LISTEN_FDNAMES": names}
os.execv(argv[0], argv)
"""
#: On a busy machine, a start can outlast the deadline of the stored sockets, which has its own test.
PATIENT_ROSTRA = """
import runpy
from rostra.runtime.process import stored_sockets
stored_sockets.RESTART_S = 100
runpy.run_module("rostra.cli.main", run_name="__main__")
"""


def test_requests_during_an_agent_restart_wait_and_are_served(processes: Processes, systemd: Systemd) -> None:
    cluster = ProcessCluster(processes, ["s1"], ["c1"])
    cluster.start("s1")
    cluster.start("c1", env={"NOTIFY_SOCKET": str(systemd.path)})
    cluster.wait_until_healthy()
    agent = cluster.agents["c1"]
    eventually("it is ready", lambda: "READY=1" in systemd.hear(), 20)
    http = agent.ports.http
    dns = agent.ports.dns
    names = {f"{what} {agent.host} {port}" for what, port in (("http", http), ("dns/udp", dns), ("dns/tcp", dns))}
    assert not systemd.kept  # a crash must close the ports
    assert systemd.stop(agent.process, signal.SIGUSR2) == 0
    systemd.hear()
    assert {name for name in systemd.kept if not name.startswith("deadline ")} == names

    with (
        socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as asking,
        socket.create_connection((agent.host, http)) as api,
    ):
        question = DNSRecord.question("c1.node.consul")
        asking.connect((agent.host, dns))
        asking.send(question.pack())
        api.sendall(b"GET /v1/catalog/node/c1 HTTP/1.0\r\n\r\n")
        fds = list(systemd.kept.values())
        passed = [":".join(name if name in names else "deadline inf" for name in systemd.kept), ",".join(map(str, fds))]
        again = subprocess.Popen(
            [sys.executable, "-c", START, *passed, sys.executable, "-P", "-c", PATIENT_ROSTRA, *agent.argv],
            pass_fds=fds,
            env=agent.env,
            stderr=subprocess.DEVNULL,
        )
        try:
            asking.settimeout(30)
            api.settimeout(100)
            assert api.recv(64).split()[1] == b"200"
            assert [str(row.rdata) for row in DNSRecord.parse(asking.recv(4096)).rr] == [agent.host]
        finally:
            again.terminate()
            assert again.wait(50) == 0


def test_restart_without_a_fresh_lease_closes_the_http_port_of_a_lock_holder(
    processes: Processes, systemd: Systemd
) -> None:
    cluster = ProcessCluster(processes, ["s1"], ["c1"])
    cluster.start("s1")
    cluster.start("c1", env={"NOTIFY_SOCKET": str(systemd.path)})
    cluster.wait_until_healthy()
    agent = cluster.agents["c1"]
    eventually("it is ready", lambda: "READY=1" in systemd.hear(), 20)
    agent.api.get("/v1/kv/job/.lock?consistent")
    cluster.agents["s1"].process.kill_tree()
    assert agent.api.get("/v1/kv/job/.lock?consistent").status == 500  # the lease has aged meanwhile
    assert systemd.stop(agent.process, signal.SIGUSR2) == 0
    systemd.hear()
    assert {name.split()[0] for name in systemd.kept} == {"dns/udp", "dns/tcp", "deadline"}


def test_waiting_client_gets_an_error_if_the_start_outlasts_the_deadline() -> None:
    hangs = "import signal; from rostra.agent import main; main.load = lambda _: signal.pause(); main.main([])"
    with (
        socket.create_server(("127.0.0.1", 0)) as listener,
        socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as deadline,
        socket.create_connection(listener.getsockname(), timeout=15) as client,
    ):
        fds = [listener.fileno(), deadline.fileno()]
        passed = ["http 127.0.0.1 8500:deadline 1", ",".join(map(str, fds))]
        with subprocess.Popen(
            [sys.executable, "-c", START, *passed, sys.executable, "-c", hangs], pass_fds=fds
        ) as agent:
            try:
                with pytest.raises(ConnectionResetError):
                    client.recv(1)
            finally:
                agent.kill()


@pytest.mark.parametrize("holder", ["renews", "acquires", "watches"])
def test_lock_holder_shortens_the_watchdog(processes: Processes, systemd: Systemd, holder: str) -> None:
    agent = processes.agent("a1", "-dev", env={"NOTIFY_SOCKET": str(systemd.path), "WATCHDOG_USEC": "30000000"})
    eventually("it is ready", lambda: "WATCHDOG=1" in systemd.hear() and agent.answers(), 20)
    assert "WATCHDOG_USEC=14000000" not in systemd.hear()
    session = "adf4238a-882b-9ddc-4a9d-5b6758e4159e"
    if holder == "watches":
        agent.api.get("/v1/kv/job/.lock?index=1&wait=10ms")
    else:
        agent.api.put(f"/v1/session/renew/{session}" if holder == "renews" else f"/v1/kv/job?acquire={session}")
    eventually("the timeout is shorter", lambda: "WATCHDOG_USEC=14000000" in systemd.hear())
    assert systemd.stop(agent.process) == 0


@pytest.mark.parametrize(("leaves", "status"), [("true", "left"), ("false", "failed")])
@pytest.mark.long
def test_terminated_node_leaves_if_configured(processes: Processes, leaves: str, status: str) -> None:
    cluster = ProcessCluster(processes, ["s1"], ["c1"], f"-hcl=leave_on_terminate = {leaves}")
    cluster.start()
    cluster.wait_until_healthy()
    assert cluster.agents["c1"].process.stop() == 0

    def is_told() -> bool:
        rows = [line.split() for line in cluster.agents["s1"].said("members").splitlines()]
        return {row[0]: row[2] for row in rows}["c1"] == status

    eventually(f"it has {status}", is_told, 20)


def test_draining_node_is_hidden_from_discovery_and_still_serves(processes: Processes) -> None:
    drains = '-hcl=leave_on_terminate = true performance { leave_drain_time = "10m" }'
    cluster = ProcessCluster(processes, ["s1"], ["c1"], drains)
    cluster.start()
    cluster.wait_until_healthy()
    server = cluster.agents["s1"]
    client = cluster.agents["c1"]
    client.api.done("/v1/agent/service/register", {"Name": "web"})
    eventually("it is found", lambda: server.api.get("/v1/catalog/service/web").json(), 10)

    os.kill(client.process.pid, signal.SIGTERM)
    eventually("it drains", lambda: "draining requests" in client.process.log, 20)
    assert server.api.get("/v1/catalog/service/web").json() == []
    assert list(client.api.get("/v1/agent/services").json()) == ["web"]
    for agent in (client, server):
        agent.process.kill_tree()


@pytest.mark.long
def test_a_node_that_announces_a_restart_stays_while_one_that_stops_later_fails(processes: Processes) -> None:
    cluster = ProcessCluster(processes, ["s1"], ["c1", "c2"], "-hcl=leave_on_terminate = true")
    cluster.start()
    cluster.wait_until_healthy()

    def health(name: str) -> list[str]:
        return [check["Status"] for check in cluster.agents["s1"].api.get(f"/v1/health/node/{name}").json()]

    assert cluster.agents["c1"].process.stop(signal.SIGUSR2) == 0
    assert cluster.agents["c2"].process.stop(signal.SIGINT) == 0
    eventually("the silence is noticed", lambda: health("c2") == ["critical"], 20)
    assert health("c1") == ["passing"]
